//! `dvs doctor --cluster`: checks every host, link, version, certificate and copy of the cluster.

use super::{Line, Verdict};
use crate::caller::engine;
use crate::cluster::{forward, nodes};
use crate::coordination::cluster::{named, state};
use crate::copies::status::set_aside_warnings;
use crate::failure::Failure;
use dvs_api::client::Client;
use dvs_api::coordination::{ConsensusRequest, Role, Status};
use dvs_api::replication::Placement;
use dvs_engine::copies::status::Overview;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::io::{Seek, Write};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// How long all hosts together may take for their own checks.
const HOST_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Deserialize)]
struct Report {
    findings: Vec<Finding>,
}

#[derive(Deserialize)]
struct Finding {
    name: String,
    verdict: String,
    sentence: String,
}

fn line(name: impl Into<String>, verdict: Verdict, sentence: impl Into<String>) -> Line {
    Line { name: name.into(), verdict, sentence: sentence.into() }
}

/// The problems, or else one good line.
fn or_good(name: &str, problems: Vec<Line>, good: String) -> Vec<Line> {
    if problems.is_empty() { vec![line(name, Verdict::Good, good)] } else { problems }
}

/// `own` are this host's findings.
pub(super) fn look(own: Vec<Line>) -> Result<Vec<Line>, Failure> {
    let client = engine().member()?;
    let status = client.consensus(ConsensusRequest::Status, None)?;
    Ok([
        hosts(own),
        consensus(&status),
        links(&client, &status),
        versions(&client, &status),
        copies(&status),
    ]
    .concat())
}

/// Runs `dvs doctor` on another member.
fn ask(node: &str) -> Result<Vec<Line>, Failure> {
    let failed = |error: std::io::Error| Failure::new(dvs_api::error::reason(&error));
    let mut output = tempfile::tempfile().map_err(failed)?;
    let words = ["doctor", "--json"].map(Into::into);
    forward::run_piped(node, &words, None, Some(output.try_clone().map_err(failed)?.into()))?;
    output.flush().and_then(|()| output.rewind()).map_err(failed)?;
    let report: Report = serde_json::from_reader(std::io::BufReader::new(output))
        .map_err(|_| Failure::new("its dvs doctor gave no report"))?;
    let verdict = |word: &str| {
        let known = [Verdict::Good, Verdict::Limited].into_iter().find(|it| it.word() == word);
        known.unwrap_or(Verdict::Broken)
    };
    Ok(report
        .findings
        .into_iter()
        .map(|it| line(it.name, verdict(&it.verdict), it.sentence))
        .collect())
}

/// Each host's own findings. One that several hosts have is shown once.
fn hosts(own: Vec<Line>) -> Vec<Line> {
    let (sender, answers) = mpsc::channel();
    let mut reports = BTreeMap::from([(engine().member_name().unwrap_or_default(), Ok(own))]);
    for node in engine().other_members().iter().map(dvs_engine::daemons::Daemon::name) {
        reports.insert(node.clone(), Err(Failure::new("its checks have timed out")));
        let sender = sender.clone();
        std::thread::spawn(move || sender.send((node.clone(), ask(&node))));
    }
    drop(sender);
    let deadline = Instant::now() + HOST_TIMEOUT;
    while let Ok((node, report)) = answers.recv_timeout(deadline - Instant::now()) {
        reports.insert(node, report);
    }
    let (count, mut problems) = (reports.len(), Vec::<(Line, Vec<String>)>::new());
    for (node, report) in reports {
        let lines = report.unwrap_or_else(|failure| {
            let fix = "On that host, see dvs node logs, and run: dvs node start";
            vec![line("host", Verdict::Broken, format!("It does not answer: {failure}. {fix}."))]
        });
        // Each host's lines about the other nodes would repeat these.
        for found in lines
            .into_iter()
            .filter(|it| it.verdict != Verdict::Good && !it.name.starts_with("node "))
        {
            match problems.iter_mut().find(|it| it.0 == found) {
                Some((_, nodes)) => nodes.push(node.clone()),
                None => problems.push((found, vec![node.clone()])),
            }
        }
    }
    let has = |name| problems.iter().any(|it| it.0.name == name);
    let valid = (!has("certificate") && !has("host"))
        .then(|| line("certificates", Verdict::Good, "Every host's certificate is valid."));
    let answering =
        (!has("host")).then(|| line("hosts", Verdict::Good, format!("All {count} hosts answer.")));
    let shown = |(found, nodes): (Line, Vec<String>)| {
        let nodes =
            if nodes.len() == count && count > 1 { "all hosts".into() } else { nodes.join(", ") };
        Line { sentence: format!("On {nodes}: {}", found.sentence), ..found }
    };
    answering.into_iter().chain(valid).chain(problems.into_iter().map(shown)).collect()
}

