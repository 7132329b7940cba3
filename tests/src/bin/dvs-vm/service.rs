//! A service with a replica on each machine, behind one published port.

use crate::{Machines, image};
use anyhow::{Context, ensure};
use std::collections::BTreeSet;

/// Answers with the replica's name.
const SERVER: &str = "sh -c 'hostname >/www/index.html && exec httpd -f -h /www'";

pub(crate) fn balanced(machines: &mut Machines) -> anyhow::Result<String> {
    let count = machines.guests.len();
    machines.home(&format!(
        "dvs service create --name web --replicas {count} --replicas-max-per-node 1 -p 8080:80 {} -- {SERVER}",
        image::FLAGS
    ))?;
    let listed = machines.json(0, "dvs service ps web --json")?;
    let replicas = listed.as_array().context("the replicas are not a list")?;
    let running = |key: &str| -> BTreeSet<&str> {
        let running = replicas.iter().filter(|replica| replica["state"] == "running");
        running.filter_map(|replica| replica[key].as_str()).collect()
    };
    ensure!(replicas.len() == count && running("node").len() == count, "replicas: {listed}");

    let requests = 3 * count;
    for index in 0..count {
        let url = format!("http://{}:8080", machines.guests[index].address());
        let fetch = format!("/dvs/image/busybox wget -qO- {url}");
        let client = (index + 1) % count;
        let text = machines
            .on(client, &format!("for i in $(seq {requests}); do {fetch} || exit; done"))?;
        ensure!(
            text.lines().count() == requests
                && BTreeSet::from_iter(text.lines()) == running("name"),
            "{url} did not answer from each of {:?}: {text}",
            running("name")
        );
    }
    machines.home("dvs service rm web")?;
    Ok(format!("each machine's port answers from all {count} replicas"))
}
