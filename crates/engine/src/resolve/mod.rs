//! Turns a [`RunSpec`] and a [`Caller`] into a [`Plan`]. Apart from pulling an image, nothing is created.

mod credentials;
pub mod environment;
mod guest;
pub mod health;
mod host_view;
mod image;
mod network;
pub mod program;
mod sandbox;
pub mod shares;
mod stored;
mod toolchains;

use crate::spec::{Mode, View};
use crate::{Caller, Engine, RunSpec, secrets};
use dvs_api::manage::{DetachedOptions, RestartPolicy};
use dvs_api::protocol::{ContainerOptions, ProgramOptions, ShareOption};
use dvs_api::secret::SecretFile;
use dvs_api::settings::Settings;
use dvs_api::{Error, ErrorKind, Failure, names};
use dvs_pm::placement::Policy;
use std::path::Path;
use stored::Stored;

/// The programs of an OCI image do not depend on the caller's file creation mask.
pub const IMAGE_UMASK: u32 = 0o022;

/// What a daemon is asked for. Its image cannot be removed while it lives.
#[derive(Debug, Default)]
pub struct Plan {
    /// The container.
    pub options: ContainerOptions,
    /// Its first program.
    pub program: ProgramOptions,
    /// How its node keeps it.
    pub detached: DetachedOptions,
    /// What the user should know.
    pub warnings: Vec<String>,
    /// The caller's variables that it does not inherit, because they look like secrets.
    pub withheld: Vec<String>,
    /// The names that were made up for its volumes.
    pub(crate) anonymous_volumes: Vec<String>,
    /// The limits that the user has set, which a node may have to lower.
    pub(crate) ulimits: Vec<(u32, u64, u64)>,
    _image_pin: Option<std::fs::File>,
}

impl Plan {
    pub(crate) fn record(&self) -> dvs_store::record::Record {
        let (options, program, detached) =
            (self.options.clone(), self.program.clone(), self.detached.clone());
        dvs_store::record::Record { options, program, detached, ..Default::default() }
    }

    /// A plan for options that are resolved already.
    #[must_use]
    pub fn of(options: ContainerOptions, program: ProgramOptions) -> Plan {
        Plan { options, program, ..Plan::default() }
    }
}

/// The state of one resolution.
struct Resolver<'a> {
    engine: &'a Engine,
    spec: &'a RunSpec,
    caller: &'a Caller,
    /// The caller's directory.
    current: &'a Path,
    /// An OCI image is not looked at, and passes all checks.
    assumes_image: bool,
    warnings: Vec<String>,
    anonymous_volumes: Vec<String>,
}

/// Whether this process belongs to an ordinary user with subordinate ids.
#[must_use]
pub fn has_subordinate_ids() -> bool {
    dvs_sys::process::effective_ids().0 != 0 && dvs_sys::subordinate::maps().is_ok()
}

impl Engine {
    /// Resolves a specification, and finds the mistakes that need no daemon. A missing image is pulled.
    pub fn resolve(&self, spec: &RunSpec, caller: &Caller) -> Result<Plan, Error> {
        Resolver::new(self, spec, caller)?.plan()
    }

    /// Like [`Engine::resolve`] for an OCI image that may not be there yet. The result cannot be started.
    pub fn resolve_without_image(&self, spec: &RunSpec, caller: &Caller) -> Result<Plan, Error> {
        let mut spec = spec.clone();
        // Only the image knows its users.
        spec.program.user = None;
        Resolver { assumes_image: true, ..Resolver::new(self, &spec, caller)? }.plan()
    }
}

impl<'a> Resolver<'a> {
    fn new(engine: &'a Engine, spec: &'a RunSpec, caller: &'a Caller) -> Result<Self, Failure> {
        let (warnings, anonymous_volumes) = Default::default();
        let current = caller.directory()?;
        Ok(Resolver {
            engine,
            spec,
            caller,
            current,
            assumes_image: false,
            warnings,
            anonymous_volumes,
        })
    }

