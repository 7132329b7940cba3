//! `dvs top`: nodes, links, containers and processes, the busiest first, redrawn every second; plain tables
//! where standard output is no terminal. A screen of tables needs no library for terminals: it is drawn whole.

use crate::arguments::ListArguments;
use crate::caller::engine;
use crate::cluster::nodes;
use crate::containers::{self, AGAIN, lists};
use crate::failure::{Failure, one_line};
use crate::monitor::stats;
use crate::monitor::summary;
use crate::output::{self, Table};
use crate::streams::attach::Signals;
use crate::streams::terminal::{self, Raw};
use dvs_api::manage::{ContainerDetails, Event};
use dvs_api::protocol::{LinkInfo, NodeInfo, ProcessInfo, WindowSize};
use dvs_engine::monitor::usage::{self, Meter, Row};
use dvs_sys::clock;
use dvs_sys::descriptor::{self, Poll};
use std::io::{IsTerminal, Read};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

/// Between two looks, milliseconds.
const PAUSE: u32 = 1000;
/// Between the two looks of a single table.
const SHORT: Duration = Duration::from_millis(500);
/// Most processes shown.
const BUSIEST: usize = 20;
/// Most migrations shown, and the nanoseconds for which each one is.
const MIGRATIONS: usize = 5;
const MIGRATION_AGE: i64 = 60_000_000_000;
/// Lines of a screen that are no rows: its title, and the heads of the tables with the gaps.
const FRAME: usize = 10;
/// Into the other screen, cursor hidden; and back.
const ENTER: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE: &str = "\x1b[?25h\x1b[?1049l";

/// What is shown.
struct View {
    nodes: Vec<NodeInfo>,
    containers: Vec<ContainerDetails>,
    rows: Vec<Row>,
    processes: Vec<ProcessInfo>,
    /// The latest first.
    migrations: Vec<Event>,
}

/// `dvs top`.
///
/// # Errors
/// When no node runs, or the terminal cannot be used.
pub(crate) fn top(list: &ListArguments) -> Result<u8, Failure> {
    let mut meter = Meter::default();
    let screen = std::io::stdout().is_terminal() && std::io::stdin().is_terminal();
    if list.json || !screen {
        look(&mut meter)?;
        std::thread::sleep(SHORT);
        let view = look(&mut meter)?;
        if list.json {
            output::print_json(&json(&view))?;
        } else {
            output::print(&text(&view, usize::MAX))?;
        }
        return Ok(0);
    }
    let view = look(&mut meter)?;
    // Held back, so that the terminal is put back.
    let signals = Signals::take()?;
    let raw = Raw::enter()?;
    output::print(ENTER)?;
    let result = redraw(view, &mut meter, &signals);
    let left = output::print(LEAVE);
    drop(raw);
    result.and_then(|code| left.map(|()| code))
}

/// Draws until a key or signal that ends it; the exit code.
fn redraw(mut view: View, meter: &mut Meter, signals: &Signals) -> Result<u8, Failure> {
    let mut reached = Instant::now();
    loop {
        // A terminal that nobody has given a size says 0.
        let known = terminal::size().filter(|size| size.rows > 0 && size.columns > 0);
        let size = known.unwrap_or(WindowSize { rows: 24, columns: 80 });
        // Links, containers and processes share what the nodes leave.
        let share = usize::from(size.rows).saturating_sub(FRAME + view.nodes.len()) / 3;
        if !output::print_listened(&drawn(&text(&view, share.max(1)), size))? {
            return Ok(0);
        }
        let input = std::io::stdin();
        let mut waits = [Poll::readable(input.as_fd()), Poll::readable(signals.as_fd())];
        descriptor::poll(&mut waits, Some(PAUSE))
            .map_err(|error| Failure::new(format!("waiting for a key: {error}")))?;
        let harmless = [libc::SIGWINCH, libc::SIGTSTP, libc::SIGCONT];
        if let Some(taken) = signals.taken()?.iter().find(|it| !harmless.contains(&it.signal)) {
            return Ok(u8::try_from(128 + taken.signal).unwrap_or(u8::MAX));
        }
        if waits[0].ready != 0 {
            let mut keys = [0; 16];
            let got = input.lock().read(&mut keys).unwrap_or(0);
            // q, ^C (raw: it comes as a key), ^D; the end of the input.
            let ends = |key: &u8| matches!(key, b'q' | b'Q' | 3 | 4);
            if got == 0 || keys.iter().take(got).any(ends) {
                return Ok(0);
            }
        }
        match look(meter) {
            Ok(next) => (view, reached) = (next, Instant::now()),
            Err(failure) if reached.elapsed() > AGAIN => return Err(failure),
            // A daemon is being replaced.
            Err(_) => {}
        }
    }
}

