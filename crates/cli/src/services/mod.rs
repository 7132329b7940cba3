//! `dvs service`: replicas of a container behind one address.

pub(crate) mod deployment;
pub(crate) mod flags;
pub(crate) mod lists;
mod logs;
pub(crate) mod node_labels;
pub(crate) mod progress;

use crate::arguments::ListArguments;
use crate::arguments::containers::LogsArguments;
use crate::caller::{caller, engine};
use crate::failure::Failure;
use crate::output;
use deployment::Deployment;
use dvs_api::service::{Constraint, Edit, Service, Spec};
use dvs_engine::RunSpec;
use dvs_engine::services::deployment::spread;
use flags::ContainerFlags;

/// `dvs service ...`.
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "Examples:
  dvs service create --name web --replicas 3 -p 8080:80 --image nginx
  dvs service scale web=2:10
  dvs service update --image nginx:alpine web")]
pub(crate) enum ServiceCommand {
    /// Create a service, and wait until its replicas are ready.
    #[command(after_help = "Examples:
  dvs service create --name web --replicas 3 -p 8080:80 --image nginx
  dvs service create --name api --replicas 0:8 --scale-connections 5:20 --network shop --image api
  dvs service create --name job --reserve-cpu 2 --constraint node.labels.disk==ssd -- ./worker

Exit code: 1 if a replica fits no node or keeps failing. The service remains and keeps retrying.")]
    Create(Box<CreateArguments>),
    /// List the services.
    #[command(visible_alias = "list", after_help = "Examples:\n  dvs service ls")]
    Ls(lists::Form),
    /// List the replicas of services, with the reason for each that is waiting or has exited.
    #[command(after_help = "Examples:\n  dvs service ps web")]
    Ps {
        #[command(flatten)]
        names: Names,
        #[command(flatten)]
        form: lists::Form,
    },
    /// Print the settings and state of services as JSON.
    #[command(after_help = "Examples:\n  dvs service inspect web")]
    Inspect {
        #[command(flatten)]
        names: Names,
        #[command(flatten)]
        list: ListArguments,
    },
    /// Show the output of a service's replicas.
    #[command(after_help = "Examples:\n  dvs service logs -f --tail 10 web", mut_arg("container", |it| it.value_name("SERVICE").help("The service")))]
    Logs(LogsArguments),
    /// Set the number of replicas, or the range in which it follows the load.
    #[command(after_help = "Examples:\n  dvs service scale web=5 api=0:8")]
    Scale {
        /// The services and their replicas.
        #[arg(required = true, value_name = "SERVICE=N|MIN:MAX", value_parser = deployment::assignment)]
        services: Vec<(String, (u32, u32))>,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Change a service, and replace its replicas step by step.
    #[command(after_help = "Examples:
  dvs service update --image nginx:alpine web
  dvs service update --env-add LEVEL=debug --publish-rm 443 web
  dvs service update web -- ./server --new-flag

Exit code: 1 if the update was rolled back or paused, or a replica fits no node.")]
    Update(Box<UpdateArguments>),
    /// Return a service to what it was before its last update.
    #[command(after_help = "Examples:\n  dvs service rollback web")]
    Rollback {
        /// The service.
        service: String,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Remove services with their replicas. Named volumes are not removed.
    #[command(visible_alias = "remove", after_help = "Examples:\n  dvs service rm web")]
    Rm {
        #[command(flatten)]
        names: Names,
        #[command(flatten)]
        list: ListArguments,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Names {
    /// The services.
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
}

/// How a command follows its change.
#[derive(Debug, clap::Args)]
pub(crate) struct Waiting {
    /// Return at once, without waiting for the replicas.
    #[arg(short, long)]
    detach: bool,
    /// Show no progress.
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    list: ListArguments,
}

#[derive(Debug, clap::Args)]
pub(crate) struct CreateArguments {
    /// The service's name, also in its networks [default: generated].
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    waiting: Waiting,
    /// The image, as with --image.
    #[arg(value_name = "IMAGE", conflicts_with = "image")]
    reference: Option<String>,
    /// The program and its arguments [default: the image's].
    #[arg(last = true, value_name = "CMD")]
    command: Vec<String>,
    #[command(flatten)]
    deployment: Deployment,
    #[command(flatten)]
    container: ContainerFlags<false>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct UpdateArguments {
    /// The service.
    service: String,
    /// Replace the replicas even if nothing has changed. This also rebalances them.
    #[arg(long)]
    force: bool,
    /// Remove a constraint.
    #[arg(long, value_name = "CONDITION")]
    constraint_rm: Vec<Constraint>,
    /// Remove a placement preference.
    #[arg(long, value_name = "spread=node.labels.NAME", value_parser = spread)]
    placement_pref_rm: Vec<String>,
    /// The new command as one string; '' returns to the image's.
    #[arg(long, value_name = "WORDS", conflicts_with = "command", allow_hyphen_values = true)]
    args: Option<String>,
    #[command(flatten)]
    waiting: Waiting,
    /// The new program and its arguments.
    #[arg(last = true, value_name = "CMD")]
    command: Vec<String>,
    #[command(flatten)]
    deployment: Deployment,
    #[command(flatten)]
    container: ContainerFlags<true>,
}

impl ServiceCommand {
    /// The files of `--env-file`, and the number of words after `--`.
    pub(crate) fn env_files(&self) -> (Vec<std::path::PathBuf>, usize) {
        match self {
            ServiceCommand::Create(it) => (it.container.env_files(), it.command.len()),
            ServiceCommand::Update(it) => (it.container.env_files(), it.command.len()),
            _ => (Vec::new(), 0),
        }
    }
}

pub(crate) fn execute(command: ServiceCommand) -> Result<u8, Failure> {
    match command {
        ServiceCommand::Create(arguments) => create(*arguments),
        ServiceCommand::Ls(form) => lists::services(&form),
        ServiceCommand::Ps { names, form } => lists::replicas(&names.services, &form),
        ServiceCommand::Inspect { names, .. } => lists::inspect(&names.services),
        ServiceCommand::Logs(arguments) => logs::logs(arguments),
        ServiceCommand::Scale { services, waiting } => change(
            services.into_iter().map(|(name, (min, max))| (name, Edit::Scale(min, max))).collect(),
            &waiting,
        ),
        ServiceCommand::Update(arguments) => update(*arguments),
        ServiceCommand::Rollback { service, waiting } => {
            change(vec![(service, Edit::Rollback)], &waiting)
        }
        ServiceCommand::Rm { names, list } => {
            output::each(&names.services, list.json, "removed", |name| {
                engine().remove_service(name)
            })
        }
    }
}

fn remove_from<T: PartialEq + std::fmt::Display>(
    list: &mut Vec<T>,
    removed: &[T],
) -> Result<(), Failure> {
    if let Some(missing) = removed.iter().find(|it| !list.contains(it)) {
        return Err(Failure::new(format!(
            "the service's placement has no {missing}; see: dvs service inspect"
        )));
    }
    list.retain(|it| !removed.contains(it));
    Ok(())
}

fn create(arguments: CreateArguments) -> Result<u8, Failure> {
    let CreateArguments { name, waiting, reference, command, deployment, container } = arguments;
    let name = name.unwrap_or_else(|| dvs_api::names::made_up(dvs_store::folders::fresh_number(0)));
    let (mut spec, caller) = (Spec::default(), caller(waiting.quiet));
    deployment.apply(&mut spec)?;
    let mut run =
        RunSpec { command: command.into_iter().map(Into::into).collect(), ..RunSpec::default() };
    reference.iter().try_for_each(|image| run.set(("image", Some(image))))?;
    container.apply(&mut run, &caller)?;
    finish(&[engine().create_service(&name, &run, spec, &caller)?], &waiting)
}

fn update(arguments: UpdateArguments) -> Result<u8, Failure> {
    let caller = caller(arguments.waiting.quiet);
    let mut update = engine().begin_service_update(&arguments.service)?;
    remove_from(&mut update.spec.constraints, &arguments.constraint_rm)?;
    remove_from(&mut update.spec.spread, &arguments.placement_pref_rm)?;
    arguments.deployment.apply(&mut update.spec)?;
    let split = |text: &String| {
        shlex::split(text).ok_or_else(|| Failure::new("--args: a quotation mark is not closed"))
    };
    let given = Some(arguments.command).filter(|it| !it.is_empty());
    if let Some(command) = arguments.args.as_ref().map(split).transpose()?.or(given) {
        update.container.command = command.into_iter().map(Into::into).collect();
    }
    arguments.container.apply(&mut update.container, &caller)?;
    (update.resolves_image, update.is_forced) =
        (arguments.container.names_image(), arguments.force);
    finish(&[engine().update_service(update, &caller)?], &arguments.waiting)
}

/// Makes all changes, then waits for each.
fn change(edits: Vec<(String, Edit)>, waiting: &Waiting) -> Result<u8, Failure> {
    let known = engine().first_daemon()?.services()?;
    edits.iter().try_for_each(|it| known.get(&it.0).map(drop))?;
    let changed = edits.into_iter().map(|(name, edit)| engine().edit_service(&name, edit));
    finish(&changed.collect::<Result<Vec<_>, _>>()?, waiting)
}

/// Waits for services that were just changed, and prints their names.
fn finish(changed: &[Service], waiting: &Waiting) -> Result<u8, Failure> {
    let mut code = 0;
    for service in changed.iter().filter(|_| !waiting.detach) {
        if let Some(problem) = progress::follow(service, waiting.quiet)? {
            crate::failure::print_error(&problem);
            code = 1;
        }
    }
    let names = Vec::from_iter(changed.iter().map(|it| it.name.clone()));
    output::each(&names, waiting.list.json, "services", |_| Ok(())).map(|_| code)
}
