//! The cluster's consensus and what is built on it, with real daemons on hosts that are network namespaces.

mod commands;
mod copies;
mod histories;
mod levels;
mod members;
mod partitions;
mod restores;
mod services;
mod storage;

use crate::world::net::Net;
use crate::world::{Ran, eventually};
use dvs_dvk::coordination::Client;
use serde_json::Value;
use std::process::{Child, Stdio};

impl Net<'_> {
    /// Runs `dvs` with a shell's quoting.
    fn run(&self, host: u16, line: &str) -> Ran {
        println!("n{host}$ dvs {line}");
        crate::world::wait(self.spawn(host, line))
    }

    fn ok(&self, host: u16, line: &str) -> String {
        self.run(host, line).good().trim_end().to_owned()
    }

    fn spawn(&self, host: u16, line: &str) -> Child {
        let mut command = self.dvs(host, &[]);
        command
            .args(shlex::split(line).unwrap())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap()
    }

    fn join(&self, host: u16, through: u16) {
        self.ok(
            host,
            &format!("node join --name n{host} --token {}", self.ok(through, "node token")),
        );
    }

    /// Waits until a leader's status satisfies a condition.
    fn status_when(&self, host: u16, condition: impl Fn(&Value) -> bool) -> Value {
        let mut status = Value::Null;
        eventually("the cluster reaches the expected status", || {
            std::thread::sleep(std::time::Duration::from_millis(50));
            let next: Value =
                serde_json::from_str(&self.output(host, &["cluster", "status", "--json"]).out)
                    .unwrap_or_default();
            if ["hosts", "warnings"].iter().any(|key| next[key] != status[key]) {
                println!("{next}");
            }
            status = next;
            status["leader"].is_string() && condition(&status)
        });
        status
    }

    /// Waits until these hosts vote and are up to date. Returns the leader.
    fn await_voters(&self, hosts: &[u16]) -> u16 {
        let names: Value = hosts.iter().map(|host| format!("n{host}")).collect();
        let status = self.status_when(hosts[0], |status| {
            status["voters"] == names && status["warnings"][0].is_null()
        });
        status["leader"].as_str().unwrap()[1..].parse().unwrap()
    }

    fn keys(&self, host: u16) -> Client {
        Client::over(dvs_api::coordination::operator_transport(
            self.run_folder(host).join(format!("nodes/n{host}")),
        ))
    }

    /// Kills a host's processes and waits until they are gone.
    fn crash(&self, host: u16) {
        self.kill_all(host);
        let folders = dvs_store::folders::Folders {
            run: self.run_folder(host),
            state: self.state_folder(host),
        };
        eventually("the node is gone", || folders.live_nodes().is_empty());
    }
}

fn signal(child: &Child, signal: i32) {
    dvs_sys::process::kill(child.id().cast_signed(), signal).unwrap();
}