fn consensus(status: &Status) -> Vec<Line> {
    let verdict = if status.log.is_some() { Verdict::Limited } else { Verdict::Broken };
    let warnings = status.warnings.iter().map(|it| line("consensus", verdict, format!("{it}.")));
    let lost = status.hosts.iter().filter(|it| state(it) == "lost").map(|host| {
        let name = &host.name;
        let fix = format!("Bring it back, or if it is permanently lost: dvs node rm {name}");
        line("consensus", Verdict::Broken, format!("Node {name} is declared lost. {fix}."))
    });
    let voters = status.hosts.iter().filter(|it| it.role.votes()).count();
    let few = (status.log.is_some() && voters < 3).then(|| {
        let sentence =
            "With fewer than three voters, no home fails over. Add hosts: dvs node add HOST.";
        line("consensus", Verdict::Limited, sentence)
    });
    let leader = status.hosts.iter().find(|it| it.role == Role::Leader).map_or("", |it| &it.name);
    let good = format!("Node {leader} leads {voters} voters.");
    or_good("consensus", warnings.chain(lost).chain(few).collect(), good)
}

fn links(client: &Client, status: &Status) -> Vec<Line> {
    let Ok(broken) = client.broken_links() else {
        let sentence =
            "This host's daemon does not report them. Upgrade it: dvs node restart --all.";
        return vec![line("links", Verdict::Limited, sentence)];
    };
    let problem = |[one, other]: [String; 2]| {
        let fix =
            "If both hosts are up, allow TCP both ways between their addresses in dvs node ls";
        line(
            "links",
            Verdict::Broken,
            format!("Nodes {one} and {other} cannot reach each other. {fix}."),
        )
    };
    let problems = named(status, &broken).into_iter().map(problem).collect();
    or_good("links", problems, "No link between live hosts is broken.".into())
}

fn versions(client: &Client, status: &Status) -> Vec<Line> {
    let levels = client.levels().unwrap_or_default();
    let highest = levels.hosts.values().max();
    let older = status
        .hosts
        .iter()
        .filter(|it| state(it) == "live" && levels.hosts.get(&it.node) < highest);
    let older = older.map(|host| {
        let fix = "Install the new dvs there, then: dvs node restart --all";
        line("versions", Verdict::Limited, format!("Node {} runs an older dvs. {fix}.", host.name))
    });
    // These concern clocks, revoked certificates and releases that cannot share containers.
    let warnings =
        nodes::with_other_hosts(&engine().all_nodes().nodes).into_iter().filter_map(|node| {
            Some(line(
                "nodes",
                Verdict::Broken,
                format!("Node {} reports: {}.", node.name, node.warning?),
            ))
        });
    let good = highest.map_or("No leader reports them.".into(), |it| {
        format!("All live hosts are at level {it}.")
    });
    let mut lines = or_good("versions", older.collect(), good);
    lines.extend(warnings);
    lines
}

fn copies(status: &Status) -> Vec<Line> {
    if status.log.is_none() {
        return vec![line("copies", Verdict::Limited, "Their state is unknown without a leader.")];
    }
    let overview = Overview::collect(engine(), |catalog| catalog.existing().collect());
    let problem = |placement: &Placement| {
        let copies = overview.copies(placement);
        let behind = copies.iter().filter(|it| it.state != "in sync").map(|it| {
            let error = it.stream.error.as_ref().map_or(String::new(), |why| format!(" ({why})"));
            format!(" The copy on {} is {}{error}.", it.node, it.state)
        });
        let behind = String::from_iter(behind);
        let checkpoints = overview.checkpoints.get(&placement.id).and_then(|it| it.error.as_ref());
        let (verdict, fix) = match overview.state(placement) {
            "healthy" => (Verdict::Limited, format!("Its checkpoints fail: {}", checkpoints?)),
            "degraded" if copies.iter().any(|it| it.state == "resyncing") => {
                (Verdict::Limited, "Wait for it; dvs copies ls shows the progress".into())
            }
            "degraded" => (
                Verdict::Broken,
                "Bring the missing host back, or add one: dvs node add HOST".into(),
            ),
            _ => (
                Verdict::Broken,
                "Bring back a host with a current copy; see: dvs copies ls".into(),
            ),
        };
        let (in_sync, wanted) = (overview.catalog.available(placement), placement.copies);
        let sentence =
            format!("The {placement} has {in_sync} of {wanted} copies in sync.{behind} {fix}.");
        Some(line("copies", verdict, sentence))
    };
    let count = overview.catalog.existing().count();
    let good = format!("All copies are in sync ({count} replicated containers and volumes).");
    let mut lines =
        or_good("copies", overview.catalog.existing().filter_map(problem).collect(), good);
    let set_aside = |it| line("copies", Verdict::Limited, format!("Data may be missing: {it}."));
    lines.extend(set_aside_warnings(&overview.catalog).into_iter().map(set_aside));
    lines
}
