//! `dvs up`, `dvs down` and `dvs diff`: detached containers as a file wants them.

use crate::arguments::containers::{DownArguments, ProjectArguments, UpArguments};
use crate::arguments::verbs::Verb;
use crate::arguments::{Command, CommandLine, ListArguments};
use crate::containers;
use crate::failure::{Failure, of_clap, print_warning};
use crate::output;
use crate::project::compose::{
    self, Condition, MARK, PROJECT, Project, SERVICE, Service, Surroundings,
};
use crate::run::{self, detached};
use clap::Parser;
use dvs_node::folders::{Folders, reason};
use dvs_node::managing::{ContainerDetails, ContainerState, Health, ManageRequest};
use dvs_node::volumes;
use std::collections::BTreeSet;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Files that are looked for, in this order.
const FILES: [&str; 6] = [
    "dvs.yaml",
    "dvs.yml",
    "compose.yaml",
    "compose.yml",
    "docker-compose.yaml",
    "docker-compose.yml",
];
/// How often it is looked whether what a service waits for is so.
const PAUSE: Duration = Duration::from_millis(100);
/// Variables of the caller that a service gets although it does not name them.
const BASE: [&str; 5] = ["PATH", "HOME", "PWD", "LANG", "TERM"];

/// What has to be done with one container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// There is none.
    Create,
    /// It is of another description.
    Replace,
    /// It has ended.
    Start,
    /// It is as it should be.
    Keep,
    /// It belongs to the project, and the file does not know it any more.
    Remove,
}

impl Step {
    fn word(self) -> &'static str {
        match self {
            Step::Create => "create",
            Step::Replace => "replace",
            Step::Start => "start",
            Step::Keep => "keep",
            Step::Remove => "remove",
        }
    }
}

/// A step and its container.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Todo {
    step: Step,
    container: String,
    service: Option<usize>,
}

/// What leads from what is there to what the file wants. Pure.
fn plan(project: &Project, there: &[ContainerDetails]) -> Vec<Todo> {
    let label = |container: &ContainerDetails, name: &str| {
        let mut labels = container.options.labels.iter();
        labels.find(|(label, _)| label == name).map(|(_, value)| value.clone())
    };
    let ours = |container: &&ContainerDetails| {
        label(container, PROJECT).as_deref() == Some(project.name.as_str())
    };
    let mut todo = Vec::new();
    for (index, service) in project.services.iter().enumerate() {
        let mut all = there.iter().filter(ours);
        let found = all
            .find(|container| label(container, SERVICE).as_deref() == Some(service.name.as_str()));
        let step = match found {
            None => Step::Create,
            Some(found) if label(found, MARK).as_ref() != Some(&service.mark) => Step::Replace,
            Some(found) if found.state == ContainerState::Exited => Step::Start,
            Some(_) => Step::Keep,
        };
        let container = found.map_or(&service.container, |found| &found.info.name).clone();
        todo.push(Todo { step, container, service: Some(index) });
    }
    for container in there.iter().filter(ours) {
        let known = label(container, SERVICE)
            .is_some_and(|name| project.services.iter().any(|service| service.name == name));
        if !known {
            let container = container.info.name.clone();
            todo.push(Todo { step: Step::Remove, container, service: None });
        }
    }
    todo
}

/// The file that is named, or the one of this folder.
pub(crate) fn file(arguments: &ProjectArguments) -> Option<PathBuf> {
    arguments.file.clone().or_else(|| FILES.iter().map(PathBuf::from).find(|path| path.exists()))
}

/// The text of a file, if there is one.
fn text_of(path: &Path) -> Result<Option<String>, Failure> {
    let failed = |what: &str| Failure::new(format!("{}: {what}", path.display()));
    let mut text = String::new();
    let read = std::fs::File::open(path)
        .and_then(|file| file.take(compose::MAX_FILE + 1).read_to_string(&mut text));
    match read {
        // Python's virtual environments are folders that are often called .env.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::IsADirectory) => {
            Ok(None)
        }
        Err(error) => Err(failed(&reason(&error))),
        Ok(length) if length as u64 > compose::MAX_FILE => {
            Err(failed(&format!("longer than {} bytes", compose::MAX_FILE)))
        }
        Ok(_) => Ok(Some(text)),
    }
}

