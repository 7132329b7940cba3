//! A process, and then its whole container, move between kernels and CPU models while `tests/vm/mover.py` checks its
//! clocks and results. A container moves as a checkpoint.

use crate::{COMMAND, Machines};
use anyhow::{Context, ensure};

/// By default the first and third machine have the same CPU and differ in their kernels.
pub(crate) fn between_kernels(machines: &mut Machines) -> anyhow::Result<String> {
    if machines.guests.len() < 3 {
        return Ok("SKIPPED: it needs three machines".to_owned());
    }
    let (process, mut kernels) = (start(machines, 0)?, Vec::new());
    for (subject, from, to) in [(&*process, 0, 2), (&*process, 0, 0), ("", 0, 2), ("", 2, 0)] {
        kernels.push(migrate(machines, subject, from, to)?);
    }
    machines.home("dvs rm -f mover")?;
    Ok(format!("a process and then its container moved to {}", kernels.join(", ")))
}

/// By default the second machine has an older CPU than the third.
pub(crate) fn between_cpus(machines: &mut Machines) -> anyhow::Result<String> {
    if machines.guests.len() < 3 || machines.options.spec(1).cpu == machines.options.spec(2).cpu {
        return Ok("SKIPPED: it needs a second and a third machine with different CPUs".to_owned());
    }
    let process = start(machines, 1)?;
    for (subject, home) in [(&*process, 1), ("", 2)] {
        migrate(machines, subject, 1, 2)?;
        let refusal =
            machines.guests[home].run(&format!("dvs migrate mover {subject} --to n2"), COMMAND)?;
        ensure!(refusal.status != 0 && refusal.text.contains("CPU lacks"), "{refusal:?}");
        migrate(machines, &format!("--ignore-cpu {subject}"), home, 1)?;
    }
    machines.on(1, "dvs rm -f mover")?;
    let nodes = machines.home("dvs node ls")?;
    ensure!(nodes.contains("processes cannot move from n1, n3 to n2"), "{nodes}");
    Ok("both moved to the newer CPU, and back only with --ignore-cpu".to_owned())
}

/// The package's unit drains a machine that shuts down, and the drain ends with its next boot.
pub(crate) fn at_shutdown(machines: &mut Machines) -> anyhow::Result<String> {
    let counter = r#"i=0; while :; do echo $((i += 1)); sleep 1; done"#;
    machines.on(
        1,
        &format!(
            "dvs run -d --name counter --nodes 1 {} -- sh -c '{counter}'",
            crate::image::FLAGS
        ),
    )?;
    machines.guests[1].until("dvs logs counter | grep -x 3", COMMAND)?;
    machines.guests[1].shut_down()?;
    let rows = machines.json(0, "dvs ls --cluster --json")?;
    let row = rows.as_array().into_iter().flatten().find(|it| it["container"] == "counter");
    let home = row
        .and_then(|it| it["home"].as_str())
        .with_context(|| format!("it has not moved: {rows}"))?;
    let logs = format!("dvs logs {home}/counter 2>/dev/null");
    let before = machines.home(&logs)?.lines().count();
    machines.guests[0].until(&format!("{logs} | grep -x {}", before + 2), COMMAND)?;
    let lines = machines.home(&logs)?;
    ensure!(
        lines.lines().zip(1..).all(|(line, number)| line == format!("{number}")),
        "it lost count: {lines}"
    );
    machines.boot(1)?;
    machines.all_linked()?;
    machines.on(1, &format!("dvs rm -f {home}/counter && ! dvs node ls | grep drained"))?;
    Ok(format!("a counter went on at {home}, and n2 returned undrained"))
}

/// Starts the container on a machine, and returns the pid of its program.
fn start(machines: &mut Machines, index: usize) -> anyhow::Result<String> {
    let run = "dvs run -d --name mover --nodes 3 --place home -w /tmp";
    machines.on(index, &format!("cd / && {run} -- python3 -c \"$(cat /dvs/mover.py)\""))?;
    machines.guests[index].until("dvs logs mover | grep amd64", COMMAND)?;
    let rows = machines.json(index, "dvs ps mover --json")?;
    rows[0]["pid"]
        .as_u64()
        .map(|pid| pid.to_string())
        .with_context(|| format!("no process in {rows}"))
}

/// Moves the process that `arguments` name, or else the container, and waits until the program has reported twice from
/// its destination. Returns that kernel.
fn migrate(
    machines: &mut Machines,
    arguments: &str,
    home: usize,
    to: usize,
) -> anyhow::Result<String> {
    let kernel = machines.on(to, "uname -r")?.trim().to_owned();
    machines.on(home, &format!("dvs migrate mover {arguments} --to n{}", to + 1))?;
    let home = if arguments.ends_with(|it: char| it.is_ascii_digit()) { home } else { to };
    let next = machines.on(home, "dvs logs mover | wc -l")?.trim().parse::<usize>()? + 1;
    let reports =
        format!("dvs logs mover 2>&1 | tail -n +{next} | tee /dev/stderr | grep -cxF {kernel}");
    machines.guests[home].until(&format!("[ $({reports}) -ge 2 ]"), COMMAND)?;
    Ok(kernel)
}
