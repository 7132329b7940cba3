//! Answers to what is asked about containers: at once, or as a stream for as long as the connection
//! is there.

use super::{Answers, output};
use crate::detached::{Phase, Start};
use crate::replication::Copies;
use crate::state::Host;
use dvs_api::Error;
use dvs_api::manage::{Event, ManageRequest, ManageResponse};
use dvs_api::protocol::{Ended, EndedHow, Failure, Response};
use dvs_api::wire::WireError;
use dvs_runtime::handle::Program;
use dvs_store::logs::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How often a stream that has nothing to tell looks whether somebody still listens.
pub(super) const LOOK: Duration = Duration::from_millis(500);

/// What a connection looks at: a stream of answers, which ends with the connection. Signals of the
/// connection go to the program that is looked at.
pub(super) struct Watch {
    gone: AtomicBool,
    program: Option<Arc<dyn Program>>,
}

impl Watch {
    pub(super) fn is_gone(&self) -> bool {
        self.gone.load(Ordering::SeqCst)
    }
}

impl Program for Watch {
    fn signal(&self, signal: i32, group: bool) {
        if let Some(program) = &self.program {
            program.signal(signal, group);
        }
    }

    fn outcome(&self) -> EndedHow {
        self.wait().how
    }

    fn wait(&self) -> Ended {
        match &self.program {
            Some(program) => program.wait(),
            None => Ended { how: EndedHow::Lost("nothing runs here".into()), statistics: None },
        }
    }

    fn end_now(&self) {
        if let Some(program) = &self.program {
            program.end_now();
        }
    }

    fn abandon(&self) {
        self.gone.store(true, Ordering::SeqCst);
    }
}

/// Answers one request; a stream is returned, to be told when the connection is gone.
pub(crate) fn manage(
    host: &Arc<Host>,
    request: ManageRequest,
    answers: &Answers,
) -> Result<Option<Arc<dyn Program>>, WireError> {
    if let ManageRequest::Start(name)
    | ManageRequest::Stop { name, .. }
    | ManageRequest::Remove { name, .. }
    | ManageRequest::Rename { name, .. }
    | ManageRequest::RestoreIgnoringChanges { container: name, .. }
    | ManageRequest::Restore { container: name, .. } = &request
        && let Err(error) = host.check_not_being_replaced(name)
    {
        return answers.reply(Err(error)).map(|()| None);
    }
    let changed = match &request {
        ManageRequest::Start(name)
        | ManageRequest::Stop { name, .. }
        | ManageRequest::Kill { name, .. }
        | ManageRequest::Update { name, .. }
        | ManageRequest::Resize(name, _)
        | ManageRequest::Network(name, _) => host.detached().get(name),
        _ => None,
    };
    // The next home of a replicated container must know of a change that was acknowledged.
    let publish = |response| {
        let entry = changed
            .as_ref()
            .filter(|it| it.phase() != Phase::Removed && !it.options().1.remove_at_end);
        Ok(entry.map_or(Ok(()), |it| host.publish(it, None)).map(|()| response)?)
    };
    let answer =
        |result: Result<Response, Error>| answers.reply(result.and_then(publish)).map(|()| None);
    let done = |result: Result<(), Error>| answer(result.map(|()| Response::Done));
    let told = |response| Response::Manage(response);
    match request {
        ManageRequest::Run(options, program, detached) => {
            answer(host.run_detached(*options, *program, *detached))
        }
        ManageRequest::Create(options, program, detached) => {
            let created =
                host.create_detached((*options, *program, *detached), Start::Later, Copies::All);
            answer(created.map(|it| Response::Started {
                container: it.name(),
                pid: 0,
                warnings: Vec::new(),
            }))
        }
        ManageRequest::WaitStart(name) => match host.detached_output(&name) {
            Ok(entry) => stream(answers, None, move |watch, answers| {
                while !watch.is_gone() && !entry.wait_start(LOOK) {}
                answers.send(&Response::Done, &[])
            }),
            Err(error) => answer(Err(error)),
        },
        ManageRequest::List { all } => {
            for details in host.details(all) {
                answers.send(&told(ManageResponse::Details(Box::new(details))), &[])?;
            }
            done(Ok(()))
        }
        ManageRequest::WindDown => {
            let host = Arc::clone(host);
            stream(answers, None, move |watch, answers| {
                host.wind_down();
                let told = answers.send(&Response::Done, &[]);
                // A command that is interrupted leaves no node half stopped.
                while !watch.is_gone() && !host.is_stopping() {
                    std::thread::sleep(LOOK);
                }
                host.stop();
                told
            })
        }
        ManageRequest::Start(name) => done(host.start_again(&name)),
        ManageRequest::Stop { name, signal, seconds, restart } => {
            done(host.stop_container(&name, signal, seconds, restart))
        }
        ManageRequest::Kill { name, signal } => done(host.kill_container(&name, signal)),
        ManageRequest::Remove { name, force } => done(host.remove(&name, force)),
        ManageRequest::Rename { name, to } => done(host.rename(&name, &to)),
        ManageRequest::Network(name, change) => done(host.change_networks(&name, &change)),
        ManageRequest::Freeze { name, frozen } => done(host.freeze(&name, frozen)),
        ManageRequest::Migrate(name, request) => {
            answer(host.migrate(&name, &request).map(|it| told(ManageResponse::Migration(it))))
        }
        ManageRequest::Mounts(name) => {
            let ways = host.home(&name).map(|home| home.mounts()).unwrap_or_default();
            answer(Ok(told(ManageResponse::Mounts(ways))))
        }
        ManageRequest::Usage(of) => {
            answer(host.usage(of.as_deref()).map(|list| told(ManageResponse::Usage(list))))
        }
        ManageRequest::Update { name, limits } => {
            answer(host.update(&name, &limits).map(|list| told(ManageResponse::Warnings(list))))
        }
        ManageRequest::Resize(name, size) => done(host.resize(&name, &size)),
        ManageRequest::Evacuate(node) => {
            let obstacles =
                host.evacuate(node).map_err(|it| dvs_api::ErrorKind::Unavailable.wrap(it));
            answer(obstacles.map(|list| told(ManageResponse::Warnings(list))))
        }
        ManageRequest::Snapshot { container, name } => done(host.take_snapshot(&container, &name)),
        ManageRequest::Checkpoint { container, name, leave_running } => {
            done(host.create_checkpoint(&container, &name, leave_running))
        }
        ManageRequest::Restore { container, name } => {
            done(host.start_from_checkpoint(&container, &name, false))
        }
        ManageRequest::RestoreIgnoringChanges { container, name } => {
            done(host.start_from_checkpoint(&container, &name, true))
        }
        ManageRequest::CheckFiles(name) => {
            answer(host.check_files(&name).map(|report| told(ManageResponse::Files(report))))
        }
        ManageRequest::Wait(name) => match host.await_exit(&name) {
            Ok(awaited) => {
                let host = Arc::clone(host);
                stream(answers, None, move |watch, answers| {
                    while !watch.is_gone() {
                        if let Some(exit) = host.exit_of(&awaited, LOOK) {
                            let exit = exit.map(|code| told(ManageResponse::Exit(code)));
                            return answers.send(&exit.unwrap_or_else(Response::Failed), &[]);
                        }
                    }
                    Ok(())
                })
            }
            Err(error) => answer(Err(error)),
        },
        ManageRequest::Output { name, follow, since, tail } => {
            output::logs(host, &name, Range { since, tail }, follow, answers)
        }
        ManageRequest::EndedReplicas(service) => {
            answer(Ok(told(ManageResponse::Replicas(host.ended_replicas(&service)))))
        }
        ManageRequest::Attach { name, since } => output::attach(host, &name, since, answers),
        ManageRequest::AttachRun { name, since, is_resumed, with_input } => {
            output::attach_run(host, &name, (since, is_resumed, with_input), answers)
        }
        ManageRequest::Events { since, follow } => {
            let host = Arc::clone(host);
            stream(answers, None, move |watch, answers| {
                tell_events(&host, watch, answers, since, follow)
            })
        }
    }
}

