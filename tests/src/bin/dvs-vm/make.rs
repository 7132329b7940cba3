//! Compiles `tests/vm/project` in one container over all machines.

use crate::Machines;
use anyhow::{Context, ensure};
use serde_json::Value;

/// Object files of the project.
const OBJECTS: u64 = 12;

pub(crate) fn spread_build(machines: &mut Machines) -> anyhow::Result<String> {
    let nodes = machines.guests.len();
    let build = format!("dvs run --nodes {nodes} --place spread --stats=json -- make -s -j4");
    let text = machines.home(&format!("cp -r /dvs/project . && cd project && {build}"))?;
    let statistics: Value = serde_json::from_str(text.lines().last().unwrap_or_default())
        .with_context(|| format!("no statistics in: {text}"))?;
    // make starts nothing but compilers and one `seq`, and `spread` places them off the home.
    let placed = |index: usize| statistics["nodes"][index]["placed"].as_u64().unwrap_or(0);
    let placed: Vec<u64> = (1..nodes).map(placed).collect();
    ensure!(
        placed.iter().all(|count| *count > 1) && placed.iter().sum::<u64>() > OBJECTS,
        "the compilers did not run on all other nodes: {text}"
    );
    let sum = machines.home("project/sum")?;
    let expected: u64 = (1..=OBJECTS).map(|number| number * number).sum();
    ensure!(sum == format!("{expected}\n"), "the program printed {sum:?}, not {expected}");
    Ok(format!("the other nodes ran {placed:?} programs, and the result prints {expected}"))
}
