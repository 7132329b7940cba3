//! Pulling, starting and building OCI images, beside podman and buildah. `images.sh` does the work.

use crate::Bench;
use crate::figures::{Compare, Report, series_of};
use crate::quota::Hierarchy;
use anyhow::ensure;
use dvs_tests::case::find_program;

const SCRIPT: &str = concat!(
    crate::hosts_script!(),
    include_str!("../../tests/images/fixtures.sh"),
    include_str!("images.sh")
);
pub(crate) const PARTS: [&str; 4] = ["pull", "large", "start", "build"];
const TOOLS: [&str; 10] = [
    "podman",
    "buildah",
    "crun",
    "skopeo",
    "umoci",
    "docker-registry",
    "busybox",
    "time",
    "gcc",
    "make",
];
/// Each figure's key in the script's output, its title, its unit and our goal.
const FIGURES: [(&str, &str, &str, &str); 5] = [
    ("compiler", "pull and unpack a compiler's image", "ms", "1 x"),
    ("large", "pull and unpack a layer of 2 GB", "ms", "1 x"),
    ("large memory", "peak memory for that", "MB", "100 MB"),
    ("start", "run true from a stored image", "ms", "0.2 x"),
    ("build", "build with RUN make on hosts of half a core", "ms", "0.5 x"),
];

pub(crate) fn measure(
    bench: &Bench,
    parts: &[String],
    rounds: u32,
    report: &mut Report,
) -> anyhow::Result<()> {
    if dvs_sys::process::effective_ids().0 != 0 || TOOLS.iter().any(|it| find_program(it).is_none())
    {
        report.note(format!("images is skipped: it needs root and {}.", TOOLS.join(", ")));
        return Ok(());
    }
    let folder = tempfile::tempdir_in(bench.dvs.folder())?;
    let source = folder.path().join("source");
    std::fs::create_dir(&source)?;
    crate::build::write_source(&source, 100)?;
    let groups = Hierarchy::find()?.nodes(3)?;
    let mut command = bench.dvs.native("unshare");
    command.args(["--net", "--pid", "--mount-proc", "--kill-child", "bash", "-c", SCRIPT]);
    command.arg(bench.dvs.binary()).arg(rounds.to_string());
    command.arg(if parts.is_empty() { PARTS.join(" ") } else { parts.join(" ") });
    command.args(groups.iter().map(|group| &group.0)).current_dir(&folder);
    let output = bench.pinned(command).output()?;
    ensure!(
        output.status.success(),
        "measuring failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    for (figure, title, unit, goal) in FIGURES {
        let goal = |way: &str| ["dvs", "dvs, three hosts"].contains(&way).then_some(goal);
        let ways = series_of(&String::from_utf8_lossy(&output.stdout), figure, goal)?;
        if !ways.is_empty() {
            report.group(title, unit, Compare::Ratio, ways);
        }
    }
    Ok(())
}
