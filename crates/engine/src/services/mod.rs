//! Creates and updates services.

pub mod deployment;
pub mod status;
mod template;

use crate::images::{OCI_PREFIX, PullPolicy};
use crate::volumes::{ANONYMOUS_PREFIX, volume_name};
use crate::{Caller, Engine, Plan, RunSpec};
use dvs_api::client::Client;
use dvs_api::image::ContainerImage;
use dvs_api::manage::RestartPolicy;
use dvs_api::protocol::{NetworkOption, ShareMode};
use dvs_api::service::{Edit, Overview, Rollout, Service, Spec, Template};
use dvs_api::settings::Settings;
use dvs_api::{Error, ErrorKind, Failure};
use std::path::Path;

/// A service whose settings are being changed.
pub struct ServiceUpdate {
    /// Its replicas' containers.
    pub container: RunSpec,
    /// Their number, placement and update policy.
    pub spec: Spec,
    /// The image's name is looked up again. Otherwise the replicas keep their image, whatever its name means by now.
    pub resolves_image: bool,
    /// The replicas are replaced even if nothing has changed.
    pub is_forced: bool,
    service: Service,
    template: Template,
    original: RunSpec,
    image: Option<ContainerImage>,
}

impl Engine {
    /// All services; none if no node runs.
    pub fn services(&self) -> Result<Overview, Failure> {
        if self.folders.live_nodes().is_empty() {
            return Ok(Overview { revision: 1, ..Overview::default() });
        }
        Ok(Client::question(&self.daemon_folder()?, |client| Ok(client.services()?))?.1)
    }

    /// Records a new service, and starts a node if none runs. The replicas start in the background.
    pub fn create_service(
        &self,
        name: &str,
        container: &RunSpec,
        mut spec: Spec,
        caller: &Caller,
    ) -> Result<Service, Error> {
        let container = RunSpec { minimal_environment: true, ..container.clone() };
        let mut plan = self.resolve(&container, caller)?;
        let template = self.template(name, (&container, caller), &mut plan, &mut spec)?;
        plan.warnings.iter().for_each(|warning| self.warn(warning));
        self.warn_of_local_volumes(name, &spec, &plan);
        self.ensure_nodes(1, &[])?;
        self.edit_service(name, Edit::Create(Box::new(spec), template))
    }

    /// Records a change of a service, and returns the service after it.
    pub fn edit_service(&self, name: &str, edit: Edit) -> Result<Service, Error> {
        if let Edit::Create(_, template) | Edit::Update { template: Some(template), .. } = &edit {
            self.spread_keys(&dvs_daemon::portable::peek(&template.record)?.options)?;
        }
        self.first_daemon()?.edit_service(name, edit)?.get(name).cloned()
    }

    /// The options of a service's current replicas, with the paths of the host that made them.
    pub fn replica_options(
        &self,
        service: &Service,
    ) -> Result<dvs_api::protocol::ContainerOptions, Error> {
        Ok(dvs_daemon::portable::peek(&self.first_daemon()?.template(service)?.record)?.options)
    }

    /// Reads the settings of a service, for [`Engine::update_service`].
    pub fn begin_service_update(&self, name: &str) -> Result<ServiceUpdate, Error> {
        let service =
            self.services().map_err(|it| ErrorKind::Unavailable.wrap(it))?.get(name)?.clone();
        let template = self.first_daemon()?.template(&service)?;
        let record = dvs_daemon::portable::peek(&template.record)?;
        let original = template::decode(&template, &record)?;
        Ok(ServiceUpdate {
            container: original.clone(),
            spec: service.current.spec.clone(),
            resolves_image: false,
            is_forced: false,
            image: Settings::of(&record.options)?.image,
            service,
            template,
            original,
        })
    }

    /// Records an update. It fails if the service has changed since the update began.
    pub fn update_service(
        &self,
        mut update: ServiceUpdate,
        caller: &Caller,
    ) -> Result<Service, Error> {
        let rebuilt = self.rebuild(&mut update, caller)?;
        let ServiceUpdate { spec, is_forced, service, template, .. } = update;
        let (rebuilt, _plan) = rebuilt.unzip();
        let needs_replicas = is_forced || spec.reservation != service.current.spec.reservation;
        let template = rebuilt.or(needs_replicas.then_some(template));
        if spec.is_global() != service.current.spec.is_global() {
            let why = format!(
                "the mode of service {} cannot be changed; remove it and create it again",
                service.name
            );
            return Err(ErrorKind::InvalidInput.error(why));
        }
        // A repeated command must not overwrite the version that a rollback returns to.
        let edit = if template.is_none()
            && spec == service.current.spec
            && service.rollout != Rollout::Paused
        {
            if spec.is_global() {
                return Ok(service);
            }
            Edit::Scale(spec.scaling.min, spec.scaling.max)
        } else {
            Edit::Update { edits: service.edits, spec: Box::new(spec), template }
        };
        self.edit_service(&service.name, edit)
    }

