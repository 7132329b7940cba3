//! `dvs service logs`: the lines of all replicas, each with its source.

use crate::arguments::containers::LogsArguments;
use crate::caller::engine;
use crate::containers::{self, logs};
use crate::failure::{Failure, print_warning};
use crate::output::put;
use dvs_api::manage::OutputPiece;
use dvs_api::service::ReplicaState;
use dvs_engine::syntax::times;
use std::collections::BTreeMap;
use std::thread::JoinHandle;
use std::time::Duration;

/// The interval at which `--follow` looks for new replicas.
const INTERVAL: Duration = Duration::from_millis(500);

/// How reading one replica has ended.
enum Outcome {
    Complete,
    NoContainer,
    OutputClosed,
}

struct Source {
    node: String,
    container: String,
    timestamps: bool,
    json: bool,
}

pub(super) fn logs(arguments: LogsArguments) -> Result<u8, Failure> {
    let (mut range, follow) = (logs::range(&arguments)?, arguments.follow);
    let mut service = engine().services()?.get(&arguments.container)?.clone();
    let (mut readers, mut code) = (BTreeMap::<u64, Option<JoinHandle<_>>>::new(), 0);
    loop {
        for replica in service.replicas.iter().filter(|it| it.state != ReplicaState::Lost) {
            let Some((_, node)) = replica.node.clone() else { continue };
            let source = Source {
                node,
                container: service.container(replica),
                timestamps: arguments.timestamps,
                json: arguments.list.json,
            };
            let reader = readers
                .entry(replica.id)
                .or_insert_with(|| Some(std::thread::spawn(move || source.read(range, follow))));
            match reader.take_if(|it| !follow || it.is_finished()).and_then(|it| it.join().ok()) {
                Some(Ok(Outcome::OutputClosed)) => return Ok(0),
                Some(Ok(Outcome::NoContainer)) => drop(readers.remove(&replica.id)),
                Some(Err(failure)) => {
                    print_warning(&format!("{}: {failure}", service.container(replica)));
                    code = failure.exit;
                }
                Some(Ok(Outcome::Complete)) | None => {}
            }
        }
        if !follow {
            return Ok(code);
        }
        std::thread::sleep(INTERVAL);
        let Some(next) = engine().services()?.services.remove(&service.name) else { return Ok(0) };
        (service, range.1) = (next, None);
        readers.retain(|id, _| service.replicas.iter().any(|it| it.id == *id));
    }
}

impl Source {
    fn read(&self, range: logs::Range, follow: bool) -> Result<Outcome, Failure> {
        let (client, all) = engine()
            .ask_daemon(&engine().daemon(&self.node), |client| containers::of_node(client, true))?;
        let Some(found) = all.into_iter().find(|it| it.info.name == self.container) else {
            return Ok(Outcome::NoContainer);
        };
        let (mut lines, mut is_open) = (dvs_engine::monitor::lines::Lines::default(), true);
        logs::read((client, found), range, follow, &mut |piece| {
            for line in lines.push(piece) {
                is_open &= self.print(&line)?;
            }
            Ok(is_open)
        })?;
        lines.rest().try_for_each(|line| self.print(&line).map(drop))?;
        Ok(if is_open { Outcome::Complete } else { Outcome::OutputClosed })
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
