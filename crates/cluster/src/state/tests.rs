use super::timers::{TICK, Timers};
use super::*;
use dvs_api::replication::Placement;
use dvs_dvk::coordination::protocol::{MAX_VALUE, Reply};
use dvs_dvk::coordination::{Error, EventKind, PutOptions};
use dvs_sim::seeds;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

const TTL: Duration = Duration::from_secs(2);

fn hex(bytes: Vec<u8>) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn container(id: u64) -> Space {
    Space::Container { home: 1, id }
}

fn watch(after: u64) -> Request {
    Request::Watch { prefix: String::new(), after, wait: Duration::ZERO }
}

fn large(key: impl ToString) -> Request {
    Request::Put(key.to_string(), vec![0; MAX_VALUE], PutOptions::default())
}

fn random_request(random: &mut StdRng, revision: u64) -> Request {
    let key = random.random_range(0..4).to_string();
    let [recent, lease] = [(); 2].map(|()| {
        random.random_bool(0.5).then(|| revision.saturating_sub(random.random_range(0..6)))
    });
    match random.random_range(0..6) {
        0 => Request::Grant(TTL),
        1 => Request::Revoke(lease.unwrap_or(0)),
        2 => Request::Delete(key, recent),
        _ => Request::Put(
            key,
            vec![random.random(); random.random_range(0..9)],
            PutOptions { if_revision: recent, lease },
        ),
    }
}

#[test]
fn a_watch_rebuilds_its_space_and_other_spaces_do_not_change() {
    seeds::run("keys", 30, |seed| {
        let (mut random, mut keys) = (StdRng::seed_from_u64(seed), Keys::default());
        let (mut mirror, mut after) = (BTreeMap::new(), 0);
        for _ in 0..200 {
            let space = container(random.random_range(0..2));
            let mut bytes = encode(&random_request(&mut random, keys.revision()));
            // Damaged requests reach the store too, if they decode.
            if let Some(byte) = bytes.get_mut(random.random_range(0..100)) {
                *byte = random.random();
            }
            let Some(request) = decode::<Request>(&bytes).ok().filter(|it| it.check().is_ok())
            else {
                continue;
            };
            let result = keys.execute(space, request);
            keys = decode(&encode(&keys)).unwrap();
            let Ok(Reply::Events(events, revision)) = keys.execute(container(0), watch(after))
            else {
                panic!()
            };
            assert!(events.is_empty() || result.is_ok() && space == container(0));
            after = revision;
            for event in events {
                assert_eq!(mirror.remove(&event.key).is_none(), event.kind == EventKind::Created);
                mirror.extend(
                    (event.kind != EventKind::Deleted)
                        .then_some((event.key, (event.value, event.revision))),
                );
            }
            let Ok(Reply::Entries(entries, _)) =
                keys.execute(container(0), Request::List(String::new()))
            else {
                panic!()
            };
            assert!(
                entries
                    .iter()
                    .flat_map(|entry| entry.lease)
                    .all(|id| keys.has_lease(container(0), id))
            );
            assert_eq!(
                mirror,
                entries
                    .into_iter()
                    .map(|entry| (entry.key, (entry.value, entry.revision)))
                    .collect()
            );
        }
        keys.retain_spaces(|space| space == container(0));
        let leases: Vec<_> = keys.leases().map(|(_, id, _)| Request::Revoke(id)).collect();
        for request in mirror.into_keys().map(|key| Request::Delete(key, None)).chain(leases) {
            keys.execute(container(0), request).unwrap();
        }
        assert_eq!(keys.bytes(), 0);
    });
}

#[test]
fn busy_containers_leave_room_for_operators_and_for_quiet_watches() {
    let mut keys = Keys::default();
    keys.execute(container(0), large("quiet")).unwrap();
    for id in 1..20 {
        let error = (0..).find_map(|key| keys.execute(container(id), large(key)).err()).unwrap();
        assert_eq!(error.to_string().contains("all containers"), id > 16, "{id}: {error}");
    }
    for _ in 0..100 {
        keys.execute(container(1), large(0)).unwrap();
    }
    keys.execute(Space::Operator, large(0)).unwrap();
    assert!(matches!(keys.execute(container(1), watch(0)), Err(Error::Compacted(_))));
    assert!(
        matches!(keys.execute(container(0), watch(0)), Ok(Reply::Events(events, _)) if events.len() == 1)
    );
    assert!(encode(&keys).len() < 34 << 20);
}

