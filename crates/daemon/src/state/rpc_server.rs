//! What a daemon answers those of other nodes: its parts of containers whose home is elsewhere.

use super::{Host, Served};
use crate::{images, peers, tunnel};
use dvs_api::protocol::Failure;
use dvs_api::rpc::{self, encode_stable};
use dvs_api::sync::lock;
use dvs_dvk::Message;
use dvs_runtime::context::Cluster;
use dvs_runtime::messages::{Answer, Call, Description, decode, encode};
use dvs_runtime::part::Part;
use dvs_runtime::{clock_offset, member};
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A part of a container whose home is elsewhere.
pub(super) enum PartSlot {
    /// Being built for this home.
    Building(u16),
    /// To be ended as soon as it is built.
    Cancelled,
    /// There.
    Ready(Arc<Part>),
}

impl Host {
    /// Another daemon asks. Runs on the link's thread, so everything that waits gets its own.
    pub(super) fn asked(self: &Arc<Self>, mut message: Message) {
        let from = message.source.node.0;
        let Some(reply) = message.take_reply() else { return };
        let host = Arc::clone(self);
        let answer: Result<Box<dyn FnOnce() -> Vec<u8> + Send>, String> =
            if let Ok(call) = rpc::decode_stable::<images::Call>(&message.body) {
                Ok(Box::new(move || images::answer(&host, &call)))
            } else if rpc::is_stable(&message.body) {
                rpc::decode_stable(&message.body).map(|call| {
                    log::debug!("node {from} asks: {call:?}");
                    Box::new(move || encode_stable(&peers::answer(&host, from, call))) as _
                })
            } else {
                let call = decode::<Call>(&message.body);
                if matches!(call, Ok(Call::Clocks)) {
                    // Without a thread, or the answer would tell how long that takes to start.
                    reply.reply(encode(&Answer::Clocks(clock_offset::now())));
                    return;
                }
                call.map(|call| {
                    log::debug!("node {from} asks: {call:?}");
                    Box::new(move || encode(&host.answer(from, call))) as _
                })
            };
        let answer = match answer {
            Ok(answer) => answer,
            Err(sentence) => {
                reply.reply(encode_stable(&Answer::Failed(sentence)));
                return;
            }
        };
        let spawned = std::thread::Builder::new().name("asked".into()).spawn(move || {
            reply.reply(answer());
        });
        if let Err(error) = spawned {
            log::error!("no thread to answer node {from}: {error}");
        }
    }