/// Reads the file, goes into its folder, tells what it wants that is not done.
fn read(arguments: &ProjectArguments) -> Result<Project, Failure> {
    let here = std::env::current_dir().unwrap_or_default();
    let path = file(arguments).ok_or_else(|| {
        Failure::new(format!(
            "no {} in {}; name the file with -f",
            FILES.join(", "),
            here.display()
        ))
    })?;
    let failed = |what: &str| Failure::new(format!("{}: {what}", path.display()));
    let text = text_of(&path)?
        .ok_or_else(|| Failure::new(format!("there is no file {}", here.join(&path).display())))?;
    let whole = path.canonicalize().map_err(|error| failed(&reason(&error)))?;
    let folder = whole.parent().unwrap_or(Path::new("/"));
    // Paths of the file are relative to it, and its folder is the one that is shared.
    std::env::set_current_dir(folder).map_err(|error| failed(&reason(&error)))?;
    let name = folder.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let around = Surroundings {
        folder: &name,
        name: arguments.project_name.as_deref(),
        variable: &|name| std::env::var(name).ok(),
        file: &|path| text_of(Path::new(path)),
    };
    let project = compose::parse(&text, around).map_err(|failure| failed(&failure.message))?;
    project
        .warnings
        .iter()
        .for_each(|warning| print_warning(&format!("{}: {warning}", path.display())));
    Ok(project)
}

/// The folders that are still to be made for a service.
fn missing(service: &Service) -> impl Iterator<Item = &String> {
    service.folders.iter().filter(|folder| !Path::new(folder).exists())
}

/// Checks and fits out one service as `dvs run -d` would, without the folders that are still [`missing`].
fn request(service: &Service) -> Result<detached::Parts, Failure> {
    let later: Vec<String> = missing(service).map(|folder| format!("--volume={folder}:")).collect();
    let own = service.words.iter().filter(|word| !later.iter().any(|it| word.starts_with(it)));
    let words = ["dvs", "run"].into_iter().chain(own.map(String::as_str));
    let wrong = |what: &str| Failure::new(format!("services.{}: {what}", service.name));
    let line = CommandLine::try_parse_from(words).map_err(|error| wrong(&of_clap(&error)))?;
    let Command::Verb(Verb::Run(arguments)) = line.command else {
        return Err(wrong("it is no service"));
    };
    let (options, mut program, detached) =
        detached::request(&arguments).map_err(|failure| wrong(&failure.message))?;
    // A service does not depend on who starts it.
    program.environment.retain(|text| {
        let name = text.0.split(|byte| *byte == b'=').next().unwrap_or_default();
        let is = |known: &str| known.as_bytes() == name;
        BASE.iter().any(|known| is(known)) || service.variables.iter().any(|known| is(known))
    });
    Ok((options, program, detached))
}

fn is_forced(service: &Service, arguments: &UpArguments) -> bool {
    arguments.force_recreate
        && (arguments.services.is_empty() || arguments.services.contains(&service.name))
}

/// The [`request`] of each service. `None`: it cannot be made any more, as when its snapshot is gone, and need not be,
/// since its container is there.
fn requests(
    project: &Project,
    arguments: &UpArguments,
) -> Result<Vec<Option<detached::Parts>>, Failure> {
    let todo = std::cell::LazyCell::new(|| plan(project, &containers::of_all(true)));
    let stays = |index: usize| {
        todo.get(index).is_some_and(|it| matches!(it.step, Step::Keep | Step::Start))
    };
    let of = |(index, service)| match request(service) {
        Err(_) if !is_forced(service, arguments) && stays(index) => Ok(None),
        made => made.map(Some),
    };
    project.services.iter().enumerate().map(of).collect()
}

/// Leaves the services that are named and those that they depend on; all if none is.
fn choose(project: &mut Project, names: &[String]) -> Result<(), Failure> {
    let is_known = |name: &String| project.services.iter().any(|service| service.name == *name);
    if let Some(name) = names.iter().find(|name| !is_known(name)) {
        return Err(Failure::new(format!("no service of {} is called {name}", project.name)));
    }
    let mut wanted = names.to_vec();
    // Each stands behind those that it depends on.
    for service in project.services.iter().rev() {
        if names.is_empty() || wanted.contains(&service.name) {
            wanted.extend(service.awaits.iter().map(|(name, _)| name.clone()));
        }
    }
    project.services.retain(|service| names.is_empty() || wanted.contains(&service.name));
    Ok(())
}

