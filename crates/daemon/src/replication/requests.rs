//! Answers [`ReplicationRequest`]s.

use crate::control::Answers;
use crate::moving;
use crate::state::Host;
use dvs_api::error::reason;
use dvs_api::protocol::Response;
use dvs_api::replication::{Catalog, Comparison, Kind, ReplicationRequest};
use dvs_api::sync::lock;
use dvs_api::wire::WireError;
use dvs_api::{Error, ErrorKind, Failure};
use dvs_replica::Proof;
use dvs_replica::backup::Receiver;
use dvs_store::volumes;
use std::collections::BTreeMap;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Instant;

pub(crate) fn serve(
    host: &Arc<Host>,
    request: ReplicationRequest,
    stream: &UnixStream,
    answers: &Answers,
) -> Result<(), WireError> {
    match request {
        ReplicationRequest::Receive { id, epoch, is_root } => {
            receive(host, ((id, epoch), is_root), None, stream, answers)
        }
        ReplicationRequest::ReceiveVerified { id, epoch, is_root, checkpoints } => {
            receive(host, ((id, epoch), is_root), Some(&checkpoints.0), stream, answers)
        }
        ReplicationRequest::Arrive(id, record) => {
            moving::arrival::serve(host, (id, &record), stream, answers)
        }
        ReplicationRequest::ReceivePeriodic(offer) => {
            crate::periodic::receiving::serve(host, &offer, stream, answers)
        }
        ReplicationRequest::ReturnLog(id) => super::logs::receive(host, id, stream, answers),
        other => answers.reply(answer(host, other)),
    }
}

/// Receives a stream. A home below level 3 sends no `checkpoints`.
fn receive(
    host: &Arc<Host>,
    ((id, epoch), is_root): ((u64, u64), bool),
    checkpoints: Option<&[u8]>,
    stream: &UnixStream,
    answers: &Answers,
) -> Result<(), WireError> {
    let socket = Arc::new(stream.try_clone()?);
    let mut copy = match (host.accept_stream((id, epoch), is_root, &socket), checkpoints) {
        (Ok(Some(copy)), _) => copy,
        (Ok(None), Some(_)) => return answers.reply(Ok(Response::replication(&None::<Proof>))),
        (Ok(None), None) => {
            return answers.reply(Err(Failure::new("it knows a newer epoch").into()));
        }
        (Err(failure), _) => return answers.reply(Err(failure.into())),
    };
    host.interrupt_volume_backup(id);
    let ended = if let Some(checkpoints) = checkpoints {
        let opened = Receiver::open(&mut copy).and_then(|it| Ok((it.prove(checkpoints)?, it)));
        let (proof, receiver) = match opened {
            Ok(opened) => opened,
            Err(error) => return answers.reply(Err(Failure::new(reason(&error)).into())),
        };
        answers.reply(Ok(Response::replication(&Some(proof))))?;
        receiver.serve(&socket)
    } else {
        answers.reply(Ok(Response::replication(&copy.position())))?;
        dvs_replica::backup::receive(&socket, &mut copy)
    };
    host.replication.slot(id).postpone();
    Ok(ended?)
}

