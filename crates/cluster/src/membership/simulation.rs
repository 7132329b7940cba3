//! A registrar and hosts that join, are removed and join again, in the simulator: processes die between any two
//! steps of a write, and the power fails. The cores, the bytes of the files and the steps are the real ones;
//! there are no certificates or links, and one file stands for the consensus log.

use super::core::{Member, Registrar, Roster};
use super::store::{decode, encode};
use dvs_dvk::tls::Fingerprint;
use dvs_sim::disk::{Disk, FileId};
use dvs_sim::invariants::kept::Kept;
use dvs_sim::seeds;
use dvs_sim::world::{Actor, ActorId, Context, Event, Faults, MILLISECOND, World};
use dvs_store::durable::{Folder, remove_in, replace_in};
use rand::Rng;
use rand::seq::IndexedRandom;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Result;
use std::rc::Rc;

/// Actor 0 is the registrar.
const ACTORS: usize = 4;
const TICK: u64 = 10 * MILLISECOND;
const USES: u32 = 2;
/// The time of the cores, at which no token and no certificate has ended.
const NOW: u64 = 1;

/// A sync that is left out, to show that this would be noticed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Neglect {
    Content,
    Names,
    /// That of the names when a life begins.
    Start,
}

struct Simulated<'a>(&'a mut Disk, Option<Neglect>);

impl Folder for Simulated<'_> {
    type File = FileId;

    fn write(&mut self, name: &str, bytes: &[u8]) -> Result<FileId> {
        self.0.write(name, bytes)
    }

    fn sync(&mut self, file: FileId) -> Result<()> {
        if self.1 == Some(Neglect::Content) { Ok(()) } else { self.0.sync(file) }
    }

    fn rename(&mut self, from: &str, to: &str) -> Result<()> {
        self.0.rename(from, to)
    }

    fn unlink(&mut self, name: &str) -> Result<()> {
        self.0.remove(name)
    }

    fn sync_names(&mut self) -> Result<()> {
        if self.1 == Some(Neglect::Names) { Ok(()) } else { self.0.sync_names() }
    }
}

#[derive(Clone)]
enum Message {
    /// A token, and the key that is to be certified.
    Join(Fingerprint, u64),
    Admitted(u64, u16, Roster),
    Roster(Roster),
}

#[derive(Default)]
struct Shared {
    neglect: Option<Neglect>,
    kept: Kept,
    /// The last token that the operator was given, and whom each has let in.
    token: Option<Fingerprint>,
    uses: BTreeMap<Fingerprint, u32>,
    numbers: BTreeSet<u16>,
    /// The operator removes nobody any more.
    quiet: bool,
}

struct Host {
    id: ActorId,
    shared: Rc<RefCell<Shared>>,
    registrar: Option<Registrar>,
    number: Option<u16>,
    roster: Roster,
    /// The key of the question that it waits for an answer to.
    asked: Option<u64>,
}

type Step<'a> = Context<'a, Message>;

fn member(node: u16, name: String, fingerprint: Fingerprint) -> Member {
    Member { node, name, address: None, fingerprint, ends: u64::MAX }
}

impl Host {
    fn new(id: ActorId, shared: &Rc<RefCell<Shared>>) -> Host {
        let (shared, roster) = (Rc::clone(shared), Roster::default());
        Host { id, shared, registrar: None, number: None, roster, asked: None }
    }

    fn load<T: DeserializeOwned>(&self, name: &str, step: &Step<'_>) -> Option<T> {
        let bytes = step.disk.read(name);
        self.shared.borrow_mut().kept.found(self.id, name, bytes);
        bytes.map(|bytes| decode(bytes).expect("what was stored is read"))
    }

    /// `None` removes the file.
    fn store(&self, name: &str, what: Option<&impl Serialize>, step: &mut Step<'_>) -> Result<()> {
        let (mut shared, bytes) = (self.shared.borrow_mut(), what.map(encode));
        let folder = &mut Simulated(step.disk, shared.neglect);
        shared.kept.begin(self.id, name, bytes.as_deref());
        match bytes {
            Some(bytes) => replace_in(folder, name, &bytes)?,
            None => remove_in(folder, name)?,
        }
        shared.kept.stored(self.id, name);
        Ok(())
    }

    fn start(&mut self, step: &mut Step<'_>) -> Result<()> {
        if self.shared.borrow().neglect != Some(Neglect::Start) {
            step.disk.sync_names()?;
        }
        step.timer(TICK, 0);
        if self.id == 0 {
            let first = || Registrar::new(member(1, "n1".into(), [0; 32]));
            self.registrar = Some(self.load("registrar", step).unwrap_or_else(first));
        } else {
            self.number = self.load("identity", step);
            self.roster = self.load("roster", step).unwrap_or_default();
        }
        Ok(())
    }

    /// The operator does something, or not; then everybody is told the roster.
    fn govern(&mut self, step: &mut Step<'_>) -> Result<()> {
        let Some(registrar) = &mut self.registrar else { return Ok(()) };
        let (before, fresh) = (registrar.clone(), step.random.random());
        let one = before.roster.members.choose(step.random).expect("the registrar itself");
        let (quiet, needed) = (self.shared.borrow().quiet, self.shared.borrow().token.is_none());
        let mut token = None;
        match step.random.random_range(0..8) {
            _ if needed => token = registrar.add_token(fresh, NOW, 900, USES).ok().map(|()| fresh),
            _ if quiet => {}
            0 | 1 if Some(one) == before.roster.members.first() => {}
            0 | 1 => drop(registrar.remove(&one.name, NOW)),
            2 => registrar.renewed(one.node, fresh, u64::MAX, NOW),
            3 => registrar.retire(one.node, NOW),
            _ => {}
        }
        let roster = registrar.roster.clone();
        if *registrar != before {
            self.store("registrar", self.registrar.as_ref(), step)?;
        }
        if needed {
            self.shared.borrow_mut().token = token;
        }
        (1..ACTORS).for_each(|to| step.send(to, Message::Roster(roster.clone())));
        Ok(())
    }