    /// The new template; `None` if the container and its image are as before.
    fn rebuild(
        &self,
        update: &mut ServiceUpdate,
        caller: &Caller,
    ) -> Result<Option<(Template, Plan)>, Error> {
        let ServiceUpdate {
            container,
            spec,
            resolves_image,
            service,
            template,
            original,
            image,
            ..
        } = update;
        let (name, is_unchanged) = (&service.name, container == original);
        if is_unchanged && !*resolves_image {
            return Ok(None);
        }
        let mut caller = caller.clone();
        if Path::new(&template.directory).is_dir() {
            caller.directory = Ok(template.directory.clone().into());
        } else if image.is_none() {
            return Err(ErrorKind::Conflict.error(format!(
                "service {name} uses the folder {}; update it on a host that has that",
                template.directory
            )));
        }
        let mut plan = match image.as_ref().filter(|_| !*resolves_image) {
            Some(image) => self.resolve_with_image(container, &caller, (&image.name, &image.id))?,
            None => self.resolve(container, &caller)?,
        };
        if is_unchanged
            && Settings::of(&plan.options)?.image.map(|it| it.id)
                == image.as_ref().map(|it| it.id.clone())
        {
            return Ok(None);
        }
        plan.warnings.iter().for_each(|warning| self.warn(warning));
        Ok(Some((self.template(name, (container, &caller), &mut plan, spec)?, plan)))
    }

    /// Like [`Engine::resolve`], but with this image under this name, whatever the name means by now.
    pub fn resolve_with_image(
        &self,
        spec: &RunSpec,
        caller: &Caller,
        (name, id): (&str, &dvs_image::Digest),
    ) -> Result<Plan, Error> {
        let image = Some(format!("{OCI_PREFIX}{id}").into());
        let mut plan =
            self.resolve(&RunSpec { image, pull: PullPolicy::Never, ..spec.clone() }, caller)?;
        Settings::update(&mut plan.options, |it| {
            it.image.iter_mut().for_each(|it| it.name = name.into());
        })?;
        Ok(plan)
    }

    /// Makes the template for a plan that `origin` has resolved to. Moves its ports and aliases to `spec`, and checks both.
    pub fn template(
        &self,
        name: &str,
        origin: (&RunSpec, &Caller),
        plan: &mut Plan,
        spec: &mut Spec,
    ) -> Result<Template, Error> {
        let refuse =
            |why: &str| Err(ErrorKind::InvalidInput.error(format!("service {name}: {why}")));
        let (state, options) = (&self.folders.state, &mut plan.options);
        if options.image.snapshot().is_some() {
            return refuse("a snapshot exists on one host only; make an image with dvs commit");
        }
        if Settings::of(options)?.copies.is_some() {
            return refuse("replicas have no copies; keep the data in a replicated volume");
        }
        if let Some(network) =
            options.networks.iter().find(|it| dvs_store::networks::is_local(state, it))
        {
            return refuse(&format!(
                "network {network} ends at this host, but replicas run on any; make one for the cluster with dvs network create"
            ));
        }
        let too_large = crate::secrets::check_size(
            &Settings::of(options)?.secrets,
            crate::secrets::MAX_REPLICATED,
        );
        if let Err(error) = too_large {
            return refuse(&error.failure.message);
        }
        let anonymous = options.anonymous_volumes();
        let writable = options.shares.iter().filter(|it| it.mode == ShareMode::ReadWrite);
        let writable = writable.filter_map(|it| volume_name(it, state));
        let named = Vec::from_iter(writable.filter(|name| anonymous.iter().all(|it| it != name)));
        if named.iter().any(|name| name.starts_with(ANONYMOUS_PREFIX)) {
            return refuse("an anonymous volume needs an OCI image; name the volume");
        }
        spec.is_exclusive = !named.is_empty() || options.network == NetworkOption::Host;
        self.attach_volumes(options)?;
        spec.is_singleton = Settings::of(options)?.needs_fence();
        spec.image = options.image_name();
        spec.set_user_labels(options.user_labels().cloned());
        (spec.ports, spec.aliases) =
            (std::mem::take(&mut options.ports), std::mem::take(&mut options.aliases));
        spec.networks.clone_from(&options.networks);
        spec.check(name).map_err(|failure| ErrorKind::InvalidInput.wrap(failure))?;
        (options.nodes, plan.detached.restart) = (options.nodes.or(Some(1)), RestartPolicy::No);
        Ok(template::encode(state, origin.0, origin.1, plan)?)
    }

    /// Warns that the volumes of a new service tie its replicas to their hosts.
    pub fn warn_of_local_volumes(&self, name: &str, spec: &Spec, plan: &Plan) {
        if spec.is_exclusive
            && plan.options.network != NetworkOption::Host
            && !spec.is_singleton
            && spec.constraints.is_empty()
            && !self.other_members().is_empty()
        {
            self.warn(&format!(
                "service {name} gets a separate volume on each host, and each replica waits while its host is down or drained; a volume with --copies follows its replica"
            ));
        }
    }
}
