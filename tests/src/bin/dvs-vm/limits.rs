//! Resource limits under the packaged unit. The machines have only cgroup v2.

use crate::{Machines, image};
use anyhow::ensure;

/// Touches 100 MB of memory.
const ALLOCATE: &str = "dd if=/dev/zero of=/dev/null bs=100M count=1";
/// Starts 20 processes that stay, and prints the count after each.
const FORK: &str = "sh -c 'for i in $(seq 20); do sleep 100000 & echo forked $i; done'";
/// Spins until the kernel has throttled the container.
const SPIN: &str =
    r#"sh -c 'until grep "^nr_throttled [1-9]" /sys/fs/cgroup/cpu.stat; do :; done'"#;

/// On every machine, each limit stops a program that exceeds it, and higher limits do not.
pub(crate) fn enforced(machines: &mut Machines) -> anyhow::Result<String> {
    let run = format!("dvs run --nodes 1 {}", image::FLAGS);
    for index in 0..machines.guests.len() {
        let start = format!("{run} -d --name greedy --memory 32m -- {ALLOCATE} >/dev/null");
        let status = machines.on(index, &format!("{start} && dvs wait greedy"))?;
        let details = machines.json(index, "dvs inspect greedy")?;
        machines.on(index, "dvs rm greedy")?;
        ensure!(
            status == "137\n" && details[0]["oom_killed"] == true,
            "100 MB within 32 MB ended with {status}: {details}"
        );

        let text = machines.on(index, &format!("! {run} --pids 12 -- {FORK}"))?;
        let forked = text.matches("forked").count();
        ensure!(
            (1..12).contains(&forked) && text.contains("Resource temporarily unavailable"),
            "20 processes within 12 on machine {}: {text}",
            index + 1
        );

        let higher = "--memory 200m --pids 40 --cpus 0.5";
        machines.on(index, &format!("{run} -d --name fits {higher} -- sleep 100000"))?;
        for (command, wanted) in
            [(ALLOCATE, "1+0 records out"), (FORK, "forked 20"), (SPIN, "nr_throttled")]
        {
            let text = machines.on(index, &format!("dvs exec fits -- {command}"))?;
            ensure!(text.contains(wanted), "`{command}` within {higher}: {text}");
        }
        machines.on(index, "dvs rm -f fits")?;
    }
    Ok("an OOM kill, a refused fork and CPU throttling on each machine".to_owned())
}

/// `dvs update` and `dvs pause` on the home.
pub(crate) fn updated(machines: &mut Machines) -> anyhow::Result<String> {
    let greedy = format!("dvs exec later {ALLOCATE}");
    for line in [
        "dvs run -d --nodes 1 --name later -- sleep 100000",
        &format!("dvs update -m 32m later && {{ {greedy}; [ $? = 137 ]; }}"),
        "dvs pause later && grep -rx 'frozen 1' /sys/fs/cgroup --include cgroup.events",
        "dvs node restart --all && dvs unpause later",
        &format!("dvs update -m -1 later && {greedy} && dvs rm -f later"),
    ] {
        machines.home(line)?;
    }
    machines.all_linked()?;
    Ok("a memory limit can be set and lifted; a pause outlives its daemon".to_owned())
}
