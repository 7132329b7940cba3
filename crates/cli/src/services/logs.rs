//! `dvs service logs`: the lines of all replicas, each with its source.

use crate::arguments::containers::LogsArguments;
use crate::caller::engine;
use crate::containers::{self, logs};
use crate::failure::{Failure, print_warning};
use crate::output::put;
use dvs_api::manage::{ManageRequest, ManageResponse, OutputPiece};
use dvs_api::service::ReplicaState;
use dvs_engine::syntax::times;
use std::collections::BTreeMap;
use std::thread::JoinHandle;
use std::time::Duration;

/// The interval at which `--follow` looks for new replicas.
const INTERVAL: Duration = Duration::from_millis(500);

/// How reading one replica has ended.
enum Outcome {
    /// With its exit code.
    Complete(u8),
    NoContainer,
    OutputClosed,
}

struct Source {
    node: String,
    container: String,
    /// Only its log is left.
    has_ended: bool,
    timestamps: bool,
    json: bool,
}

/// The node and container of each ended replica that has left a log, oldest first.
fn ended_replicas(service: &str) -> (Vec<(String, String)>, Vec<Failure>) {
    let (mut rows, failures) = engine().collect(&engine().daemons(true), |client| {
        match dvs_engine::containers::ask(client, ManageRequest::EndedReplicas(service.into()))? {
            Some(ManageResponse::Replicas(logs)) => Ok(logs),
            _ => Ok(Vec::new()),
        }
    });
    rows.sort_by_key(|(_, (time, _))| *time);
    (rows.into_iter().map(|(node, (_, container))| (node, container)).collect(), failures)
}

pub(super) fn logs(arguments: LogsArguments) -> Result<u8, Failure> {
    let (mut range, follow) = (logs::range(&arguments)?, arguments.follow);
    let mut service = engine().services()?.get(&arguments.container)?.clone();
    let (mut readers, mut code) = (BTreeMap::<String, Option<JoinHandle<_>>>::new(), 0);
    let (mut ended, failures) = ended_replicas(&service.name);
    failures.iter().for_each(|it| print_warning(&format!("earlier logs may be missing: {it}")));
    loop {
        let listed = service.replicas.iter().filter(|it| it.state != ReplicaState::Lost);
        let listed =
            listed.filter_map(|it| Some(((it.node.clone()?.1, service.container(it)), false)));
        for ((node, container), has_ended) in ended.drain(..).map(|it| (it, true)).chain(listed) {
            let (timestamps, json) = (arguments.timestamps, arguments.list.json);
            let source = Source { node, container: container.clone(), has_ended, timestamps, json };
            let reader = readers
                .entry(container.clone())
                .or_insert_with(|| Some(std::thread::spawn(move || source.read(range, follow))));
            let is_due = |it: &mut JoinHandle<_>| !follow || has_ended || it.is_finished();
            match reader.take_if(is_due).and_then(|it| it.join().ok()) {
                Some(Ok(Outcome::OutputClosed)) => return Ok(code),
                Some(Ok(Outcome::NoContainer)) => drop(readers.remove(&container)),
                Some(Ok(Outcome::Complete(own))) => code = code.max(own),
                Some(Err(failure)) => {
                    print_warning(&format!("{container}: {failure}"));
                    code = failure.exit;
                }
                None => {}
            }
        }
        if !follow {
            return Ok(code);
        }
        std::thread::sleep(INTERVAL);
        let Some(next) = engine().services()?.services.remove(&service.name) else {
            let outcomes = readers.into_values().flatten().filter_map(|it| it.join().ok()?.ok());
            let codes = outcomes.map(|it| if let Outcome::Complete(code) = it { code } else { 0 });
            return Ok(codes.fold(code, u8::max));
        };
        // A replica may have come and gone since the last round.
        if next.replicas != service.replicas {
            ended = ended_replicas(&service.name).0;
        }
        (service, range.1) = (next, None);
    }
}

impl Source {
    fn read(&self, range: logs::Range, follow: bool) -> Result<Outcome, Failure> {
        let (client, all) = engine()
            .ask_daemon(&engine().daemon(&self.node), |client| containers::of_node(client, true))?;
        let found = all.into_iter().find(|it| it.info.name == self.container);
        if found.is_none() && !self.has_ended {
            return Ok(Outcome::NoContainer);
        }
        let (mut lines, mut is_open) = (dvs_engine::monitor::lines::Lines::default(), true);
        let code = logs::read((client, &self.container, found), range, follow, &mut |piece| {
            for line in lines.push(piece) {
                is_open &= self.print(&line)?;
            }
            Ok(is_open)
        })?;
        lines.rest().try_for_each(|line| self.print(&line).map(drop))?;
        Ok(if is_open { Outcome::Complete(code) } else { Outcome::OutputClosed })
    }

    fn print(&self, line: &OutputPiece) -> Result<bool, Failure> {
        let (Source { node, container, .. }, time, is_error) =
            (self, times::shown(line.time), line.stream == 2);
        if self.json {
            let (stream, text) =
                (if is_error { "stderr" } else { "stdout" }, String::from_utf8_lossy(&line.bytes));
            let value = serde_json::json!({ "time": time, "replica": container, "node": node, "stream": stream, "text": text });
            return crate::output::print_listened(&format!("{value}\n"));
        }
        let time = if self.timestamps { time + " " } else { String::new() };
        let text = [format!("{time}{container}@{node} | ").as_bytes(), &line.bytes, b"\n"].concat();
        if is_error {
            put(std::io::stderr().lock(), &text)
        } else {
            put(std::io::stdout().lock(), &text)
        }
    }
}