    fn answer(self: &Arc<Self>, from: u16, call: Call) -> Answer {
        match call {
            Call::Clocks => Answer::Clocks(clock_offset::now()),
            Call::Lease => {
                Answer::Lease(self.duty().map(|duty| duty.replicas.lease()).unwrap_or_default())
            }
            Call::Join(description) if description.home == from => self.join(*description),
            Call::JoinExtended(description, extensions) if description.home == from => {
                description.extend(&extensions).map_or_else(Answer::Failed, |it| self.join(it))
            }
            Call::Begin { dc, parts } => match self.part_of(dc, from) {
                Some(part) => {
                    part.begin(&parts);
                    self.duty().inspect(|duty| duty.begun());
                    done(part.enter(&parts))
                }
                None => unknown(dc),
            },
            Call::Members { dc, members } => self.part_of(dc, from).map_or_else(
                || unknown(dc),
                |part| {
                    part.set_members(&members);
                    done(self.set_members(&members))
                },
            ),
            Call::Introduce { dc, node, addresses } => self
                .part_of(dc, from)
                .map_or_else(|| unknown(dc), |part| done(part.introduce(node, *addresses))),
            Call::Admit { dc, admission } => {
                self.part_of(dc, from).map_or_else(|| unknown(dc), |part| part.admit(admission))
            }
            Call::Linger { dc } => self
                .part_of(dc, from)
                .map_or_else(|| unknown(dc), |part| Answer::Unsent(part.linger())),
            Call::Handover { dc, step } => self.part_of(dc, from).map_or_else(
                || unknown(dc),
                |part| Answer::Handover(part.hand_over(&step, &self.context().parking())),
            ),
            Call::Leave { dc } => self.leave(dc, from),
            Call::Processes { dc } => {
                self.part_of(dc, from).map_or_else(|| unknown(dc), |part| member::processes(&part))
            }
            Call::Meet(nodes) if self.streams.is_uplink(from) => {
                match tunnel::connect_all(self, &nodes) {
                    Ok(()) => Answer::Done,
                    Err(failure) => Answer::Failed(failure.message),
                }
            }
            Call::Meet(_) => {
                Answer::Failed("only a command's own node brings others together".into())
            }
            Call::Freeze { dc, frozen } => self.part_of(dc, from).map_or_else(
                || unknown(dc),
                |part| match part.freeze(frozen) {
                    Ok(()) => Answer::Done,
                    Err(failure) => Answer::Failed(failure.message),
                },
            ),
            Call::OomKills { dc } => self
                .part_of(dc, from)
                .map_or_else(|| unknown(dc), |part| Answer::OomKills(part.oom_kills())),
            Call::Pool { dc, order } => self.part_of(dc, from).map_or_else(
                || unknown(dc),
                |part| Answer::Pool(Box::new(part.share.answer(order.as_ref()))),
            ),
            Call::Usage { dc } => self
                .part_of(dc, from)
                .map_or_else(|| unknown(dc), |part| Answer::Usage(Box::new(part.usage()))),
            Call::Neighbour { dc, name } => {
                let home = self.home_of(dc).filter(|home| home.has_member(from));
                Answer::Neighbour(home.and_then(|home| home.part().find_neighbour(&name)))
            }
            Call::Resident(wanted) => Answer::Neighbour(self.neighbourhood.find_here(&wanted)),
            Call::HasNeighbours { dc } => self.part_of(dc, from).map_or_else(
                || unknown(dc),
                |part| {
                    part.meet_through_home(Arc::downgrade(&self.context()));
                    Answer::Done
                },
            ),
            Call::Limit { dc, limits } => self.part_of(dc, from).map_or_else(
                || unknown(dc),
                |part| match part.limit(&limits) {
                    Ok(warnings) => Answer::Limited(warnings),
                    Err(failure) => Answer::Failed(failure.message),
                },
            ),
            Call::Assign { dc, name, nodes } => match self.assign_part(from, (dc, name), &nodes) {
                Ok(()) => Answer::Done,
                Err(failure) => Answer::Failed(failure.message),
            },
            Call::ShimLost { dc } => {
                self.shims.lost(dc, from);
                Answer::Done
            }
            Call::Missing(containers) => Answer::Missing(self.shims.missing(self, containers)),
            Call::Join(_) | Call::JoinExtended(..) => {
                Answer::Failed("only a container's home may ask to join it".into())
            }
        }
    }

    fn part_of(&self, dc: u64, home: u16) -> Option<Arc<Part>> {
        match lock(&self.parts).get(&dc) {
            Some(PartSlot::Ready(part)) if part.description.home == home => Some(Arc::clone(part)),
            _ => None,
        }
    }

