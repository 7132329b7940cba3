//! Two containers on the same nodes, whose endpoints try every address that they can think of.

use dvs_dvk::core::exchange::{Key, Submission};
use dvs_dvk::core::inbox::{MessageKind, Taken};
use dvs_dvk::core::link::DownReason;
use dvs_dvk::{Address, CallError, Lane, NodeId};
use dvs_sim::invariants::one_container::OneContainer;
use dvs_sim::node::{Application, DC, DvkNode, OTHER_DC, Port};
use dvs_sim::seeds;
use dvs_sim::world::{Faults, MILLISECOND, World};
use rand::Rng;
use rand::seq::IndexedRandom;
use std::cell::RefCell;
use std::rc::Rc;

const NODES: u16 = 3;

#[derive(Default)]
struct Shared {
    containers: OneContainer,
    ends: Vec<Address>,
}

struct Prober {
    shared: Rc<RefCell<Shared>>,
    ends: Vec<Key>,
    calls: u64,
}

impl Application for Prober {
    fn start(&mut self, port: &mut Port<'_, '_>) {
        for dc in [DC, OTHER_DC, DC, OTHER_DC] {
            let key = port.bind_in(dc);
            self.ends.push(key);
            self.shared.borrow_mut().ends.push(port.node.exchange.address(key));
        }
        port.timer(MILLISECOND, 0);
    }

    fn timer(&mut self, _: u64, port: &mut Port<'_, '_>) {
        let mut shared = self.shared.borrow_mut();
        let source = *self.ends.choose(port.context.random).unwrap();
        let mut to = *shared.ends.choose(port.context.random).unwrap();
        if port.context.random.random_bool(0.3) {
            // The number of an endpoint of the one, in the name of the other.
            to.dc = *[DC, OTHER_DC].choose(port.context.random).unwrap();
        }
        let kinds = [MessageKind::Post, MessageKind::Call, MessageKind::Send, MessageKind::Notify];
        let kind = *kinds.choose(port.context.random).unwrap();
        let result = if kind == MessageKind::Notify {
            let mut commands = Vec::new();
            let result = port.node.exchange.notify(source, &to, 1, &mut commands);
            port.carry(commands);
            result
        } else {
            self.calls += 1;
            let call = (kind != MessageKind::Post).then_some(self.calls);
            let deadline = port.context.now + 100 * MILLISECOND;
            let (lane, body) = (Lane::Small, vec![1]);
            port.submit(Submission { source, to, kind, lane, body, deadline }, call)
        };
        shared.containers.sent(source.dc, &to, &result);
        port.timer(MILLISECOND / 4, 0);
    }

    fn message(&mut self, at: Key, message: Taken, port: &mut Port<'_, '_>) {
        self.shared.borrow_mut().containers.receive(&message.source, at);
        if let Some(token) = message.reply {
            let mut commands = Vec::new();
            port.node.exchange.reply(token, Ok(vec![]), &mut commands);
            port.carry(commands);
        }
    }

    fn finished(&mut self, _: u64, _: Result<Vec<u8>, CallError>, _: &mut Port<'_, '_>) {}

    fn peer(&mut self, _: NodeId, _: u64, _: Option<DownReason>, _: &mut Port<'_, '_>) {}
}

#[test]
fn nothing_crosses_from_one_container_to_another() {
    seeds::run("nothing_crosses_from_one_container_to_another", seeds::USUAL, |seed| {
        let shared = Rc::new(RefCell::new(Shared::default()));
        let mut world = World::new(seed, Faults { cut: 0.01, ..Faults::NONE });
        for id in 1..=NODES {
            let prober = Prober { shared: Rc::clone(&shared), ends: Vec::new(), calls: 0 };
            world.add(DvkNode::new(id, 1, NODES, u64::MAX / 4, prober));
        }
        world.run_until(60 * MILLISECOND);
        let (delivered, refused) = shared.borrow().containers.counts();
        assert!(delivered > 50 && refused > 50, "{delivered} delivered, {refused} refused");
    });
}
