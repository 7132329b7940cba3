//! Commands about containers that are there: each name is sent to the daemon that is its home.

mod archive;
mod beneath;
pub(crate) mod check;
pub(crate) mod checkpoints;
pub(crate) mod copy;
pub(crate) mod details;
pub(crate) mod lists;
pub(crate) mod logs;
pub(crate) mod migrate;
pub(crate) mod networks;
pub(crate) mod snapshots;
pub(crate) mod tool;
pub(crate) mod volumes;

use crate::arguments::ListArguments;
use crate::arguments::containers::{
    KillArguments, NamesArguments, RemoveArguments, StopArguments, UpdateArguments,
};
use crate::caller::engine;
use crate::cluster::{forward, routing};
use crate::failure::{Failure, print_warning};
use crate::output;
use dvs_api::manage::{ContainerState, ManageRequest, ManageResponse, NewLimits, NewSize};
use dvs_api::names;
pub(crate) use dvs_engine::containers::{AGAIN, ask, of_node};
use dvs_engine::syntax::named_signals;
use dvs_engine::syntax::quantities;

/// Most containers that are stopped at the same time.
const MAX_AT_ONCE: usize = 50;

/// Does something with each of some containers: the names of those where it worked are printed, and
/// what went wrong with the others is said.
///
/// # Errors
/// The last failure; those before it are warnings.
fn each(
    containers: &[String],
    list: &ListArguments,
    done: &str,
    mut act: impl FnMut(&str) -> Result<(), Failure>,
) -> Result<u8, Failure> {
    let mut worked = Vec::new();
    let mut failure: Option<Failure> = None;
    for name in containers {
        match act(name) {
            Ok(()) => {
                if !list.json {
                    output::print_line(name)?;
                }
                worked.push(name.clone());
            }
            Err(error) => {
                if let Some(earlier) = failure.replace(error) {
                    print_warning(&earlier.message);
                }
            }
        }
    }
    if list.json {
        output::print_json(&serde_json::json!({ done: worked }))?;
    }
    failure.map_or(Ok(0), Err)
}

/// Has the home of a container do something that may take long. It is asked once: nobody knows how far a
/// daemon came that died over it.
fn patiently(name: &str, request: ManageRequest) -> Result<Option<ManageResponse>, Failure> {
    let client = engine().home_of(name)?;
    client.be_patient()?;
    ask(&client, request).map_err(|failure| {
        if !client.is_gone() {
            return failure;
        }
        Failure::new(format!(
            "the node of {name} exited before it answered, so the outcome is unknown; see: dvs ls -a"
        ))
    })
}

/// `dvs stop` and `dvs restart`.
///
/// # Errors
/// See [`each`].
pub(crate) fn stop(arguments: &StopArguments, restart: bool) -> Result<u8, Failure> {
    let signal = arguments.signal.as_deref().map(named_signals::signal).transpose()?;
    let NamesArguments { containers, list } = &arguments.names;
    let act = |name: &str| {
        let request =
            ManageRequest::Stop { name: name.to_owned(), signal, seconds: arguments.time, restart };
        patiently(name, request).map(|_| ())
    };
    // As docker has it: one after the other, so that the rest go on serving.
    if restart {
        return each(containers, list, "restarted", act);
    }
    let mut results = containers.chunks(MAX_AT_ONCE).flat_map(|names| at_once(names, &act));
    each(containers, list, "stopped", |_| results.next().unwrap_or(Ok(())))
}

/// Does something with all of some containers at the same time; the results in their order.
fn at_once(
    names: &[String],
    act: &(impl Fn(&str) -> Result<(), Failure> + Sync),
) -> Vec<Result<(), Failure>> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = names.iter().map(|name| scope.spawn(|| act(name))).collect();
        let lost = |_| Err(Failure::new("a thread of this command failed"));
        threads.into_iter().map(|thread| thread.join().unwrap_or_else(lost)).collect()
    })
}

/// `dvs kill`.
///
/// # Errors
/// See [`each`].
pub(crate) fn kill(arguments: &KillArguments) -> Result<u8, Failure> {
    let signal = named_signals::signal(&arguments.signal)?;
    each(&arguments.names.containers, &arguments.names.list, "killed", |name| {
        let name = name.to_owned();
        patiently(&name.clone(), ManageRequest::Kill { name, signal }).map(|_| ())
    })
}

/// `dvs rm`.
///
/// # Errors
/// See [`each`].
pub(crate) fn remove(arguments: &RemoveArguments) -> Result<u8, Failure> {
    let RemoveArguments { volumes, force, names } = arguments;
    if !volumes {
        return remove_each(&names.containers, &names.list, *force);
    }
    each(&names.containers, &names.list, "removed", |name| {
        if let Some(node) = routing::remote_node(name) {
            let words = ["rm", if *force { "-fv" } else { "-v" }, name].map(Into::into);
            return match forward::run_piped(node, &words, None, None)? {
                0 => Ok(()),
                exit => Err(Failure { exit, message: format!("{name} was not removed") }),
            };
        }
        let anonymous = engine().find(name)?.1.options.anonymous_volumes();
        patiently(name, ManageRequest::Remove { name: name.to_owned(), force: *force })?;
        let mut left = anonymous.iter().filter(|it| engine().has_volume(it));
        Ok(left.try_for_each(|volume| engine().remove_volume(volume, Default::default()))?)
    })
}

