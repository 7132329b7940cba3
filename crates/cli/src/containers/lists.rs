//! `dvs ps`.

use crate::arguments::containers::ContainersArguments;
use crate::arguments::{ListArguments, PsArguments};
use crate::caller::engine;
use crate::containers::details;
use crate::failure::{Failure, print_warning};
use crate::output::{self, Table};
use dvs_api::client::Client;
use dvs_api::protocol::ProcessInfo;
use dvs_engine::containers::processes;

/// `dvs ps`.
///
/// # Errors
/// When the container does not exist.
pub(crate) fn ps(arguments: &PsArguments) -> Result<u8, Failure> {
    if arguments.all || arguments.quiet || !arguments.filter.is_empty() {
        return details::list(&ContainersArguments {
            cluster: arguments.cluster,
            all: arguments.all,
            quiet: arguments.quiet,
            filter: arguments.filter.clone(),
            label_match: arguments.label_match,
            list: ListArguments { json: arguments.list.json },
        });
    }
    let of = &arguments.container;
    let ask = |client: &Client| processes(client, of.clone());
    let mut processes: Vec<ProcessInfo> = if let Some(name) = of {
        engine().ask_home(name, ask)?
    } else {
        let (mut rows, failures) = engine().collect(&engine().daemons(arguments.cluster), ask);
        failures.iter().for_each(|failure| print_warning(&failure.message));
        for (node, process) in rows.iter_mut().filter(|_| arguments.cluster) {
            process.container.insert_str(0, &format!("{node}/"));
        }
        rows.into_iter().map(|(_, process)| process).collect()
    };
    processes
        .sort_by(|left, right| (&left.container, left.pid).cmp(&(&right.container, right.pid)));
    if arguments.list.json {
        let rows: Vec<serde_json::Value> =
            processes.iter().map(|process| process_json(process, arguments.why)).collect();
        output::print_json(&rows.into())?;
    } else {
        process_table(&processes, arguments).print()?;
    }
    Ok(0)
}

fn process_table(processes: &[ProcessInfo], arguments: &PsArguments) -> Table {
    let one = arguments.container.is_some();
    let mut header = if one { Vec::new() } else { vec!["CONTAINER"] };
    header.extend(["PID", "PPID", "NODE", "USER", "STATE", "TIME"]);
    if arguments.why {
        header.push("WHY");
    }
    header.push("COMMAND");
    let mut table = Table::new(&header);
    for process in processes {
        let mut row = if one { Vec::new() } else { vec![process.container.clone()] };
        row.extend([
            process.pid.to_string(),
            process.parent.to_string(),
            process.node.clone(),
            process.user.to_string(),
            process.state.to_string(),
            output::cpu_time(process.cpu_microseconds),
        ]);
        if arguments.why {
            row.push(process.why.clone());
        }
        row.push(process.command.clone());
        table.row(row);
    }
    table
}

/// One process of a list.
pub(crate) fn process_json(process: &ProcessInfo, why: bool) -> serde_json::Value {
    let mut value = serde_json::json!({
        "container": process.container,
        "pid": process.pid,
        "ppid": process.parent,
        "node": process.node,
        "user": process.user,
        "state": process.state.to_string(),
        "cpu_seconds": process.cpu_microseconds as f64 / 1e6,
        "command": process.command,
    });
    if why {
        value["why"] = process.why.clone().into();
    }
    crate::output::with_home(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process() -> ProcessInfo {
        ProcessInfo {
            container: "web".into(),
            pid: 8193,
            parent: 1,
            node: "n2".into(),
            user: 0,
            state: 'S',
            cpu_microseconds: 1_250_000,
            command: "sleep 100".into(),
            why: "placed: least loaded".into(),
        }
    }

    fn arguments(container: Option<&str>, why: bool) -> PsArguments {
        let list = ListArguments { json: false };
        PsArguments {
            cluster: false,
            label_match: None,
            quiet: false,
            container: container.map(str::to_owned),
            why,
            all: false,
            filter: Vec::new(),
            list,
        }
    }

    #[test]
    fn processes_are_listed() {
        let all = process_table(&[process()], &arguments(None, false)).text();
        assert!(all.starts_with("CONTAINER  PID   PPID  NODE"), "{all}");
        assert!(!all.contains("least loaded"));
        let one = process_table(&[process()], &arguments(Some("web"), true)).text();
        assert!(one.starts_with("PID ") && one.contains("least loaded"), "{one}");
        assert_eq!(process_json(&process(), true)["why"], "placed: least loaded");
        assert!(process_json(&process(), false).get("why").is_none());
    }
}
