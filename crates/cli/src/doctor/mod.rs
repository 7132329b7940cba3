//! `dvs doctor`: what this machine can do, what is missing, and the exact way to get it.
//!
//! Prints no file contents, environment or names of users: a report can be shown to anybody.

mod cluster;
pub(crate) mod host;

use crate::arguments::DoctorArguments;
use crate::caller::engine;
use crate::cluster::nodes;
use crate::failure::{Failure, colours};
use crate::output;
use dvs_api::guest::Vos;
use dvs_api::protocol::NodeInfo;
use dvs_store::folders::Folders;
use dvs_sys::process;
use std::path::Path;

/// The report's last line, without and with something to fix.
const HOST_SUMMARY: [&str; 2] = ["Containers can run here", "Containers cannot run here"];
const CLUSTER_SUMMARY: [&str; 2] = ["The cluster is healthy", "The cluster needs attention"];

/// How a look turned out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// As it should be.
    Good,
    /// DVS works, something is slower or absent.
    Limited,
    /// DVS cannot work.
    Broken,
}

impl Verdict {
    fn word(self) -> &'static str {
        match self {
            Verdict::Good => "good",
            Verdict::Limited => "limited",
            Verdict::Broken => "broken",
        }
    }

    fn mark(self) -> &'static str {
        match self {
            Verdict::Good => "ok",
            Verdict::Limited => "--",
            Verdict::Broken => "!!",
        }
    }

    fn colour(self) -> &'static str {
        match self {
            Verdict::Good => "32",
            Verdict::Limited => "33",
            Verdict::Broken => "31;1",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Line {
    /// What was looked at.
    pub(crate) name: String,
    /// How it turned out.
    pub(crate) verdict: Verdict,
    /// What is so, and what to do about it.
    pub(crate) sentence: String,
}

/// `dvs doctor`. Exit code 1 if a container cannot run here.
///
/// # Errors
/// When the report cannot be written.
pub(crate) fn doctor(arguments: &DoctorArguments) -> Result<u8, Failure> {
    let is_broken = |lines: &[Line]| lines.iter().any(|line| line.verdict == Verdict::Broken);
    let own = look();
    let can_run = !is_broken(&own);
    let lines = if arguments.cluster { cluster::look(own)? } else { own };
    let broken = is_broken(&lines);
    if arguments.list.json {
        let findings: Vec<serde_json::Value> = lines
            .iter()
            .map(|line| {
                serde_json::json!({
                    "name": line.name, "verdict": line.verdict.word(), "sentence": line.sentence,
                })
            })
            .collect();
        let mut report = serde_json::json!({ "can_run": can_run, "findings": findings });
        if arguments.cluster {
            report["healthy"] = (!broken).into();
        }
        output::print_json(&report)?;
    } else {
        let summary = if arguments.cluster { CLUSTER_SUMMARY } else { HOST_SUMMARY };
        output::print(&text(&lines, summary, colours(&std::io::stdout())))?;
    }
    Ok(u8::from(broken))
}

fn text(lines: &[Line], [good, bad]: [&str; 2], colours: bool) -> String {
    let width = lines.iter().map(|line| line.name.chars().count()).max().unwrap_or(0);
    let mut text = String::new();
    for line in lines {
        let mark = if colours {
            format!("\x1b[{}m{}\x1b[0m", line.verdict.colour(), line.verdict.mark())
        } else {
            line.verdict.mark().to_owned()
        };
        text.push_str(&format!("{mark}  {:width$}  {}\n", line.name, line.sentence));
    }
    let count = |verdict| lines.iter().filter(|line| line.verdict == verdict).count();
    text.push_str(&match (count(Verdict::Broken), count(Verdict::Limited)) {
        (0, 0) => format!("{good}.\n"),
        (0, limited) => format!("{good}; {limited} with limitations (--).\n"),
        (broken, _) => format!("{bad}: {broken} to fix (!!).\n"),
    });
    text
}

fn look() -> Vec<Line> {
    let mut lines: Vec<Line> = nodes::features()
        .findings()
        .into_iter()
        .map(|finding| Line {
            name: finding.name.to_owned(),
            verdict: match (finding.present, finding.needed) {
                (true, _) => Verdict::Good,
                (false, false) => Verdict::Limited,
                (false, true) => Verdict::Broken,
            },
            sentence: finding.sentence.to_owned(),
        })
        .collect();
    let folders = Folders::of_process();
    lines.push(folder("run folder", &folders.run, folders.prepare().err()));
    let state = dvs_store::folders::private_folder(&folders.state);
    lines.push(folder("state folder", &folders.state, state.err()));
    folders.tidy();
    let descriptors = process::prlimit(0, libc::RLIMIT_NOFILE, None).map_or(0, |(_, hard)| hard);
    lines.push(open_files(descriptors));
    lines.push(pid_space(&read("/proc/sys/kernel/pid_max")));
    lines.push(user(process::effective_ids().0));
    let has_cgroups = nodes::features().cgroups != dvs_sys::features::CgroupFlavour::None;
    lines.extend(host::look(process::effective_ids().0, has_cgroups));
    lines.extend(Vos::ALL.iter().map(|vos| guest(*vos)));
    let reached = engine().all_nodes();
    lines.push(daemons(&reached));
    let identity = dvs_cluster::membership::store::Store::below(&folders.state).identity();
    let now = (dvs_sys::clock::real() / 1_000_000_000).unsigned_abs();
    lines.extend(identity.ok().flatten().map(|it| certificate(it.ends.saturating_sub(now))));
    lines.extend(members(&nodes::with_other_hosts(&reached.nodes)));
    lines
}

fn folder(name: &str, path: &Path, failure: Option<Failure>) -> Line {
    match failure {
        None => Line {
            name: name.to_owned(),
            verdict: Verdict::Good,
            sentence: format!("{} is private and can be written.", path.display()),
        },
        Some(failure) => Line {
            name: name.to_owned(),
            verdict: Verdict::Broken,
            sentence: format!("{failure}."),
        },
    }
}

/// What a guest system lacks beyond what every container needs.
fn guest(vos: Vos) -> Line {
    let (verdict, sentence) = match dvs_runtime::guest::missing(vos) {
        None => (Verdict::Good, format!("--vos {} has all that it needs.", vos.name())),
        Some(missing) => (Verdict::Limited, missing),
    };
    Line { name: format!("{} guest", vos.name()), verdict, sentence }
}

/// A node holds a descriptor or more for every open file of its programs.
fn open_files(hard: u64) -> Line {
    const WANTED: u64 = 4096;
    let good = hard >= WANTED;
    Line {
        name: "open files".to_owned(),
        verdict: if good { Verdict::Good } else { Verdict::Limited },
        sentence: if good {
            format!("A node may have {hard} files open.")
        } else {
            format!(
                "A node may have only {hard} files open, which large builds exceed: ulimit -Hn {WANTED} (limits.conf: nofile)."
            )
        },
    }
}

/// Ghosts take a pid on the home node for every program that runs elsewhere.
fn pid_space(pid_max: &str) -> Line {
    let pids: u64 = pid_max.trim().parse().unwrap_or(0);
    let good = pids >= 32768;
    Line {
        name: "pids".to_owned(),
        verdict: if good { Verdict::Good } else { Verdict::Limited },
        sentence: if good {
            format!("The machine has {pids} pids for all its processes and containers.")
        } else {
            format!(
                "The machine has only {pids} pids for all its processes and containers: sysctl kernel.pid_max=4194304."
            )
        },
    }
}

/// What ids a container can have.
fn user(uid: u32) -> Line {
    let (verdict, sentence) = if uid == 0 {
        (Verdict::Good, "Run as root: a container has 65536 users of its own.".to_owned())
    } else if let Err(why) = dvs_sys::subordinate::maps() {
        (
            Verdict::Limited,
            format!(
                "A container has one user (yours, shown as root), so programs that change owners or users fail: {why}."
            ),
        )
    } else {
        (Verdict::Good, "Subordinate ids give 65536 users to containers with an OCI image, -u or --subordinate-ids.".to_owned())
    };
    Line { name: "users".to_owned(), verdict, sentence }
}

/// A running daemon renews its certificate 30 days before the end.
fn certificate(seconds_left: u64) -> Line {
    let (verdict, sentence) = match seconds_left.div_ceil(86_400) {
        0 => (
            Verdict::Broken,
            "The certificate has expired. Correct this host's clock, or join the cluster again."
                .into(),
        ),
        days @ ..29 => (
            Verdict::Limited,
            format!(
                "The certificate expires in {days} days, and was not renewed: dvs node rotate."
            ),
        ),
        days => (Verdict::Good, format!("The certificate is valid for {days} days.")),
    };
    Line { name: "certificate".to_owned(), verdict, sentence }
}

/// What only shows between hosts: clock skew, other versions, nodes that are not reached.
fn members(nodes: &[NodeInfo]) -> Vec<Line> {
    let line = |node: &NodeInfo| {
        let (verdict, sentence) = match &node.warning {
            _ if node.down => (
                Verdict::Limited,
                "The node is not reached: run dvs node start on its host, or dvs node add HOST."
                    .to_owned(),
            ),
            Some(warning) => (Verdict::Limited, format!("The node reports: {warning}.")),
            None => (Verdict::Good, "The node answers and reports no problem.".to_owned()),
        };
        Line { name: format!("node {}", node.id), verdict, sentence }
    };
    nodes.iter().filter(|node| node.address.is_some()).map(line).collect()
}

fn daemons(reached: &dvs_engine::daemons::Reached) -> Line {
    let count = reached.nodes.len();
    let (verdict, sentence) = match (count, reached.failures.first()) {
        (_, Some(failure)) => (Verdict::Broken, format!("{failure}.")),
        (0, None) => (
            Verdict::Good,
            "No persistent node is running; `dvs run` starts temporary nodes for each command."
                .to_owned(),
        ),
        (count, None) => (Verdict::Good, format!("Nodes that are running and answer: {count}.")),
    };
    Line { name: "daemons".to_owned(), verdict, sentence }
}

fn read(path: &str) -> String {
    dvs_sys::text::read(path).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_problem_comes_with_a_fix() {
        assert!(open_files(256).sentence.contains("ulimit"));
        assert!(certificate(86_400).sentence.contains("dvs node rotate"));
        assert_eq!(
            [0, 40 * 86_400].map(|it| certificate(it).verdict),
            [Verdict::Broken, Verdict::Good]
        );
        assert!(pid_space("4096\n").sentence.contains("sysctl kernel.pid_max"));
        assert_eq!(pid_space("4194304\n").verdict, Verdict::Good);
        assert_eq!(user(1000).verdict, Verdict::Limited);
        assert_eq!(user(0).verdict, Verdict::Good);
        let failed = folder("run folder", Path::new("/x"), Some(Failure::new("/x is open; chmod")));
        assert_eq!(
            (failed.verdict, failed.sentence.as_str()),
            (Verdict::Broken, "/x is open; chmod.")
        );
    }

    #[test]
    fn the_report_ends_with_the_sum() {
        let line = |verdict| Line { name: "a".into(), verdict, sentence: "b.".into() };
        assert!(
            text(&[line(Verdict::Good)], HOST_SUMMARY, false)
                .ends_with("Containers can run here.\n")
        );
        let limited = text(&[line(Verdict::Good), line(Verdict::Limited)], HOST_SUMMARY, false);
        assert!(limited.ends_with("1 with limitations (--).\n"), "{limited}");
        let broken = text(&[line(Verdict::Broken)], HOST_SUMMARY, true);
        assert!(broken.contains("\x1b[31;1m!!") && broken.contains("cannot run"), "{broken}");
    }
}
