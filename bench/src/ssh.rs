//! A whole command that runs one program on a host that is reached by ssh: a server of our own, on the loopback.

use crate::Bench;
use crate::figures::Report;
use crate::start::{Contestant, Kind, turns};
use anyhow::Context;
use std::io::Read;
use std::net::TcpListener;
use std::path::Path;
use std::process::Stdio;

pub(crate) fn measure(bench: &Bench, rounds: u32, report: &mut Report) -> anyhow::Result<()> {
    if !Path::new("/usr/sbin/sshd").exists() {
        report.note("sshd is not installed: no figures over ssh (apt-get install openssh-server)");
        return Ok(());
    }
    let (far, work) = (bench.dvs.own_folder("far")?, bench.dvs.own_folder("work")?);
    let path = format!("{}:{}", far.display(), std::env::var("PATH")?);
    let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port().to_string();
    let mut server = bench.dvs.native("sh");
    server.args(["-c", include_str!("ssh.sh"), "sh", &port]).current_dir(&far);
    let mut server = server.stdout(Stdio::piped()).spawn()?;
    server.stdout.take().context("no pipe")?.read_exact(&mut [0]).context("no ssh server")?;

    let ssh = |words: &[&str]| {
        let mut command = bench.dvs.native(far.join("ssh"));
        command.args(words);
        command
    };
    let dvs = |host: &str| {
        let mut command = bench.dvs.dvs();
        command.args(["run", "--hosts", host, "--place", "spread", "sh", "-c", "/bin/true; exit"]);
        command.env("PATH", &path).current_dir(&work);
        command
    };
    let cold = || {
        // It is not there the first time.
        let _ = std::fs::remove_dir_all(far.join(".cache"));
        dvs("far")
    };
    let contestants = vec![
        Contestant::new("ssh", Kind::Ours, || ssh(&["far", "/bin/true"])),
        Contestant::new("dvs run --hosts, cold cache", Kind::Ours, cold).goal("5000"),
        Contestant::new("dvs run --hosts, warm cache", Kind::Ours, || dvs("far")),
        Contestant::new("ssh, ControlMaster", Kind::Ours, || ssh(&["shared", "/bin/true"])),
        Contestant::new("dvs run --hosts, ControlMaster", Kind::Ours, || dvs("shared")),
    ];
    let outcome = turns("/bin/true on another host", contestants, rounds, report);
    server.kill()?;
    server.wait()?;
    ssh(&["-O", "exit", "shared"]).output()?;
    outcome
}
