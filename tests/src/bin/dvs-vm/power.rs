//! Each machine in turn, the home last, loses its power during a build and boots again.

use crate::{COMMAND, Machines, spread};
use anyhow::{Context, ensure};

/// Twenty small programs, each compiled, linked and run. From the tenth on they wait for the power cut.
const MAKEFILE: [&str; 2] = [
    "all: $(addprefix out,$(shell seq 20))",
    r#"out%: ; @until [ $* -lt 10 -o -e cut ]; do touch waits$*; sleep 2; done; echo "int main(){return 0;}" >c$*.c; cc -o c$* c$*.c && ./c$* && mv c$* $@"#,
];
/// Ends with 0 if nothing of a container is on the machine.
const CLEAN: &str =
    "dvs metrics | grep '^dvs_node_containers.* 0$' && ! pgrep -a -x 'make|sh|sleep|cc'";

pub(crate) fn cuts(machines: &mut Machines) -> anyhow::Result<String> {
    let mut said = Vec::new();
    for victim in (0..machines.guests.len()).rev() {
        let kernel = machines.options.kernels[victim].clone();
        said.push(format!("{kernel}: {}", cut(machines, victim).context(kernel.clone())?));
        reboot(machines, victim).context(kernel)?;
    }
    Ok(said.join("; "))
}

fn cut(machines: &mut Machines, victim: usize) -> anyhow::Result<String> {
    let [all, rule] = MAKEFILE;
    machines.home(&format!(
        "rm -rf build; mkdir build && printf '%s\\n' '{all}' '{rule}' >build/Makefile"
    ))?;
    // A lost compiler fails its target; then make is asked once more.
    let script = "cd build; make -s -j4; echo make ended with $?; make -s -j4; ls out* | wc -l";
    let build = spread(machines.guests.len(), script);
    machines.home(&format!("({build}; echo status $?) >/tmp/build 2>&1 &"))?;
    machines.guests[0].until("cat /tmp/build; test -e build/waits13", 2 * COMMAND)?;

    // Acknowledged in the last moment, and so to be found after the reboot.
    let last = "dvs run -d --nodes 1 --name kept --restart always -- sleep 100000 \
        && dvs exec kept sh -c 'echo safe >/tmp/file && sync /tmp/file /tmp' && dvs rename kept service";
    machines.guests[victim].run(last, COMMAND)?.good()?;
    machines.cut(victim);

    let mut said = "the home; the others ended their parts".to_owned();
    if victim > 0 {
        machines.home("touch build/cut")?;
        let text = machines.guests[0].until(
            "grep -q ^status /tmp/build; ended=$?; cat /tmp/build; exit $ended",
            3 * COMMAND,
        )?;
        let has = |wanted| text.lines().any(|line| line == wanted);
        ensure!(
            text.contains(&format!("node n{} was lost", victim + 1))
                && has("20")
                && has("status 0"),
            "{text}"
        );
        let first = text.lines().find(|line| line.starts_with("make ended")).unwrap_or_default();
        said = format!("{first}, and the next one built the rest");
    }
    for (_, guest) in machines.guests.iter_mut().enumerate().filter(|(index, _)| *index != victim) {
        guest.until(CLEAN, COMMAND)?;
    }
    Ok(said)
}

/// Nobody types anything: systemd starts the node, which finds its cluster and its container.
fn reboot(machines: &mut Machines, victim: usize) -> anyhow::Result<()> {
    machines.boot(victim)?;
    let guest = &mut machines.guests[victim];
    guest.until("dvs exec service grep safe /tmp/file", COMMAND)?;
    guest.run("dvs fs check service && dvs rm -f service", COMMAND)?.good()?;
    machines.all_linked()
}