    fn plan(mut self) -> Result<Plan, Error> {
        let invalid = |failure| ErrorKind::InvalidInput.wrap(failure);
        check(self.spec).map_err(invalid)?;
        let (image, stored) = image::image(&self)?;
        let shares = self.shares(stored.as_ref()).map_err(invalid)?;
        shares::check_borrowed(&self, &shares)?;
        self.engine.check_room(self.spec.copies.filter(|copies| *copies > 1))?;
        let secrets = self.secrets(&shares)?;
        self.complete(ContainerOptions { image, shares, ..Default::default() }, stored, secrets)
            .map_err(invalid)
    }

    fn complete(
        mut self,
        mut options: ContainerOptions,
        stored: Option<Stored>,
        secrets: Vec<SecretFile>,
    ) -> Result<Plan, Failure> {
        let spec = self.spec;
        let mut settings = settings(spec, stored.is_some());
        settings.secrets = secrets;
        settings.host_view = host_view::find(&mut self, &options.image, &options.shares)?;
        sandbox::apply(&mut self, &mut settings, &options.shares)?;
        let mut program = program::first(&self, (&options, &mut settings), stored.as_ref())?;
        network::apply(&mut self, &mut options)?;
        describe(spec, &mut options, &mut settings);
        let named_nodes = spec.on.len().max(spec.hosts.len() + 1);
        dvs_runtime::preflight::check_sockets(
            &settings,
            options.nodes.map_or(named_nodes, usize::from),
        )?;
        if let Some(stored) = &stored {
            stored.complete(&self, (&mut options, &mut settings), &mut program)?;
        }
        let inherits = spec.vos.has_linux_tree() && stored.is_none() && !spec.minimal_environment;
        let withheld =
            inherits.then(|| environment::withheld(&self.caller.environment, &program.environment));
        let (image, pin) = stored.map(|it| (it.defaults, it.pin)).unwrap_or_default();
        let mut detached = DetachedOptions::default();
        if spec.mode != Mode::Foreground {
            detached = DetachedOptions {
                restart: spec.restart,
                remove_at_end: spec.remove_at_end,
                open_input: spec.program.interactive,
                health: health::resolve(&spec.health, &image, &mut settings)?,
            };
        }
        Settings::update(&mut options, |it| *it = settings)?;
        dvs_runtime::guest::configure(&mut options, &program)?;
        if spec.mode == Mode::Detached {
            dvs_runtime::preflight::preflight(&self.engine.folders.state, &options, &program)?;
        }
        let (Resolver { warnings, anonymous_volumes, .. }, ulimits) = (self, spec.ulimits.clone());
        Ok(Plan {
            options,
            program,
            detached,
            warnings,
            withheld: withheld.unwrap_or_default(),
            anonymous_volumes,
            ulimits,
            _image_pin: pin,
        })
    }

    /// Encrypts or looks up the secrets and configs.
    fn secrets(&self, shares: &[ShareOption]) -> Result<Vec<SecretFile>, Error> {
        let (spec, mut files) = (self.spec, Vec::<SecretFile>::new());
        for secret in spec.secrets.iter().chain(&spec.configs) {
            let target = &secret.mount.target;
            let overlaps = |other: &Path| other.starts_with(target) || target.starts_with(other);
            if files.iter().any(|it| overlaps(&it.mount.target))
                || shares.iter().any(|it| it.path.starts_with(target))
            {
                let why = format!(
                    "{} is the target of a secret or config and of another mount; move one of them",
                    target.display()
                );
                return Err(ErrorKind::InvalidInput.error(why));
            }
            if files.len() + shares.len() >= dvs_api::protocol::MAX_SHARES {
                let why = format!(
                    "more than {} secrets, configs and shares; combine some",
                    dvs_api::protocol::MAX_SHARES
                );
                return Err(ErrorKind::InvalidInput.error(why));
            }
            files.push(self.engine.seal(secret)?);
        }
        let limit =
            if spec.copies > Some(1) { secrets::MAX_REPLICATED } else { secrets::MAX_PLAIN };
        secrets::check_size(&files, limit).map(|()| files)
    }

