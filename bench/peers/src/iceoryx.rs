//! Round trips by iceoryx2 between two processes, timed as in `bench/src/ipc/pair.rs`.
//!
//! Each direction is a service of publish and subscribe, its cheapest pattern. That has no way to wait: a
//! receiver is `polling`, and burns its CPU, or is told by `events` of another service, and sleeps.

use crate::{SMALL, end_with_input};
use anyhow::{Result, bail, ensure};
use iceoryx2::port::listener::Listener;
use iceoryx2::port::notifier::Notifier;
use iceoryx2::port::publisher::Publisher;
use iceoryx2::port::subscriber::Subscriber;
use iceoryx2::prelude::*;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The other side is given up after so long.
const LONG: Duration = Duration::from_secs(60);
/// Who polls looks at the clock once in so many times.
const POLLS: u32 = 1 << 16;
/// So long it is measured, in batches of [`BATCH`].
const TIME: Duration = Duration::from_millis(60);
const BATCH: u32 = 200;
/// The message that ends the server, which then removes its shared memory.
const LAST: Message = [0; SMALL];

type Message = [u8; SMALL];

/// What one of the two processes has.
struct Side {
    publisher: Publisher<ipc::Service, Message, ()>,
    subscriber: Subscriber<ipc::Service, Message, ()>,
    events: Option<(Notifier<ipc::Service>, Listener<ipc::Service>)>,
    _node: Node<ipc::Service>,
}

impl Side {
    /// `id` keeps pairs apart; `out` and `into` name the two directions.
    fn new(folder: &std::path::Path, way: &str, id: u32, [out, into]: [&str; 2]) -> Result<Side> {
        set_log_level(LogLevel::Error);
        let mut config = Config::default();
        config.global.set_root_path(&Path::new(folder.as_os_str().as_bytes())?);
        config.global.prefix = FileName::new(prefix(id).as_bytes())?;
        let node = NodeBuilder::new()
            .config(&config)
            .signal_handling_mode(SignalHandlingMode::Disabled)
            .create::<ipc::Service>()?;
        let service = |name: &str| anyhow::Ok(node.service_builder(&name.try_into()?));
        let messages =
            |name| anyhow::Ok(service(name)?.publish_subscribe::<Message>().open_or_create()?);
        let event = |name| anyhow::Ok(service(name)?.event().open_or_create()?);
        let events = match way {
            "polling" => None,
            "events" => Some((
                event(out)?.notifier_builder().create()?,
                event(into)?.listener_builder().create()?,
            )),
            _ => bail!("{way:?} is neither polling nor events"),
        };
        let publisher = messages(out)?.publisher_builder().create()?;
        let subscriber = messages(into)?.subscriber_builder().create()?;
        Ok(Side { publisher, subscriber, events, _node: node })
    }

    fn send(&self, message: Message) -> Result<()> {
        ensure!(self.publisher.send_copy(message)? == 1, "the other side is gone");
        if let Some((notifier, _)) = &self.events {
            notifier.notify()?;
        }
        Ok(())
    }

    fn receive(&self) -> Result<Message> {
        let mut since = None;
        loop {
            for _ in 0..if self.events.is_some() { 1 } else { POLLS } {
                if let Some(sample) = self.subscriber.receive()? {
                    return Ok(*sample);
                }
            }
            ensure!(since.get_or_insert_with(Instant::now).elapsed() < LONG, "nothing comes");
            if let Some((_, listener)) = &self.events {
                listener.timed_wait(|_| {}, LONG)?;
            }
        }
    }
}

/// With what the names of a pair's shared memory begin.
fn prefix(id: u32) -> String {
    format!("dvs-peers-{id}_")
}

/// Starts a server on a CPU (or `any`), and prints the time of a round trip.
pub(crate) fn client(folder: &std::path::Path, way: &str, cpu: &str) -> Result<()> {
    let id = std::process::id();
    let result = measure(folder, way, cpu, id);
    // iceoryx2 leaves one segment behind, and more where a side has failed.
    for entry in std::fs::read_dir("/dev/shm")?.flatten() {
        if entry.file_name().as_bytes().starts_with(prefix(id).as_bytes()) {
            std::fs::remove_file(entry.path())?;
        }
    }
    result
}

fn measure(folder: &std::path::Path, way: &str, cpu: &str, id: u32) -> Result<()> {
    let side = Side::new(folder, way, id, ["there", "back"])?;
    let mut command = Command::new(std::env::current_exe()?);
    if cpu != "any" {
        command = Command::new("taskset");
        command.args(["-c", cpu]).arg(std::env::current_exe()?);
    }
    command.arg("iceoryx2-server").arg(folder).args([way, &id.to_string()]);
    let mut server = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    // Kept, since `wait` would close it before the server has cleaned up.
    let _input = server.stdin.take();
    if let Some(output) = &mut server.stdout {
        output.read_exact(&mut [0])?;
    }
    let batch = || {
        (0..BATCH).try_for_each(|_| {
            side.send([7; SMALL])?;
            ensure!(side.receive()? == [7; SMALL], "the answer is no echo");
            Ok(())
        })
    };
    // The first ones meet cold code.
    batch()?;
    let (start, mut count) = (Instant::now(), 0);
    while start.elapsed() < TIME {
        batch()?;
        count += BATCH;
    }
    println!("iceoryx2, {way}\t{}", start.elapsed().as_secs_f64() * 1e6 / f64::from(count));
    side.send(LAST)?;
    ensure!(server.wait()?.success(), "the server failed");
    Ok(())
}

/// Says by a line that it is there, and echoes.
pub(crate) fn server(folder: &std::path::Path, way: &str, id: u32) -> Result<()> {
    end_with_input();
    let side = Side::new(folder, way, id, ["back", "there"])?;
    println!();
    loop {
        match side.receive()? {
            LAST => return Ok(()),
            message => side.send(message)?,
        }
    }
}
