//! Builds `tests/vm/image`, which later parts use too.

use crate::Machines;
use anyhow::ensure;

/// Selects the image. A machine that lacks it fetches it from another node.
pub(crate) const FLAGS: &str = "--pull never --image smoke";

pub(crate) fn build_and_run(machines: &mut Machines) -> anyhow::Result<String> {
    machines.home("dvs build --nodes 1 -t smoke /dvs/image")?;
    for index in 0..machines.guests.len() {
        let text = machines.on(index, &format!("dvs run --nodes 1 {FLAGS}"))?;
        ensure!(text.lines().last() == Some("42"), "machine {} printed: {text}", index + 1);
    }
    Ok("every machine reads the file that a RUN step wrote".to_owned())
}