    /// The home folder, the working directory, the mounts and the image's volumes.
    fn shares(&mut self, stored: Option<&Stored>) -> Result<Vec<ShareOption>, Failure> {
        let (spec, current) = (self.spec, self.current);
        let mut shared = Vec::from_iter(host_view::home_share(self)?);
        match shares::working_directory(current, spec.isolated) {
            _ if stored.is_some() => {}
            // Inside a writable home, a second share would make renames out of it fail.
            Ok(share)
                if shared
                    .iter()
                    .any(|home| home.mode == share.mode && current.starts_with(&home.path)) => {}
            Ok(share) => shared.push(share),
            // With another working directory nothing of the current one was asked for.
            Err(_) if spec.program.workdir.is_some() => {}
            Err(failure) => return Err(failure),
        }
        for share in &spec.volumes {
            let anonymous = stored.and_then(|_| stored::lone_path(self, share));
            shared.push(shares::volume(self, anonymous.as_ref().unwrap_or(share))?);
        }
        for share in spec.long_shares() {
            let target = share.target.clone().unwrap_or_default();
            let failed = |what| Failure::new(format!("the mount at {}: {what}", target.display()));
            shared.push(shares::resolve(self, share).map_err(failed)?);
        }
        if let Some(stored) = stored {
            stored.add_volumes(self, &mut shared)?;
        }
        let tmpfs = sandbox::all_tmpfs(spec);
        if let Some(share) = shared.iter().find(|share| tmpfs.contains_key(share.path.as_path())) {
            return Err(Failure::new(format!(
                "{} is both a tmpfs and a shared folder; move one of them",
                share.path.display()
            )));
        }
        let shared = shares::ordered(shared)?;
        self.anonymous_volumes.retain(|name| shared.iter().any(|share| share.host.ends_with(name)));
        Ok(shared)
    }
}

/// Refuses names and combinations of options that are wrong for any caller.
fn check(spec: &RunSpec) -> Result<(), Failure> {
    spec.name.iter().try_for_each(|name| names::check("container", name))?;
    spec.hostname.iter().try_for_each(|name| names::check("host", name))?;
    crate::copies::check_minimum(spec.copies, spec.min_copies)?;
    crate::copies::check_checkpoints(spec)?;
    let restarts = spec.restart != RestartPolicy::No;
    let has_check =
        spec.health.test.as_ref().is_some_and(|it| *it != crate::spec::HealthTest::Disabled);
    Err(Failure::new(match spec.mode {
        Mode::Foreground if restarts || has_check => {
            "--restart and --health-cmd need a detached container; add -d".into()
        }
        Mode::Detached | Mode::Attached if !spec.hosts.is_empty() => {
            "--hosts starts temporary nodes, and -d needs persistent ones; create a cluster: dvs node add HOST".into()
        }
        _ if spec.remove_at_end && restarts => {
            format!("--rm and --restart {} cannot be used together; remove one", spec.restart)
        }
        _ if spec.publish_everywhere && spec.ports.is_empty() && !spec.publish_all => {
            "--publish-everywhere needs a published port; add one".into()
        }
        _ => return Ok(()),
    }))
}

/// The settings that follow from the specification alone.
fn settings(spec: &RunSpec, has_oci_image: bool) -> Settings {
    let (mut settings, limits) = (Settings::default(), &spec.limits);
    let is_root = |user: &String| user.split(':').all(|it| ["", "0", "root"].contains(&it));
    let needs_users = has_oci_image || !spec.program.user.iter().all(is_root);
    settings.subordinate_ids =
        spec.subordinate_ids.unwrap_or_else(|| needs_users && has_subordinate_ids());
    settings.view_all_nodes = limits.view == View::Dc;
    (settings.total_millicpus, settings.total_memory) =
        (limits.total_millicpus, limits.total_memory);
    (settings.total_pids, settings.cpu_shares) = (limits.total_pids, limits.cpu_shares);
    (settings.no_balance, settings.on) = (spec.no_balance, spec.on.clone());
    settings.retry_lost = spec.retry_lost.unwrap_or(0);
    settings.max_nodes = spec.nodes.and_then(|nodes| nodes.max);
    settings.copies = spec.copies.filter(|copies| *copies > 1);
    settings.min_copies = spec.min_copies.filter(|copies| *copies > 1);
    settings.checkpoint_every = spec.checkpoint_every.map(|it| it.as_millis() as u64);
    settings.rollback = spec.rollback;
    settings.log_limit = crate::syntax::log_options::limit(&spec.log_options);
    settings.project_names.clone_from(&spec.project_names);
    settings
}

