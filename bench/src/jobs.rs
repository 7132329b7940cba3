//! Placement by load: as many jobs at a time as there are nodes, of unequal lengths, started in the usual ways. Each
//! job that goes to a busy node leaves another idle. Beside it the kernel's own scheduler, with all quotas in one.

use crate::Bench;
use crate::figures::{Compare, Report, Series};
use crate::quota::{Hierarchy, on_nodes};

const NODES: u16 = 3;
const JOBS: u32 = 36;
/// Uses so many milliseconds of CPU time.
const JOB: &str = "my $end = shift; while ((times)[0] * 1000 < $end) { for (1..9999) {} }";
/// `lengths` has a line for each job.
const WAYS: [(&str, &str); 4] = [
    ("by xargs", "xargs -a lengths -P3 -n1 perl job"),
    ("each in a shell", "xargs -a lengths -P3 -n1 sh -c 'perl job $0; true'"),
    (
        "by loops in subshells",
        "for i in 1 2 3; do for t in $(sed -n $i~3p lengths); do perl job $t; done & done; wait",
    ),
    ("each in a pipeline", "xargs -a lengths -P3 -n1 sh -c 'perl job $0 | cat'"),
];

pub(crate) fn measure(bench: &Bench, rounds: u32, report: &mut Report) -> anyhow::Result<()> {
    let hierarchy = Hierarchy::find()?;
    let folder = bench.dvs.own_folder("jobs")?;
    let lengths: Vec<String> =
        (0..JOBS).map(|job| format!("{}\n", 100 + job * 113 % 300)).collect();
    std::fs::write(folder.join("lengths"), lengths.concat())?;
    std::fs::write(folder.join("job"), JOB)?;
    for (way, script) in WAYS {
        let words = ["sh", "-c", script];
        let (mut native, mut ours) = (Series::default(), Series::default());
        for _ in 0..rounds {
            native.0.push(hierarchy.group(0, NODES)?.time(bench, &folder, &words)?);
            ours.0.push(on_nodes(bench, &hierarchy.nodes(NODES)?, &folder, &words)?);
        }
        let lines = vec![
            ("native, three quotas in one".into(), native, None),
            ("dvs, 3 nodes".into(), ours, None),
        ];
        report.group(&format!("{JOBS} jobs, three at a time, {way}"), "s", Compare::Ratio, lines);
    }
    Ok(())
}
