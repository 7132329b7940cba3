//! `dvs stats`: what containers use on each node, looked at again and again.

use crate::arguments::containers::StatsArguments;
use crate::caller::engine;
use crate::containers;
use crate::failure::{Failure, print_warning};
use crate::output::{self, Table};
use dvs_api::manage::{ManageRequest, Usage};
use dvs_engine::monitor::usage::{Meter, Row, usage};
use dvs_sys::clock;
use std::io::IsTerminal;
use std::time::Duration;

/// First look and second one are so far apart where only one is wanted.
const SHORT: Duration = Duration::from_millis(500);

/// `dvs stats`.
///
/// # Errors
/// When a container that is named does not exist or run.
pub(crate) fn stats(arguments: &StatsArguments) -> Result<u8, Failure> {
    let StatsArguments { containers: names, cluster, .. } = arguments;
    for name in names.iter().filter(|name| !cluster || name.contains('/')) {
        engine().ask_home(name, |client| {
            containers::ask(client, ManageRequest::Usage(Some(name.clone())))
        })?;
    }
    let mut failed = Vec::new();
    // At the daemons that run at that moment. One that fails once is just being replaced.
    let mut look = || {
        let mut daemons = engine().daemons(*cluster);
        let local: Vec<String> =
            engine().local_daemons().iter().map(dvs_engine::daemons::Daemon::name).collect();
        daemons.extend(
            names
                .iter()
                .filter_map(|name| name.split_once('/'))
                .map(|(node, _)| engine().daemon(node)),
        );
        daemons.sort();
        daemons.dedup();
        let (rows, failures) = engine().collect(&daemons, usage);
        let again = failures.iter().filter(|failure| failed.contains(*failure));
        again.for_each(|failure| print_warning(&failure.message));
        failed = failures;
        let select = |(node, usage): (String, Usage)| {
            let container = format!("{node}/{}", usage.container);
            let has_bare_name = names.is_empty() || names.contains(&usage.container);
            if names.contains(&container) || *cluster && has_bare_name {
                return Some(Usage { container, ..usage });
            }
            (has_bare_name && local.contains(&node)).then_some(usage)
        };
        rows.into_iter().filter_map(select).collect::<Vec<Usage>>()
    };
    let mut meter = Meter::default();
    let once = arguments.no_stream;
    let pause = if once { SHORT } else { Duration::from_secs(u64::from(arguments.interval)) };
    meter.rows(look(), clock::monotonic());
    let screen = std::io::stdout().is_terminal() && !once && !arguments.list.json;
    loop {
        std::thread::sleep(pause);
        let rows = meter.rows(look(), clock::monotonic());
        let text = if arguments.list.json {
            rows.iter().map(|row| format!("{}\n", crate::output::with_home(json(row)))).collect()
        } else {
            table(&rows).text()
        };
        let text = if screen { format!("\x1b[H\x1b[2J{text}") } else { text };
        if !output::print_listened(&text)? || once {
            return Ok(0);
        }
    }
}

fn table(rows: &[Row]) -> Table {
    let mut table = Table::new(&[
        "CONTAINER",
        "NODE",
        "CPU %",
        "MEMORY",
        "LIMIT",
        "PROCESSES",
        "CPU TIME",
        "READ",
        "WRITTEN",
    ]);
    for row in rows {
        let usage = &row.usage;
        table.row(vec![
            usage.container.clone(),
            usage.node.clone(),
            format!("{:.1}", row.cpu_percent),
            output::bytes(usage.memory),
            usage.memory_limit.map_or_else(|| "-".to_owned(), output::bytes),
            usage.processes.to_string(),
            output::cpu_time(usage.cpu_microseconds),
            output::bytes(usage.read),
            output::bytes(usage.written),
        ]);
    }
    table
}

/// A line of JSON.
pub(crate) fn json(row: &Row) -> serde_json::Value {
    let usage = &row.usage;
    serde_json::json!({
        "container": usage.container,
        "node": usage.node,
        "cpu_percent": row.cpu_percent,
        "cpu_seconds": usage.cpu_microseconds as f64 / 1e6,
        "memory_bytes": usage.memory,
        "memory_limit_bytes": usage.memory_limit,
        "processes": usage.processes,
        "placed": usage.placed,
        "placements_per_second": row.placements,
        "read_bytes": usage.read,
        "written_bytes": usage.written,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage(container: &str, cpu_microseconds: u64) -> Usage {
        Usage {
            container: container.into(),
            node: "n1".into(),
            cpu_microseconds,
            memory: 3 << 20,
            ..Usage::default()
        }
    }

    #[test]
    fn cpu_is_what_was_used_between_two_looks() {
        let mut meter = Meter::default();
        let second = 1_000_000_000;
        assert_eq!(meter.rows(vec![usage("a", 5_000_000)], second)[0].cpu_percent, 0.0);
        let rows = meter.rows(vec![usage("b", 9), usage("a", 5_500_000)], 2 * second);
        assert_eq!((rows[0].usage.container.as_str(), rows[0].cpu_percent), ("a", 50.0));
        assert_eq!(rows[1].cpu_percent, 0.0, "new between the looks");
        let rows = meter.rows(vec![Usage { placed: 7, ..usage("a", 7_500_000) }], 3 * second);
        assert_eq!((rows[0].cpu_percent, rows[0].placements), (200.0, 7.0));
        let text = table(&rows).text();
        assert!(text.contains("200.0") && text.contains("3.0M"), "{text}");
        assert_eq!(json(&rows[0])["memory_bytes"], 3 << 20);
    }
}