/// The same.
///
/// # Errors
/// See [`each`].
fn remove_each(containers: &[String], list: &ListArguments, force: bool) -> Result<u8, Failure> {
    each(containers, list, "removed", |name| {
        if force && engine().remove_unavailable(name)? {
            return Ok(());
        }
        let name = name.to_owned();
        patiently(&name.clone(), ManageRequest::Remove { name, force }).map(|_| ())
    })
}

/// `dvs container prune`.
///
/// # Errors
/// See [`each`].
pub(crate) fn prune(list: &ListArguments) -> Result<u8, Failure> {
    let ended =
        engine().prunable_containers().into_iter().filter(|it| it.state == ContainerState::Exited);
    let names = Vec::from_iter(ended.map(|it| it.info.name));
    remove_each(&names, list, false)
}

/// `dvs start`.
///
/// # Errors
/// See [`each`].
pub(crate) fn start(
    arguments: &NamesArguments,
    checkpoint: Option<&str>,
    ignores_changes: bool,
) -> Result<u8, Failure> {
    each(&arguments.containers, &arguments.list, "started", |name| {
        let request = match checkpoint {
            Some(checkpoint) if ignores_changes => ManageRequest::RestoreIgnoringChanges {
                container: name.to_owned(),
                name: checkpoint.to_owned(),
            },
            Some(checkpoint) => {
                ManageRequest::Restore { container: name.to_owned(), name: checkpoint.to_owned() }
            }
            None => ManageRequest::Start(name.to_owned()),
        };
        patiently(name, request).map(|_| ())
    })
}

/// `dvs pause` and `dvs unpause`.
///
/// # Errors
/// See [`each`].
pub(crate) fn freeze(arguments: &NamesArguments, frozen: bool) -> Result<u8, Failure> {
    let done = if frozen { "paused" } else { "unpaused" };
    each(&arguments.containers, &arguments.list, done, |name| {
        let name = name.to_owned();
        patiently(&name.clone(), ManageRequest::Freeze { name, frozen }).map(|_| ())
    })
}

/// `dvs rename`.
///
/// # Errors
/// When there is no such container, or the new name is no good or taken.
pub(crate) fn rename(from: &str, to: &str, list: &ListArguments) -> Result<u8, Failure> {
    names::check("container", to)?;
    let mut home = None;
    for (client, list) in engine().containers_by_node(true).0 {
        if list.iter().any(|found| found.info.name == to) {
            return Err(Failure::new(format!(
                "a container called {to} already exists; choose another name"
            )));
        }
        if list.iter().any(|found| found.info.name == from) {
            home = Some(client);
        }
    }
    let client = match home {
        Some(client) => client,
        None => engine().home_of(from)?,
    };
    ask(&client, ManageRequest::Rename { name: from.to_owned(), to: to.to_owned() })?;
    output::done(list.json, &serde_json::json!({ "from": from, "to": to }))
}

/// `dvs wait`: prints the exit code of each.
///
/// # Errors
/// When there is no such container, or its daemon ends.
pub(crate) fn wait(arguments: &NamesArguments) -> Result<u8, Failure> {
    let mut codes = Vec::new();
    for name in &arguments.containers {
        let (mut client, mut found) = engine().find(name)?;
        let code = loop {
            client.be_patient()?;
            match ask(&client, ManageRequest::Wait(found.info.name.clone())) {
                Ok(Some(ManageResponse::Exit(code))) => break code,
                Ok(_) => return Err(Failure::new(format!("no exit status of {name}"))),
                Err(failure) => client = engine().home_again(&client, &mut found, failure)?,
            }
        };
        if !arguments.list.json {
            output::print_line(&code.to_string())?;
        }
        codes.push(serde_json::json!({ "container": name, "exit_code": code }));
    }
    if arguments.list.json {
        output::print_json(&codes.into())?;
    }
    Ok(0)
}

/// `dvs update`.
///
/// # Errors
/// See [`each`]; and when nothing is to be changed.
pub(crate) fn update(arguments: &UpdateArguments) -> Result<u8, Failure> {
    let UpdateArguments { cpus, memory, pids, .. } = arguments;
    let limits = NewLimits {
        millicpus: quantities::limit(cpus.as_deref(), NewLimits::NO_CPUS, quantities::millicpus)?,
        memory: quantities::limit(memory.as_deref(), NewLimits::NO_MEMORY, quantities::memory)?,
        pids: quantities::limit(pids.as_deref(), NewLimits::NO_PIDS, quantities::pids)?,
        restart: arguments.restart.as_deref().map(quantities::restart).transpose()?,
    };
    let named = |on: &Vec<String>| on.iter().filter(|name| !name.is_empty()).cloned().collect();
    let size = NewSize { nodes: arguments.nodes, on: arguments.on.as_ref().map(named) };
    let (has_limits, has_size) = (limits != NewLimits::default(), size != NewSize::default());
    if !has_limits && !has_size && !arguments.copies.is_given() {
        return Err(Failure::new(
            "nothing to change; give --cpus, --memory, --pids, --nodes, --on, --copies, --min-copies or --restart; see: dvs update --help",
        ));
    }
    each(&arguments.names.containers, &arguments.names.list, "updated", |name| {
        if arguments.copies.is_given() {
            arguments.copies.update_container(name)?;
        }
        let request = ManageRequest::Update { name: name.to_owned(), limits: limits.clone() };
        if has_limits && let Some(ManageResponse::Warnings(warnings)) = patiently(name, request)? {
            warnings.iter().for_each(|warning| print_warning(&format!("{name}: {warning}")));
        }
        if has_size {
            patiently(name, ManageRequest::Resize(name.to_owned(), size.clone()))?;
        }
        Ok(())
    })
}