    /// Waits for parts that are being built to end themselves. Their files would outlive this process.
    pub(super) fn await_joins(&self) {
        const TIMEOUT: Duration = Duration::from_secs(2);
        let deadline = Instant::now() + TIMEOUT;
        let is_building = |slot: &PartSlot| !matches!(slot, PartSlot::Ready(_));
        while lock(&self.parts).values().any(is_building) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    fn join(self: &Arc<Self>, description: Description) -> Answer {
        let id = description.id;
        match lock(&self.parts).entry(id) {
            // What is there stays: the one who asks may not be the one it belongs to.
            Entry::Occupied(_) => {
                return Answer::Failed(format!("container {id:x} is already running on this node"));
            }
            Entry::Vacant(place) => place.insert(PartSlot::Building(description.home)),
        };
        if let Some(warm) = &self.warm {
            warm.expect_bare();
        }
        let fenced = self
            .duty()
            .filter(|_| description.is_fenced)
            .map_or(Ok(()), |duty| duty.replicas.follow(self, description.home));
        let built = fenced.and_then(|()| member::join(&**self, description));
        let mut parts = lock(&self.parts);
        let cancelled =
            self.is_stopping() || matches!(parts.get(&id), Some(PartSlot::Cancelled) | None);
        match built {
            Ok(part) if !cancelled => {
                self.fill_warm();
                let part = Arc::new(part);
                if part.description.has_neighbours {
                    part.meet_through_home(Arc::downgrade(&self.context()));
                }
                parts.insert(id, PartSlot::Ready(Arc::clone(&part)));
                Answer::Joined {
                    addresses: Box::new(part.addresses),
                    warnings: part.warnings.clone(),
                }
            }
            Ok(part) => {
                drop(parts);
                part.end();
                lock(&self.parts).remove(&id);
                Answer::Failed(format!(
                    "container {id:x} was stopped while it was being set up on this node"
                ))
            }
            Err(failure) => {
                parts.remove(&id);
                Answer::Failed(failure.message)
            }
        }
    }

    fn leave(&self, dc: u64, home: u16) -> Answer {
        let part = {
            let mut parts = lock(&self.parts);
            match parts.get(&dc) {
                Some(PartSlot::Ready(part)) if part.description.home == home => Arc::clone(part),
                Some(PartSlot::Building(of)) if *of == home => {
                    parts.insert(dc, PartSlot::Cancelled);
                    return unknown(dc);
                }
                _ => return unknown(dc),
            }
        };
        let statistics = part.end();
        lock(&self.parts).remove(&dc);
        self.duty().inspect(|duty| duty.left());
        Answer::Left(statistics)
    }

    /// Whether this process serves a container that may span a node, which then must not return in the same
    /// incarnation. A permanent daemon does that only if the node was linked while the container started.
    fn shares_container_with(&self, node: u16) -> bool {
        let mut homes = self.running().into_iter().filter_map(Served::here);
        homes.any(|home| home.has_member(node)) || !lock(&self.parts).is_empty()
    }

    /// A node is gone: containers at home here go on without it, parts of its containers end.
    pub(super) fn node_lost(self: &Arc<Self>, node: u16, incarnation: u64) {
        self.neighbourhood.node_lost(node);
        self.standings.expire(node);
        if self.duty.is_none() && self.config.session.is_none() && self.shares_container_with(node)
        {
            self.dvk.give_up(node);
        }
        // The links of a shim end with every container.
        let level = if self.duty.is_some() { log::Level::Debug } else { log::Level::Warn };
        log::log!(level, "node {node} is gone");
        let is_home = self.duty().is_some_and(|duty| duty.is_home(node));
        if is_home || (self.config.session.is_some() && self.streams.is_uplink(node)) {
            self.stop();
        }
        // Shims have links of their own.
        for home in self.running().into_iter().filter_map(Served::here) {
            home.link_lost(node, incarnation);
        }
        let ending: Vec<(u64, Arc<Part>)> = lock(&self.parts)
            .iter()
            .filter_map(|(id, slot)| match slot {
                PartSlot::Ready(part) if part.description.home == node => {
                    Some((*id, Arc::clone(part)))
                }
                _ => None,
            })
            .collect();
        for (id, part) in ending {
            let host = Arc::clone(self);
            let spawned = std::thread::Builder::new().name("ending".into()).spawn(move || {
                part.end();
                lock(&host.parts).remove(&id);
            });
            if let Err(error) = spawned {
                log::error!("cannot start a thread to stop a container: {error}");
            }
        }
    }
}

fn done(result: Result<(), Failure>) -> Answer {
    result.map_or_else(|failure| Answer::Failed(failure.message), |()| Answer::Done)
}

fn unknown(dc: u64) -> Answer {
    Answer::Failed(format!("container {dc:x} is not running on this node"))
}