/// Runs a stream on a thread of its own.
pub(super) fn stream(
    answers: &Answers,
    program: Option<Arc<dyn Program>>,
    body: impl FnOnce(&Watch, &Answers) -> Result<(), WireError> + Send + 'static,
) -> Result<Option<Arc<dyn Program>>, WireError> {
    let watch = Arc::new(Watch { gone: AtomicBool::new(false), program });
    let (own, to) = (Arc::clone(&watch), answers.clone());
    let spawned = std::thread::Builder::new().name("stream".into()).spawn(move || {
        if let Err(error) = body(&own, &to) {
            log::debug!("nobody listens to a stream any more: {error}");
        }
    });
    match spawned {
        Ok(_) => Ok(Some(watch)),
        Err(error) => {
            let failure = Failure::new(format!("no thread for an answer: {error}"));
            answers.send(&Response::Failed(failure), &[]).map(|()| None)
        }
    }
}

fn tell_events(
    host: &Host,
    watch: &Watch,
    answers: &Answers,
    since: Option<i64>,
    follow: bool,
) -> Result<(), WireError> {
    let send =
        |events: Vec<Event>| answers.send(&Response::Manage(ManageResponse::Events(events)), &[]);
    let mut next = if since.is_some() { 0 } else { host.events().next() };
    let mut first = host.events().read(&mut next, Duration::ZERO);
    first.retain(|event| since.is_none_or(|since| event.time >= since));
    // Also when it is empty: the listener knows then that nothing more will be missed.
    send(first)?;
    while follow && !watch.is_gone() {
        let events = host.events().read(&mut next, LOOK);
        if !events.is_empty() {
            send(events)?;
        }
    }
    if follow { Ok(()) } else { answers.send(&Response::Done, &[]) }
}