fn answer(host: &Arc<Host>, request: ReplicationRequest) -> Result<Response, Error> {
    use ReplicationRequest as Request;
    let (known, begin) = (host.replication.catalog(), |id| host.replication.slot(id).begin());
    Ok(match request {
        Request::Catalog => {
            // Commands of a cluster without copies do not wait for its leader.
            let refresh = !known.placements.is_empty() && !host.lease().is_zero();
            let fresh = refresh.then(|| host.fresh_catalog().ok()).flatten();
            Response::replication(
                &*fresh.unwrap_or_else(|| Arc::new(Catalog { revision: 0, ..(*known).clone() })),
            )
        }
        Request::Update(id, update) => Response::replication(&host.place(id, update)?),
        Request::Lease => {
            // A fence has a connection of its own, and kills its container if the answers are late.
            thread_local!(static URGENT: () = dvs_sys::process::raise_thread_priority());
            URGENT.with(|()| Response::replication(&host.lease()))
        }
        Request::Report(id, activity) => {
            let slot = host.replication.slot(id);
            *lock(&slot.report) = Some((Instant::now(), activity));
            let placements = known
                .placements
                .get(&id)
                .filter(|_| known.revision > 0)
                .map(|it| (id, host.without_vacated(&known, it)))
                .into_iter()
                .collect();
            let part = Catalog {
                revision: known.revision,
                placements,
                live: known.live.clone(),
                hosts: known.hosts.clone(),
            };
            Response::replication(&(part, *lock(&slot.invited)))
        }
        Request::Activities => Response::replication(&BTreeMap::from_iter(
            lock(&host.replication.slots)
                .iter()
                .filter_map(|(id, slot)| Some((*id, slot.activity()?))),
        )),
        Request::PeriodicStatus => Response::replication(&Vec::from_iter(
            lock(&host.replication.slots)
                .iter()
                .filter_map(|(id, slot)| Some((*id, lock(&slot.periodic).clone()?.1))),
        )),
        Request::CreateVolume(name, copies) => Response::replication(
            &host.create_replicated_volume(name, copies, super::Copies::All)?,
        ),
        Request::HasLocal(Kind::Volume, name) => {
            Response::replication(&volumes::all(&host.config().state)?.contains(&name))
        }
        Request::HasLocal(kind, name) => Response::replication(
            &(known.named(kind, &name).is_none() && host.check_name_is_free(&name).is_err()),
        ),
        Request::Remove(id) => Response::replication(&host.unregister(id)?),
        Request::HandOver(id, to) => {
            Response::replication(&begin(id).map(|_operation| host.hand_over(id, to))??)
        }
        Request::Promote(id, force) => {
            Response::replication(&begin(id).map(|_operation| promote(host, id, force))??)
        }
        Request::Check(id) => Response::replication(&check(host, id)?),
        Request::Move(container, to) => {
            Response::replication(&host.move_home(&container, &to, false)?)
        }
        Request::MoveToAnyCpu(container, to) => {
            Response::replication(&host.move_home(&container, &to, true)?)
        }
        Request::RelayedConnections(node) if node == host.config().name => {
            Response::replication(&(host.neighbourhood().relayed_connections() as u64))
        }
        Request::RelayedConnections(node) => {
            let client = host.connect_to(&node)?;
            Response::replication(&client.replication::<u64>(Request::RelayedConnections(node))?)
        }
        Request::Settle(id) => {
            Response::replication(&begin(id).map(|_operation| host.detached().by_id(id).is_some())?)
        }
        Request::Safeguards(id) => Response::replication(&host.fresh_safeguards(id)?),
        Request::FollowSafeguards(id, run) => {
            *lock(&host.replication.slot(id).safeguarded) = run;
            Response::replication(
                &host.safeguards(|all| all.get(&id).cloned().unwrap_or_default())?,
            )
        }
        Request::AllSafeguards => host.safeguards(Response::replication)?,
        Request::Waiting => Response::replication(&Vec::from_iter(
            known.existing().filter(|it| host.is_waiting(&known, it)).map(|it| it.id),
        )),
        Request::Verify(id) => {
            Response::replication(&host.replication.slot(id).needs_scrub.store(true, SeqCst))
        }
        Request::Vacate(id, node) => Response::replication(&host.replace_copy(id, node)?),
        Request::SetCopies(id, counts) => Response::replication(&host.set_copies(id, counts)?),
        Request::Conflicts(id) => Response::replication(&host.conflicts(id)),
        Request::SetAside => {
            Response::replication(&dvs_store::replicas::set_aside(&host.config().state))
        }
        Request::Receive { .. }
        | Request::ReceiveVerified { .. }
        | Request::Arrive(..)
        | Request::ReturnLog(_)
        | Request::ReceivePeriodic(_) => {
            return Err(ErrorKind::InvalidInput.error("this request needs its connection"));
        }
    })
}

fn promote(host: &Arc<Host>, id: u64, force: bool) -> Result<(), Error> {
    let catalog = host.fresh_catalog()?;
    let placement = catalog.get(id)?;
    Ok(match (catalog.available(placement), placement.kind) {
        (0, _) if !force => Err(host.unavailable(placement)),
        (0, _) => host.take_over(placement, true),
        _ if force && host.is_waiting(&catalog, placement) => host.stop_waiting(placement),
        (_, Kind::Volume) => host.acquire(id).map(drop),
        (_, Kind::Container) => host.take_over(placement, false),
    }?)
}

fn check(host: &Arc<Host>, id: u64) -> Result<Comparison, Error> {
    let damaged = host.detached().by_id(id).map(|entry| entry.damaged_files()).unwrap_or_default();
    Ok(match host.user_of(id) {
        Some(user) => user.check_copies(id, damaged),
        None => host
            .replication
            .slot(id)
            .begin()
            .map(|_operation| host.open_session(id)?.check(&damaged))?,
    }?)
}