fn look(meter: &mut Meter) -> Result<View, Failure> {
    let reached = engine().all_nodes();
    if reached.nodes.is_empty() {
        let failure = reached.failures.into_iter().next();
        return Err(failure
            .unwrap_or_else(|| Failure::new("no node is running; start one: dvs node start")));
    }
    let nodes = nodes::with_other_hosts(&reached.nodes);
    let (mut found, mut usage, mut processes) = (Vec::new(), Vec::new(), Vec::new());
    for (client, _) in &reached.nodes {
        // One that ends at this moment is gone at the next look.
        found.extend(containers::of_node(client, false).unwrap_or_default());
        usage.extend(usage::usage(client).unwrap_or_default());
        processes.extend(dvs_engine::containers::processes(client, None).unwrap_or_default());
    }
    processes.sort_by_key(|process| std::cmp::Reverse(process.cpu_microseconds));
    let mut rows = meter.rows(usage, clock::monotonic());
    rows.sort_by(|left, right| right.cpu_percent.total_cmp(&left.cpu_percent));
    let mut migrations = dvs_engine::monitor::events::past(engine(), clock::real() - MIGRATION_AGE);
    migrations.retain(|event| event.action == "migrate");
    migrations.sort_by_key(|event| std::cmp::Reverse(event.time));
    migrations.truncate(MIGRATIONS);
    Ok(View { nodes, containers: found, rows, processes, migrations })
}

/// The processes of the busiest parts of containers; within each, those that have used most come first.
fn busiest(view: &View) -> impl Iterator<Item = &ProcessInfo> {
    let of_part = |Row { usage, .. }: &Row| {
        let part = (usage.container.clone(), usage.node.clone());
        view.processes.iter().filter(move |it| it.container == part.0 && it.node == part.1)
    };
    view.rows.iter().flat_map(of_part).take(BUSIEST)
}

/// From which node to which; first those that are cut, then those that have carried most.
fn links(view: &View) -> Vec<(&str, &str, &LinkInfo)> {
    let mut all = Vec::new();
    for from in &view.nodes {
        for link in &from.links {
            // A node also tells of links to those that have left.
            let to = view.nodes.iter().find(|to| to.id == link.node);
            all.extend(to.map(|to| (from.name.as_str(), to.name.as_str(), link)));
        }
    }
    all.sort_by_key(|(.., link)| (link.open, std::cmp::Reverse(link.sent_bytes)));
    all
}

fn of_node<'a>(view: &'a View, node: &str) -> impl Iterator<Item = &'a Row> {
    let node = node.to_owned();
    view.rows.iter().filter(move |row| row.usage.node == node)
}

/// The tables, with at `most` so many links and containers.
fn text(view: &View, most: usize) -> String {
    let mut nodes = Table::new(&[
        "NODE",
        "CPUS",
        "CPU %",
        "MEMORY",
        "USED",
        "PROCESSES",
        "PARTS",
        "LINKS",
        "PLACED/S",
    ]);
    for node in &view.nodes {
        let sum = |of: fn(&Row) -> u64| of_node(view, &node.name).map(of).sum::<u64>();
        let rate =
            |of: fn(&Row) -> f64| of_node(view, &node.name).fold(0.0, |sum, row| sum + of(row));
        nodes.row(vec![
            node.name.clone(),
            output::cpus(node.millicpus),
            format!("{:.1}", rate(|row| row.cpu_percent)),
            output::bytes(node.memory),
            output::bytes(sum(|row| row.usage.memory)),
            sum(|row| u64::from(row.usage.processes)).to_string(),
            node.containers.to_string(),
            node.linked.len().to_string(),
            format!("{:.0}", rate(|row| row.placements)),
        ]);
    }
    let mut parts =
        Table::new(&["CONTAINER", "NODE", "CPU %", "MEMORY", "PROCESSES", "STATE", "COMMAND"]);
    for row in view.rows.iter().take(most) {
        let mut all = view.containers.iter();
        let container = all.find(|found| found.info.name == row.usage.container);
        parts.row(vec![
            row.usage.container.clone(),
            row.usage.node.clone(),
            format!("{:.1}", row.cpu_percent),
            output::bytes(row.usage.memory),
            row.usage.processes.to_string(),
            container.map_or("ending", |found| found.state.word()).to_owned(),
            container.map(|found| found.info.command.clone()).unwrap_or_default(),
        ]);
    }
    let mut between = Table::new(&["LINK FROM", "TO", "STATE", "SENT", "WAITING"]);
    let links = links(view);
    for (from, to, link) in links.iter().take(most) {
        between.row(vec![
            (*from).to_owned(),
            (*to).to_owned(),
            if link.open { "open" } else { "cut" }.to_owned(),
            output::bytes(link.sent_bytes),
            output::bytes(link.waiting_bytes),
        ]);
    }
    let mut processes = Table::new(&["PID", "CONTAINER", "NODE", "COMMAND"]);
    for process in busiest(view) {
        processes.row(vec![
            process.pid.to_string(),
            process.container.clone(),
            process.node.clone(),
            process.command.clone(),
        ]);
    }
    let between = if links.is_empty() { String::new() } else { between.text() + "\n" };
    let mut moves = Table::new(&["MIGRATED PID", "CONTAINER", "FROM", "TO", "REASON"]);
    for event in view.migrations.iter().take(most) {
        let [pid, from, to, reason] = summary::migration(event);
        moves.row([pid, &event.container, from, to, reason].map(str::to_owned).into());
    }
    let moves = if view.migrations.is_empty() { String::new() } else { moves.text() + "\n" };
    format!("{}\n{between}{}\n{moves}{}", nodes.text(), parts.text(), processes.text())
}