fn warn_of_orphan(name: &str, project: &Project) {
    print_warning(&format!(
        "{name} belongs to {} and is not in the file any more; remove it with --remove-orphans",
        project.name
    ));
}

/// `dvs up`.
///
/// # Errors
/// For a mistake in the file, before anything is done; or the first container that cannot be started.
pub(crate) fn up(arguments: &UpArguments) -> Result<u8, Failure> {
    let UpArguments { ending, services: names, .. } = arguments;
    let list = &arguments.project.list;
    let whole = read(&arguments.project)?;
    let mut project = whole.clone();
    choose(&mut project, names)?;
    // All mistakes are found before anything is done.
    let all = || requests(&project, arguments);
    let mut requests = all()?;
    let folders: Vec<&String> = project.services.iter().flat_map(missing).collect();
    for folder in &folders {
        std::fs::create_dir_all(folder)
            .map_err(|error| Failure::new(format!("making {folder}: {}", reason(&error))))?;
    }
    if !folders.is_empty() {
        requests = all()?;
    }
    let wanted = requests.iter().flatten().filter_map(|(options, ..)| options.nodes).max();
    let wanted = project.nodes.into_iter().chain(wanted).max().unwrap_or(1);
    let client = detached::staying_node(wanted)?;
    let words = project.services.iter().flat_map(|service| &service.words);
    run::warn_of_lowered(&client, words.filter_map(|word| word.strip_prefix("--ulimit=")));
    let there = containers::of_all(true);
    let mut todo = plan(&project, &there);
    // A service that was not chosen is no orphan.
    let orphans = plan(&whole, &there);
    todo.retain(|step| step.step != Step::Remove || orphans.contains(step));
    for (step, service) in todo.iter_mut().zip(&project.services) {
        if is_forced(service, arguments) && step.step != Step::Create {
            step.step = Step::Replace;
        }
    }
    let mut done = Vec::new();
    for step in &todo {
        let name = step.container.clone();
        if matches!(step.step, Step::Start | Step::Create | Step::Replace) {
            await_others(&project, &todo, step)?;
        }
        match step.step {
            Step::Keep => {}
            Step::Start => {
                let home = containers::home_of(&name)?;
                home.be_patient()?;
                containers::ask(&home, ManageRequest::Start(name))?;
            }
            Step::Remove if !ending.remove_orphans => {
                warn_of_orphan(&name, &project);
                continue;
            }
            Step::Remove => end(&name, ending.timeout)?,
            Step::Create | Step::Replace => {
                if step.step == Step::Replace {
                    end(&name, ending.timeout)?;
                }
                let parts = step.service.and_then(|index| requests.get_mut(index)?.take());
                if let Some((options, program, detached)) = parts {
                    detached::start(&client, options, program, detached)?;
                }
            }
        }
        if !list.json {
            output::print_line(&format!("{} {}", step.step.word(), step.container))?;
        }
        done.push(step.clone());
    }
    print(&done, list)?;
    Ok(0)
}

/// Returns when what a service waits for is so.
fn await_others(project: &Project, todo: &[Todo], step: &Todo) -> Result<(), Failure> {
    let services = &project.services;
    let Some(service) = step.service.and_then(|index| services.get(index)) else { return Ok(()) };
    for (name, condition) in &service.awaits {
        let other = services.iter().position(|other| other.name == *name);
        let Some(other) = todo.iter().find(|step| step.service == other) else { continue };
        while !is_so(&containers::find(&other.container)?.1, *condition)? {
            std::thread::sleep(PAUSE);
        }
    }
    Ok(())
}

