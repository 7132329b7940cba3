//! Carries out a [`Plan`].

use crate::syntax::named_signals::LIMITS;
use crate::volumes::volume_name;
use crate::{Engine, Plan};
use dvs_api::client::Client;
use dvs_api::error::reason;
use dvs_api::manage::{ManageRequest, RestartPolicy};
use dvs_api::protocol::{Request, Response, ShareOption};
use dvs_api::settings::Settings;
use dvs_api::{Error, Failure};

impl Engine {
    /// Creates and starts a detached container with `home` as its home, and returns its name. If that fails, its
    /// anonymous volumes are removed.
    pub fn start(&self, home: &Client, mut plan: Plan) -> Result<String, Error> {
        self.launch(home, &mut plan).inspect_err(|_| self.remove_anonymous_volumes(&plan))
    }

    fn launch(&self, home: &Client, plan: &mut Plan) -> Result<String, Error> {
        self.check_node(home, plan)?;
        self.prepare_shares(plan)?;
        let Plan { options, program, detached, .. } = plan;
        let stays_down = Settings::of(options)?.copies.is_some()
            && detached.restart == RestartPolicy::No
            && !detached.remove_at_end;
        home.be_patient()?;
        let request = ManageRequest::Run(
            options.clone().into(),
            program.clone().into(),
            detached.clone().into(),
        );
        match home.call(&Request::Manage(request))? {
            Response::Started { container, warnings, .. } => {
                warnings.iter().for_each(|warning| self.warn(warning));
                if stays_down {
                    self.warn(&format!(
                        "{container} keeps its files but stays stopped if its home is lost; to have it start: dvs update --restart unless-stopped {container}"
                    ));
                }
                Ok(container)
            }
            other => Err(home.unexpected(&other).into()),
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
                    if value == u64::MAX { "unlimited".into() } else { u64::to_string(&value) }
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