/// A host renews through delays and losses, while leaders stall and change and the verdict is slow to commit.
#[test]
fn a_host_is_declared_lost_only_after_its_own_deadline() {
    seeds::run("leases", 100, |seed| {
        let mut random = StdRng::seed_from_u64(seed);
        let (mut state, mut timers) = (State::default(), Timers::default());
        let (mut deadline, mut next_tick, mut verdicts) = (Duration::ZERO, Duration::ZERO, 0);
        let mut proposed = Vec::new();
        state.apply(Command::LeaseHost(1, TTL));
        for now in (0..10_000).map(|step| step * TICK / 4) {
            let HostLease { epoch, lost, .. } = state.hosts[&1];
            assert!(!lost || now >= deadline, "lost at {now:?}, before {deadline:?}");
            match random.random_range(0..400) {
                0 => (timers, proposed) = (Timers::default(), Vec::new()),
                1 => next_tick += 2 * TTL,
                2 => timers.renew_all(),
                3..8 if lost => {
                    state.apply(Command::LeaseHost(1, TTL));
                    assert!(state.hosts[&1].epoch > epoch);
                    verdicts += 1;
                }
                3..8 if timers.renew(Holder::Host { node: 1, epoch }) => deadline = now + TTL,
                8..30 => drop(state.apply(Command::Expire(proposed.clone()))),
                _ if now >= next_tick => {
                    proposed.extend(timers.tick(state.leases()));
                    next_tick = now + TICK;
                }
                _ => {}
            }
        }
        assert!(verdicts > 0);
    });
}

#[test]
fn a_raised_level_is_stored_where_older_releases_refuse_it() {
    let mut state = State::default();
    state.apply(Command::LeaseHost(3, TTL));
    assert_eq!(state.encode(), encode(&state), "the base level has the released format");

    state.apply(Command::RaiseLevel(Level::NEGOTIATED));
    state.apply(Command::RaiseLevel(Level::BASE));
    let mut stored = state.encode();
    let read = State::decode(&stored).unwrap();
    assert_eq!((read.level, read.hosts), (Level::NEGOTIATED, state.hosts));
    assert!(decode::<State>(&stored).is_err(), "the released decoder accepts it");
    stored[0] = 99;
    assert!(State::decode(&stored).err().unwrap().to_string().contains("level 99"));
}

#[test]
fn safeguards_are_stored_from_level_3_on() {
    let mut state = State::default();
    state.apply(Command::LeaseHost(3, TTL));
    state.apply(Command::RaiseLevel(Level::VERIFIED));
    let new = dvs_api::replication::Placement { copies: 3, ..Default::default() };
    let counts = dvs_api::replication::NewCopies { copies: None, min_copies: Some(2) };
    for update in [Update::Create(Box::new(new), Default::default()), Update::SetCopies(counts)] {
        state.apply(Command::Place(7, 3, update));
    }
    let read = State::decode(&state.encode()).unwrap();
    assert_eq!((read.level, read.placements.safeguards[&7].min_copies), (Level::VERIFIED, 2));
}

/// Logs and backups hold these bytes. If they change, stored clusters need a migration.
#[test]
fn the_encoding_is_that_of_format_1() {
    let options = PutOptions { if_revision: Some(0), lease: Some(1) };
    let commands = [
        Command::Keys(container(9), Request::Grant(TTL)),
        Command::Keys(container(9), Request::Put("k".into(), vec![7], options)),
        Command::Keys(Space::Operator, Request::Delete("k".into(), None)),
        Command::LeaseHost(3, TTL),
        Command::Expire(vec![Holder::Host { node: 3, epoch: 1 }]),
        Command::DropSpace(Space::Operator),
        Command::SetLostAfter(TTL),
    ];
    let (log, mut state) = (hex(encode(&commands)), State::default());
    commands.into_iter().for_each(|command| drop(state.apply(command)));
    let mut stored = encode(&state);
    stored.truncate(stored.len() - encode(&state.services).len());
    assert_eq!(encode(&State::decode(&stored).unwrap()), encode(&state));
    stored.truncate(stored.len() - encode(&state.placements).len());
    assert_eq!(State::decode(&stored).unwrap().keys, state.keys);
    assert_eq!(
        [log, hex(stored)],
        [
            "000101090402000001010902016b010701000101000003016b000203020003010003010400050200",
            "0001030102000102000101010901016b016b0107020201010101020001016b0100016b010702008209820101010200"
        ]
    );
}