/// Whether a container is as somebody waits for it to be.
///
/// # Errors
/// When it will not be.
fn is_so(container: &ContainerDetails, condition: Condition) -> Result<bool, Failure> {
    let name = &container.info.name;
    let never = |why: &str| Err(Failure::new(format!("{name} {why}; see: dvs logs {name}")));
    let ended = container.state == ContainerState::Exited;
    match condition {
        Condition::Started => Ok(true),
        Condition::Healthy if ended => never("has ended, and others wait until it is healthy"),
        Condition::Healthy => match container.health {
            Health::Healthy => Ok(true),
            Health::Starting => Ok(false),
            Health::Unhealthy => never("is not healthy, and others wait for that"),
            Health::None => never("has no healthcheck, and others wait until it is healthy"),
        },
        Condition::Completed if !ended => Ok(false),
        Condition::Completed if container.exit == Some(0) => Ok(true),
        Condition::Completed => never("has failed, and others wait until it has succeeded"),
    }
}

/// Stops and removes one.
fn end(name: &str, seconds: Option<u32>) -> Result<(), Failure> {
    let home = containers::home_of(name)?;
    home.be_patient()?;
    let stop = ManageRequest::Stop { name: name.to_owned(), signal: None, seconds, restart: false };
    containers::ask(&home, stop)?;
    // One with --rm is gone by now.
    if containers::of_node(&home, true)?.iter().any(|found| found.info.name == name) {
        containers::ask(&home, ManageRequest::Remove { name: name.to_owned(), force: true })?;
    }
    Ok(())
}

/// `dvs down`.
///
/// # Errors
/// For a mistake in the file, or when a container cannot be ended.
pub(crate) fn down(arguments: &DownArguments) -> Result<u8, Failure> {
    let DownArguments { project: ProjectArguments { list, .. }, ending, .. } = arguments;
    let project = read(&arguments.project)?;
    let mut todo = Vec::new();
    // Those that others depend on go last.
    for step in plan(&project, &containers::of_all(true)).into_iter().rev() {
        match step.step {
            Step::Create => {}
            Step::Remove if !ending.remove_orphans => warn_of_orphan(&step.container, &project),
            _ => todo.push(Todo { step: Step::Remove, ..step }),
        }
    }
    for step in &todo {
        end(&step.container, ending.timeout)?;
        if !list.json {
            output::print_line(&format!("remove {}", step.container))?;
        }
    }
    if arguments.volumes {
        let state = Folders::of_process().state;
        let there = volumes::all(&state)?;
        for name in own_volumes(&project).into_iter().filter(|name| there.contains(name)) {
            crate::containers::volumes::remove(&state, &name)?;
        }
    }
    print(&todo, list)?;
    Ok(0)
}

/// The named volumes that belong to a project, and to no other.
fn own_volumes(project: &Project) -> BTreeSet<String> {
    let words = project.services.iter().flat_map(|service| &service.words);
    let volumes = words.filter_map(|word| word.strip_prefix("--volume=")?.split(':').next());
    let own = format!("{}_", project.name);
    volumes.filter(|name| name.starts_with(&own)).map(str::to_owned).collect()
}

/// `dvs diff`: exit code 1 if something would be done.
///
/// # Errors
/// For a mistake in the file.
pub(crate) fn diff(arguments: &ProjectArguments) -> Result<u8, Failure> {
    let project = read(arguments)?;
    for service in &project.services {
        request(service)?;
    }
    let mut todo = plan(&project, &containers::of_all(true));
    todo.retain(|step| step.step != Step::Keep);
    if !arguments.list.json {
        for step in &todo {
            output::print_line(&format!("{} {}", step.step.word(), step.container))?;
        }
    }
    print(&todo, &arguments.list)?;
    Ok(u8::from(!todo.is_empty()))
}