/// The text as a screen of this size: cut, not wrapped.
fn drawn(text: &str, size: WindowSize) -> String {
    let (rows, columns) = (usize::from(size.rows), usize::from(size.columns));
    let cut = |line: &str| line.chars().take(columns).collect::<String>();
    let mut screen = String::from("\x1b[H");
    screen.push_str(&cut("dvs top: q quits"));
    screen.push_str("\x1b[K\r\n\x1b[K");
    for line in text.lines().take(rows.saturating_sub(3)) {
        screen.push_str("\r\n");
        screen.push_str(&cut(&one_line(line)));
        // The rest of an older line.
        screen.push_str("\x1b[K");
    }
    screen.push_str("\x1b[J");
    screen
}

fn json(view: &View) -> serde_json::Value {
    let nodes: Vec<serde_json::Value> = view
        .nodes
        .iter()
        .map(|node| {
            serde_json::json!({
                "node": node.name,
                "cpus": f64::from(node.millicpus) / 1000.0,
                "memory_bytes": node.memory,
                "links": node.linked.len(),
            })
        })
        .collect();
    let parts: Vec<serde_json::Value> = view.rows.iter().map(stats::json).collect();
    let processes = busiest(view).map(|process| lists::process_json(process, false));
    let links = links(view).into_iter().map(|(from, to, link)| {
        serde_json::json!({
            "from": from,
            "to": to,
            "open": link.open,
            "sent_bytes": link.sent_bytes,
            "waiting_bytes": link.waiting_bytes,
        })
    });
    let (processes, links): (Vec<_>, Vec<_>) = (processes.collect(), links.collect());
    let migrations: Vec<_> = view.migrations.iter().map(summary::migration_json).collect();
    serde_json::json!({
        "nodes": nodes,
        "links": links,
        "containers": parts,
        "processes": processes,
        "migrations": migrations,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use dvs_api::manage::Usage;

    fn view() -> View {
        let row = |node: &str, cpu_percent| Row {
            usage: Usage {
                container: "web".into(),
                node: node.into(),
                processes: 3,
                memory: 1 << 20,
                ..Usage::default()
            },
            cpu_percent,
            placements: 4.0,
        };
        let node = |name: &str, id| NodeInfo {
            name: name.into(),
            id,
            millicpus: 2000,
            memory: 1 << 30,
            linked: vec![9],
            ..NodeInfo::default()
        };
        View {
            migrations: Vec::new(),
            nodes: vec![node("n1", 1), node("n2", 2)],
            containers: Vec::new(),
            rows: vec![row("n2", 150.0), row("n1", 25.0), row("n1", 0.5)],
            processes: Vec::new(),
        }
    }

    #[test]
    fn nodes_sum_their_containers() {
        let text = text(&view(), 9);
        let line = |number: usize| {
            text.lines().nth(number).unwrap().split_whitespace().collect::<Vec<_>>()
        };
        assert_eq!(line(1)[..6], ["n1", "2", "25.5", "1.0G", "2.0M", "6"]);
        assert_eq!(line(1)[8], "8");
        assert_eq!(line(5)[..3], ["web", "n2", "150.0"]);
        assert_eq!(json(&view())["containers"].as_array().unwrap().len(), 3);
    }

    #[test]
    fn the_screen_is_never_too_large() {
        let screen = drawn(&text(&view(), 9), WindowSize { rows: 5, columns: 10 });
        assert_eq!(screen.matches("\r\n").count(), 3);
        let longest = screen.split("\r\n").map(|line| {
            line.replace("\x1b[K", "").replace("\x1b[H", "").replace("\x1b[J", "").len()
        });
        assert!(longest.max() <= Some(10), "{screen:?}");
    }

    #[test]
    fn links_and_the_processes_of_the_busiest_are_shown() {
        let process = |pid, node: &str| ProcessInfo {
            container: "web".into(),
            pid,
            parent: 1,
            node: node.into(),
            user: 0,
            state: 'R',
            cpu_microseconds: 0,
            command: "cc".into(),
            why: String::new(),
        };
        let mut view = view();
        view.processes = (10..40).map(|pid| process(pid, "n1")).chain([process(7, "n2")]).collect();
        let link = |node, open| LinkInfo { node, open, sent_bytes: 2048, ..LinkInfo::default() };
        view.nodes[0].links = vec![link(2, true), link(9, false)];
        view.nodes[1].links = vec![link(1, false)];
        let text = text(&view, 1).split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(text.contains("COMMAND 7 web n2 cc 10 web n1"), "{text}");
        assert!(text.contains("WAITING n2 n1 cut 2.0K 0B CONTAINER"), "{text}");
        let count = |of: &str| json(&view)[of].as_array().unwrap().len();
        assert_eq!((count("processes"), count("links")), (BUSIEST, 2));
    }
}
