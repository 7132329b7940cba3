//! Carries out a [`Plan`].

use crate::syntax::named_signals::LIMITS;
use crate::volumes::volume_name;
use crate::{Engine, Plan};
use dvs_api::client::Client;
use dvs_api::deploy::{DeployRequest, Deployment};
use dvs_api::error::reason;
use dvs_api::manage::{DetachedOptions, ManageRequest, RestartPolicy};
use dvs_api::protocol::Text;
use dvs_api::protocol::{ContainerOptions, ProgramOptions, Request, Response, ShareOption};
use dvs_api::settings::Settings;
use dvs_api::{Error, ErrorKind, Failure};
use dvs_daemon::portable;

type Launch = fn(Box<ContainerOptions>, Box<ProgramOptions>, Box<DetachedOptions>) -> ManageRequest;

impl Engine {
    /// Creates and starts a detached container with `home` as its home, and returns its name. If that fails, its
    /// anonymous volumes are removed.
    pub fn start(&self, home: &Client, mut plan: Plan) -> Result<String, Error> {
        self.launch(home, &mut plan, ManageRequest::Run)
            .inspect_err(|_| self.remove_anonymous_volumes(&plan))
    }

    /// Like [`Engine::start`], but the container stays in the state `created`.
    pub fn create(&self, home: &Client, mut plan: Plan) -> Result<String, Error> {
        let created = self.launch(home, &mut plan, ManageRequest::Create);
        created.inspect_err(|_| self.remove_anonymous_volumes(&plan))
    }

    fn launch(&self, home: &Client, plan: &mut Plan, request: Launch) -> Result<String, Error> {
        self.check_node(home, plan)?;
        self.prepare_shares(plan)?;
        home.be_patient()?;
        let Plan { options, program, detached, .. } = plan;
        let request =
            request(options.clone().into(), program.clone().into(), detached.clone().into());
        match home.call(&Request::Manage(request))? {
            Response::Started { container, warnings, .. } => {
                self.report_start(&container, plan, &warnings);
                Ok(container)
            }
            other => Err(home.unexpected(&other).into()),
        }
    }

    /// Starts a named container on any node of the cluster, also with fewer copies while hosts are down.
    ///
    /// With `replaces`, that container of the node is stopped only when the new one is ready to start. It runs again
    /// if the new one does not start or get healthy. The node completes this even if the caller ends.
    pub fn deploy(
        &self,
        home: &Client,
        plan: &mut Plan,
        replaces: Option<(&str, Option<u32>)>,
    ) -> Result<(), Error> {
        let is_local = home.remote().is_none();
        // A daemon of an earlier release can do this much.
        if is_local && replaces.is_none() && Settings::of(&plan.options)?.copies.is_none() {
            return self.launch(home, plan, ManageRequest::Run).map(drop);
        }
        self.check_node(home, plan)?;
        self.attach_volumes(&mut plan.options)?;
        self.spread_keys(&plan.options)?;
        home.be_patient()?;
        let deployment = Deployment {
            record: self.export(plan, home)?,
            is_local,
            replaces: replaces.map(|it| it.0.into()),
            stop_seconds: replaces.and_then(|it| it.1),
        };
        let warnings: Vec<String> = home.deploy(DeployRequest::Start(deployment))?;
        self.report_start(plan.options.name.as_deref().unwrap_or_default(), plan, &warnings);
        Ok(())
    }

    /// Has another host fetch what a plan needs, and check that it could create the container.
    pub fn stage(&self, node: &Client, plan: &Plan) -> Result<(), Error> {
        node.be_patient()?;
        node.deploy(DeployRequest::Check(self.export(plan, node)?))
    }

    fn export(&self, plan: &Plan, to: &Client) -> Result<Text, Error> {
        if let Some(node) = to.remote().filter(|_| plan.options.image.snapshot().is_some()) {
            let why = format!(
                "a snapshot exists on one host only; run this on node {node}, or make an image with dvs commit"
            );
            return Err(ErrorKind::InvalidInput.error(why));
        }
        Ok(portable::export(&self.folders.state, &plan.record())?)
    }

    /// Gives the other members the keys for a container's secrets, so that they outlive this host.
    pub(crate) fn spread_keys(&self, options: &ContainerOptions) -> Result<(), Failure> {
        if Settings::of(options)?.secrets.is_empty() {
            Ok(())
        } else {
            self.exchange_keys().map(drop)
        }
    }

    fn report_start(&self, name: &str, Plan { options, detached, .. }: &Plan, warnings: &[String]) {
        warnings.iter().for_each(|warning| self.warn(warning));
        let has_copies = Settings::of(options)
            .is_ok_and(|it| it.copies.is_some() && it.checkpoint_every.is_none());
        if has_copies && detached.restart == RestartPolicy::No && !detached.remove_at_end {
            self.warn(&format!(
                "{name} keeps its files but stays stopped if its home is lost; to have it start: dvs update --restart unless-stopped {name}"
            ));
        }
    }

    /// Checks that a node knows all of a plan's settings, and warns of the limits that it will lower.
    pub fn check_node(&self, node: &Client, plan: &Plan) -> Result<(), Failure> {
        for &(resource, soft, hard) in plan.ulimits.iter().filter(|_| node.remote().is_none()) {
            if let Ok(node) = node.node()
                && let Ok((_, most)) = dvs_sys::process::prlimit(node.pid, resource, None)
                && let Some((name, _)) = LIMITS.iter().find(|it| it.1 == resource && most < hard)
            {
                let shown = |value| {
                    if value == u64::MAX { "-1".into() } else { u64::to_string(&value) }
                };
                let soft = if soft == hard { String::new() } else { shown(soft) + ":" };
                self.warn(&format!(
                    "--ulimit {name}={soft}{} is lowered to {most}, the hard limit of node {}",
                    shown(hard),
                    node.name
                ));
            }
        }
        Settings::check_support(node, &plan.options)
    }

    /// Creates the missing volumes and host folders of a plan, and gives empty volumes the files of its image.
    pub fn prepare_shares(&self, plan: &mut Plan) -> Result<(), Error> {
        self.attach_volumes(&mut plan.options)?;
        self.create_host_folders(&plan.options.shares)?;
        Ok(dvs_image::volume::populate_all(&self.folders.state, &plan.options)?)
    }

    /// Creates the host folders that resolution has allowed to be missing.
    pub fn create_host_folders(&self, shares: &[ShareOption]) -> Result<(), Failure> {
        let is_missing =
            |it: &&ShareOption| !it.host.exists() && volume_name(it, &self.folders.state).is_none();
        shares.iter().filter(is_missing).try_for_each(|ShareOption { host, .. }| {
            std::fs::create_dir_all(host).map_err(|error| {
                Failure::new(format!("making {}: {}", host.display(), reason(&error)))
            })
        })
    }
}