fn print(steps: &[Todo], list: &ListArguments) -> Result<(), Failure> {
    if !list.json {
        return Ok(());
    }
    let rows: Vec<serde_json::Value> = steps
        .iter()
        .map(|step| serde_json::json!({ "container": step.container, "step": step.step.word() }))
        .collect();
    output::print_json(&rows.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use dvs_node::managing::DetachedOptions;
    use dvs_node::protocol::{ContainerInfo, ContainerOptions};

    fn container(name: &str, service: &str, mark: &str, state: ContainerState) -> ContainerDetails {
        let labels = [(PROJECT, "shop"), (SERVICE, service), (MARK, mark)];
        ContainerDetails {
            info: ContainerInfo {
                name: name.into(),
                id: String::new(),
                nodes: Vec::new(),
                image: String::new(),
                placement: String::new(),
                command: String::new(),
                created: 0,
                ports: Vec::new(),
            },
            state,
            detached: true,
            pid: None,
            exit: None,
            error: None,
            started: None,
            finished: None,
            restarts: 0,
            health: Health::None,
            options: ContainerOptions {
                labels: labels.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec(),
                ..ContainerOptions::default()
            },
            detached_options: DetachedOptions::default(),
            program: None,
        }
    }

    #[test]
    fn what_will_never_be_so_is_not_awaited() {
        use ContainerState::{Exited, Running};
        let db = |state, health, exit| ContainerDetails {
            health,
            exit,
            ..container("db", "db", "m", state)
        };
        let is = |container, condition| is_so(&container, condition).map_err(|it| it.message);
        let healthy = |state, health| is(db(state, health, None), Condition::Healthy);
        assert_eq!(healthy(Running, Health::Starting), Ok(false));
        assert_eq!(healthy(Running, Health::Healthy), Ok(true));
        for (state, health, why) in [
            (Running, Health::Unhealthy, "not healthy"),
            (Running, Health::None, "no healthcheck"),
            (Exited, Health::Healthy, "has ended"),
        ] {
            assert!(healthy(state, health).unwrap_err().contains(why));
        }
        let completed = |state, exit| is(db(state, Health::None, exit), Condition::Completed);
        assert_eq!(completed(Running, None), Ok(false));
        assert_eq!(completed(Exited, Some(0)), Ok(true));
        assert!(completed(Exited, Some(3)).unwrap_err().contains("dvs logs db"));
    }

    #[test]
    fn the_plan_does_only_what_is_needed() {
        let service = |name: &str| Service {
            name: name.into(),
            container: format!("shop-{name}"),
            words: Vec::new(),
            variables: Vec::new(),
            folders: Vec::new(),
            mark: "m".into(),
            awaits: Vec::new(),
        };
        let project = Project {
            name: "shop".into(),
            nodes: None,
            services: ["new", "same", "changed", "ended"].map(service).to_vec(),
            warnings: Vec::new(),
        };
        let mut foreign = container("foreign", "same", "m", ContainerState::Running);
        foreign.options.labels.clear();
        let there = [
            container("shop-same", "same", "m", ContainerState::Running),
            container("renamed", "changed", "old", ContainerState::Running),
            container("shop-ended", "ended", "m", ContainerState::Exited),
            container("shop-orphan", "orphan", "m", ContainerState::Running),
            foreign,
        ];
        let todo: Vec<(&str, String)> = plan(&project, &there)
            .into_iter()
            .map(|step| (step.step.word(), step.container))
            .collect();
        let wanted = [
            ("create", "shop-new"),
            ("keep", "shop-same"),
            ("replace", "renamed"),
            ("start", "shop-ended"),
            ("remove", "shop-orphan"),
        ];
        assert_eq!(todo, wanted.map(|(step, name)| (step, name.to_owned())));
    }

    #[test]
    fn services_are_checked_as_run_checks() {
        let service = |words: &[&str]| Service {
            name: "web".into(),
            container: "web".into(),
            words: words.iter().map(ToString::to_string).collect(),
            variables: vec!["A".into()],
            folders: Vec::new(),
            mark: String::new(),
            awaits: Vec::new(),
        };
        let words = ["--detach", "--env=A=1", "--workdir=/tmp", "--", "true"];
        let (_, program, _) = request(&service(&words)).unwrap();
        let names: Vec<String> = program
            .environment
            .iter()
            .map(|text| String::from_utf8_lossy(&text.0).split('=').next().unwrap().to_owned())
            .collect();
        assert!(names.contains(&"A".to_owned()) && names.contains(&"PATH".to_owned()));
        assert!(names.iter().all(|name| name == "A" || BASE.contains(&name.as_str())), "{names:?}");
        for wrong in ["--cpus=x", "--frob", "--restart=x"] {
            let failure = request(&service(&["--detach", wrong, "--", "true"])).unwrap_err();
            assert!(failure.message.starts_with("services.web: "), "{failure}");
        }
    }
}