/// Fills in the names, nodes and limits.
fn describe(spec: &RunSpec, options: &mut ContainerOptions, settings: &mut Settings) {
    (options.name, options.hostname) = (spec.name.clone(), spec.hostname.clone());
    options.nodes = spec.nodes.map(|nodes| nodes.min).or(guest::default_nodes(spec));
    // A socket of the host needs one node. Options that ask for more lead to a refusal.
    let wants_others = spec.on.len() > 1
        || !spec.hosts.is_empty()
        || spec.place.is_some_and(|it| it != Policy::Home)
        || spec.publish_everywhere;
    if !settings.sockets.is_empty() && !wants_others {
        options.nodes.get_or_insert(1);
    }
    options.placement = spec.place.unwrap_or_default();
    (options.millicpus, options.memory, options.pids) =
        (spec.limits.millicpus, spec.limits.memory, spec.limits.pids);
    (options.stop_signal, options.stop_seconds) = (spec.stop_signal, spec.stop_timeout);
    for label in &spec.labels {
        options.labels.retain(|(name, _)| *name != label.0);
        options.labels.push(label.clone());
    }
    // A program on a second node would end with that node.
    if settings.copies.is_some()
        && spec.nodes.is_none()
        && spec.place.is_none()
        && spec.instances.is_none()
    {
        (options.nodes, options.placement) =
            ((!spec.publish_everywhere).then_some(1), Policy::Home);
        settings.no_balance = true;
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn engine() -> Engine {
        let folders =
            dvs_store::folders::Folders { run: "/state/run".into(), state: "/state".into() };
        Engine::new(folders, |warning| panic!("{warning}"))
    }

    pub(super) fn with_resolver<T>(
        spec: &RunSpec,
        directory: &str,
        work: impl FnOnce(&mut Resolver<'_>) -> T,
    ) -> T {
        work(&mut Resolver::new(&engine(), spec, &Caller::in_directory(directory)).unwrap())
    }

    #[test]
    fn a_plan_depends_on_its_caller_and_not_on_this_process() {
        let mut caller = Caller { umask: 0o027, ..Caller::in_directory("/usr/share") };
        caller.environment =
            [("CC", "clang"), ("LANG", "C")].map(|it| (it.0.into(), it.1.into())).into();
        let words = ["--volume=./doc:/doc", "--", "true"].map(String::from);
        let mut spec = RunSpec::from_words(&words).unwrap();
        let variables = |plan: &Plan| {
            Vec::from_iter(
                plan.program
                    .environment
                    .iter()
                    .map(|it| String::from_utf8_lossy(&it.0).into_owned()),
            )
        };
        let plan = engine().resolve(&spec, &caller).unwrap();
        assert_eq!(plan.options.shares[0].host, Path::new("/usr/share/doc"));
        assert_eq!(
            (plan.program.umask, plan.program.directory.as_deref()),
            (0o027, Some(Path::new("/usr/share")))
        );
        assert_eq!(variables(&plan)[..2], ["CC=clang", "LANG=C"]);
        spec.minimal_environment = true;
        assert_eq!(variables(&engine().resolve(&spec, &caller).unwrap())[0], "LANG=C");
        spec.hostname = Some("no good".into());
        assert_eq!(engine().resolve(&spec, &caller).unwrap_err().kind, ErrorKind::InvalidInput);
    }
}