fn place(state: &mut State, node: u16, update: Update) -> Result<Placement, String> {
    decode(&state.apply(Command::Place(9, node, update))).unwrap()
}

/// Node 1 is the home, node 2 is in sync, and node 3 is stale.
fn replicated_container() -> [Command; 7] {
    let new = Placement { name: "db".into(), copies: 3, ..Placement::default() };
    [
        Command::LeaseHost(1, TTL),
        Command::LeaseHost(2, TTL),
        Command::LeaseHost(3, TTL),
        Command::Place(9, 1, Update::Create(Box::new(new), "record".into())),
        Command::Place(9, 2, Update::Hold(0)),
        Command::Place(9, 3, Update::Hold(0)),
        Command::Place(9, 1, Update::SetInSync { epoch: 0, serial: 1, backups: [2].into() }),
    ]
}

#[test]
fn only_a_copy_in_sync_succeeds_a_lost_home() {
    let (mut state, claim) = (State::default(), |epoch, force| Update::Claim { epoch, force });
    replicated_container().into_iter().for_each(|command| drop(state.apply(command)));
    assert!(place(&mut state, 2, claim(0, true)).unwrap_err().contains("another home"));
    state.apply(Command::Expire(vec![Holder::Host { node: 1, epoch: 1 }]));
    assert!(place(&mut state, 3, claim(0, false)).unwrap_err().contains("no copy in sync"));
    assert_eq!(place(&mut state, 2, claim(0, false)).map(|it| (it.home, it.epoch)), Ok((2, 1)));
    assert!(place(&mut state, 3, Update::Hold(0)).unwrap_err().contains("newer epoch"));
    state.placements.distrust(100);
    assert!(place(&mut state, 2, claim(100, false)).is_err());
    assert_eq!(place(&mut state, 3, claim(100, true)).unwrap().in_sync, [3].into());
}

#[test]
fn keys_follow_a_moved_container_and_end_with_a_replicated_one() {
    let mut state = State::default();
    replicated_container().into_iter().for_each(|command| drop(state.apply(command)));
    state.apply(Command::Keys(container(5), large("moved")));
    let moved = state.keys.bytes();
    state.apply(Command::Keys(Space::Container { home: ANY_HOME, id: 9 }, large("replicated")));
    state.apply(Command::MoveSpace(container(5), Space::Container { home: 2, id: 5 }));
    place(&mut state, 1, Update::Remove).unwrap();
    assert_eq!((state.keys.containers_of(2), state.keys.bytes()), (vec![5], moved));
}

/// Logs and backups hold these bytes too.
#[test]
fn the_encoding_of_placements_is_that_of_format_2() {
    let (log, mut state) = (encode(&replicated_container()), State::default());
    replicated_container().into_iter().for_each(|command| drop(state.apply(command)));
    assert_eq!(
        hex([log, encode(&state.placements)].concat()),
        "020102000202020002030200060901000000026462030000000000000000067265636f72640609020400060903\
         04000609010300010102070109090002646203000100000201020103010203000109067265636f7264"
    );
}

#[test]
fn the_encoding_of_services_is_that_of_format_3() {
    use dvs_api::service::{Edit, Spec, Template};
    let spec = Spec { constraints: vec!["node.labels.a==b".parse().unwrap()], ..Spec::default() };
    let (create, mut state) = (
        Command::EditService("web".into(), Edit::Create(Box::new(spec), Template::default())),
        State::default(),
    );
    let log = encode(&create);
    state.apply(create);
    let plan = dvs_service::reconciler::Reconciler::default().plan(
        &state.services,
        &[1].into(),
        TTL,
        &mut || 7,
    );
    state.apply(Command::Reconcile(plan.unwrap()));
    assert_eq!(
        hex([log, encode(&state.services)].concat()),
        "080377656200000000000000000101001e463c00000001010161010162000001050000000000ac02001e0000\
         000002010377656203776562010101000000000000000101001e463c00000001010161010162000001050000\
         000000ac02001e000001000001010701010000000000000000000000010377656201000000"
    );
}
