//! iceoryx2, gRPC and redb. They are in a package of their own, `bench/peers`, which is built only on request:
//! it has more dependencies than all the rest.

use crate::figures::Report;
use anyhow::{Context, Result};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

/// The program, if it was built; otherwise the report says that `what` is not measured.
pub(crate) fn program(what: &str, report: &mut Report) -> Option<PathBuf> {
    let built = || {
        let own = std::env::current_exe().ok()?;
        Some(own.parent()?.with_file_name("peers/release/dvs-peers")).filter(|path| path.exists())
    };
    let program = std::env::var_os("DVS_PEERS").map(PathBuf::from).or_else(built);
    if program.is_none() {
        report.note(format!("{what} is not measured: build it by bench/run --peers."));
    }
    program
}

/// A process that answers in lines, and ends with its input.
pub(crate) struct Talking {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Talking {
    pub(crate) fn start(command: &mut Command) -> Result<Talking> {
        let spawned = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = spawned.with_context(|| format!("{command:?}"))?;
        let output = BufReader::new(child.stdout.take().context("its output")?);
        Ok(Talking { child, output })
    }

    pub(crate) fn line(&mut self) -> Result<String> {
        Ok((&mut self.output).lines().next().context("the other process has ended")??)
    }

    /// The figure that it answers to a line.
    pub(crate) fn ask(&mut self, line: &str) -> Result<f64> {
        let input = self.child.stdin.as_mut().context("its input")?;
        writeln!(input, "{line}").context("the other process has ended")?;
        Ok(self.line()?.parse()?)
    }
}

impl Drop for Talking {
    fn drop(&mut self) {
        // Closes its input first.
        let _ = self.child.wait();
    }
}

/// A client and a server of gRPC, connected by mutual TLS.
pub(crate) struct Grpc {
    client: Talking,
    _server: Talking,
}

impl Grpc {
    /// `folder` has the certificates, and `name` is that in the server's.
    pub(crate) fn start(
        bench: &crate::Bench,
        program: &Path,
        folder: &Path,
        name: &str,
    ) -> Result<Grpc> {
        let mut command = Command::new(program);
        command.arg("grpc-server").arg(folder);
        let mut server = Talking::start(&mut bench.pinned(command))?;
        let mut command = Command::new(program);
        command.arg("grpc-client").arg(folder).args([&server.line()?, name]);
        Ok(Grpc { client: Talking::start(&mut command)?, _server: server })
    }

    /// Microseconds of each of so many calls of 64 bytes.
    pub(crate) fn calls(&mut self, count: usize, at_a_time: usize) -> Result<f64> {
        self.client.ask(&format!("{count} {at_a_time}"))
    }
}