    fn admit(
        &mut self,
        from: ActorId,
        token: Fingerprint,
        key: u64,
        step: &mut Step<'_>,
    ) -> Result<()> {
        let Some(registrar) = &mut self.registrar else { return Ok(()) };
        let Ok((number, name)) = registrar.admit(&token, None, NOW) else {
            self.shared.borrow_mut().token.take_if(|last| *last == token);
            return Ok(());
        };
        registrar.enter(member(number, name, step.random.random()));
        let answer = Message::Admitted(key, number, registrar.roster.clone());
        self.store("registrar", self.registrar.as_ref(), step)?;
        step.send(from, answer);
        let mut shared = self.shared.borrow_mut();
        assert!(shared.numbers.insert(number), "number {number} was given twice");
        let uses = shared.uses.entry(token).or_default();
        *uses += 1;
        assert!(*uses <= USES, "a token has let in too many");
        Ok(())
    }

    fn attend(&mut self, step: &mut Step<'_>) -> Result<()> {
        if self.number.is_some_and(|own| self.roster.member(own).is_none()) {
            self.store("identity", None::<&u16>, step)?;
            self.number = None;
        }
        if let (None, Some(token)) = (self.number, self.shared.borrow().token) {
            let key = *self.asked.insert(step.random.random());
            step.send(0, Message::Join(token, key));
        }
        Ok(())
    }

    fn hear(&mut self, from: ActorId, message: Message, step: &mut Step<'_>) -> Result<()> {
        match message {
            Message::Join(token, key) => self.admit(from, token, key, step)?,
            Message::Admitted(key, number, roster) if self.asked == Some(key) => {
                self.store("roster", Some(&roster), step)?;
                self.store("identity", Some(&number), step)?;
                (self.number, self.roster, self.asked) = (Some(number), roster, None);
            }
            Message::Roster(roster) if self.number.is_some() => {
                let differs = roster.version == self.roster.version && roster != self.roster;
                assert!(!differs, "there are two rosters of version {}", roster.version);
                if self.roster.follow(roster) {
                    self.store("roster", Some(&self.roster), step)?;
                }
            }
            Message::Admitted(..) | Message::Roster(_) => {}
        }
        Ok(())
    }
}

impl Actor for Host {
    type Message = Message;

    fn on_event(&mut self, event: Event<Message>, step: &mut Step<'_>) {
        // An error is the death of the process, which the world sees to.
        let _ = match event {
            Event::Start => self.start(step),
            Event::Timer(_) => {
                step.timer(TICK, 0);
                if self.id == 0 { self.govern(step) } else { self.attend(step) }
            }
            Event::Message { from, message } => self.hear(from, message, step),
            _ => Ok(()),
        };
    }
}

/// One run; what [`Kept::interrupted`] says.
fn run(seed: u64, neglect: Option<Neglect>) -> [u64; 2] {
    let shared = Rc::new(RefCell::new(Shared { neglect, ..Shared::default() }));
    let faults = Faults { delay: 1000..TICK / 3, loss: 0.1, duplication: 0.1, cut: 0.0 };
    let mut world = World::new(seed, faults);
    for id in 0..ACTORS {
        world.add(Host::new(id, &shared));
    }
    let revive = |world: &mut World<Host>| {
        for id in 0..ACTORS {
            if world.actor(id).is_none() {
                if world.random().random_bool(0.5) {
                    world.crash(id);
                }
                world.restart(id, Host::new(id, &shared));
            }
        }
    };
    for _ in 0..60 {
        let (id, operations) =
            (world.random().random_range(0..ACTORS), world.random().random_range(0..10));
        match world.random().random_range(0..3) {
            0 => drop(world.crash(id)),
            _ => world.with(id, |_, step| step.disk.die_after(operations)),
        }
        world.run_until(world.now() + TICK);
        revive(&mut world);
    }
    shared.borrow_mut().quiet = true;
    world.faults.loss = 0.0;
    for id in 0..ACTORS {
        world.crash(id);
    }
    revive(&mut world);
    world.run_until(world.now() + 20 * TICK);
    let registrar = world.actor(0).and_then(|host| host.registrar.as_ref()).unwrap();
    for host in (1..ACTORS).map(|id| world.actor(id).unwrap()) {
        assert_eq!(host.roster, registrar.roster, "all agree in the end");
        assert!(host.number.is_some_and(|own| registrar.roster.member(own).is_some()));
    }
    shared.borrow().kept.interrupted()
}

#[test]
fn a_cluster_forgets_nothing_when_the_power_fails() {
    let interrupted = Cell::new([0; 2]);
    seeds::run("a_cluster_forgets_nothing_when_the_power_fails", seeds::USUAL, |seed| {
        let ([undone, done], sum) = (run(seed, None), interrupted.get());
        interrupted.set([sum[0] + undone, sum[1] + done]);
    });
    let [undone, done] = interrupted.get();
    println!("nodes died in {undone} changes that were not made, and in {done} that were");
    assert!(undone + done > 0, "the deaths hit the writes");
}

#[test]
fn each_sync_is_needed() {
    for neglect in [Neglect::Content, Neglect::Names, Neglect::Start] {
        let failure =
            (0..1000).find_map(|seed| std::panic::catch_unwind(|| run(seed, Some(neglect))).err());
        let text = failure.expect("a seed shows it").downcast::<String>().unwrap();
        assert!(text.contains("has lost its"), "{text}");
    }
}
