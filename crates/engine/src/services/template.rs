//! Turns the arguments of `dvs run` into a service's template, and into the parts of its specification that follow.

use crate::arguments::verbs::Verb;
use crate::arguments::{Command, CommandLine};
use crate::failure::{Failure, of_clap, of_file};
use crate::run::detached::{self, Parts};
use crate::run::shares::volume_name;
use clap::Parser;
use dvs_api::image::ContainerImage;
use dvs_api::manage::RestartPolicy;
use dvs_api::protocol::{NetworkOption, ShareMode};
use dvs_api::service::{Spec, Template};
use dvs_api::settings::Settings;
use dvs_store::folders::Folders;
use dvs_store::record::Record;

/// What `dvs run -d` would ask for. With `pinned`, the image is that one, whatever its name means by now.
pub(super) fn parse(
    words: &[String],
    pinned: Option<&ContainerImage>,
    is_quiet: bool,
) -> Result<Parts, Failure> {
    let line = ["dvs", "run", "--detach"].into_iter().chain(words.iter().map(String::as_str));
    let line = CommandLine::try_parse_from(line)
        .map_err(|error| Failure::new(of_clap(&error).replace("dvs run", "dvs service create")))?;
    let Command::Verb(Verb::Run(mut arguments)) = line.command else {
        return Err(Failure::new("these are no arguments of dvs run"));
    };
    arguments.quiet = is_quiet;
    if let Some(image) = pinned {
        (arguments.image, arguments.pull) =
            (format!("{}{}", crate::run::image::OCI_PREFIX, image.id).into(), None);
    }
    let (mut options, mut program, detached) = detached::request(&arguments)?;
    Settings::update(&mut options, |it| {
        it.image
            .iter_mut()
            .zip(pinned)
            .for_each(|(image, pinned)| image.name.clone_from(&pinned.name));
    })?;
    let named = words.iter().filter_map(|word| word.strip_prefix("--env=")?.split('=').next());
    detached::forget_caller(&options, &mut program, named)?;
    dvs_runtime::preflight::preflight(&Folders::of_process().state, &options, &program)?;
    Ok((options, program, detached))
}

/// Moves ports and aliases from the container to the specification, and checks both.
pub(crate) fn build(
    name: &str,
    (mut options, program, mut detached): Parts,
    arguments: Vec<String>,
    spec: &mut Spec,
) -> Result<Template, Failure> {
    let refuse = |why: &str| Err(Failure::new(format!("service {name}: {why}")));
    let (state, anonymous) = (Folders::of_process().state, options.anonymous_volumes());
    if options.image.snapshot().is_some() {
        return refuse("a snapshot exists on one host only; make an image with dvs commit");
    }
    if Settings::of(&options)?.copies.is_some() {
        return refuse("replicas have no copies; keep the data in a replicated volume");
    }
    let writable = options
        .shares
        .iter()
        .filter(|it| it.mode == ShareMode::ReadWrite)
        .filter_map(|it| volume_name(it, &state));
    let named = Vec::from_iter(writable.filter(|name| anonymous.iter().all(|it| it != name)));
    if named.iter().any(|name| name.starts_with("anonymous-")) {
        return refuse("an anonymous volume needs an OCI image; name the volume");
    }
    spec.is_exclusive = !named.is_empty() || options.network == NetworkOption::Host;
    crate::copies::volumes::attach(&mut options)?;
    spec.is_singleton = Settings::of(&options)?.needs_fence();
    (spec.image, spec.labels) = (options.image_name(), options.user_labels().cloned().collect());
    (spec.ports, spec.aliases) =
        (std::mem::take(&mut options.ports), std::mem::take(&mut options.aliases));
    spec.networks.clone_from(&options.networks);
    spec.check(name)?;
    (options.nodes, detached.restart) = (options.nodes.or(Some(1)), RestartPolicy::No);
    let directory = std::env::current_dir().map_err(of_file("."))?.display().to_string();
    let record = dvs_daemon::portable::export(
        &state,
        &Record { options, program, detached, ..Record::default() },
    )?;
    Ok(Template { arguments, directory, record })
}

/// The template for edited words; `None` if they and the image are as before.
pub(super) fn rebuild(
    name: &str,
    before: &Template,
    words: Vec<String>,
    (resolves_image, is_quiet): (bool, bool),
    spec: &mut Spec,
) -> Result<Option<Template>, Failure> {
    if words == before.arguments && !resolves_image {
        return Ok(None);
    }
    let record = dvs_daemon::portable::peek(&before.record)?;
    let image = Settings::of(&record.options)?.image;
    if std::env::set_current_dir(&before.directory).is_err() && image.is_none() {
        return Err(Failure::new(format!(
            "service {name} uses the folder {}; update it on a host that has that",
            before.directory
        )));
    }
    let mut parts = parse(&words, image.as_ref().filter(|_| !resolves_image), is_quiet)?;
    // Compose can give a health check that needs no shell, which the flags cannot express.
    if parts.2.health.as_ref().map(|it| &it.command)
        == record.detached.health.as_ref().map(|it| &it.command)
    {
        let arguments = Settings::of(&record.options)?.health_arguments;
        Settings::update(&mut parts.0, |it| it.health_arguments = arguments)?;
    }
    let is_same = words == before.arguments
        && Settings::of(&parts.0)?.image.map(|it| it.id) == image.map(|it| it.id);
    (!is_same).then(|| build(name, parts, words, spec)).transpose()
}

/// Warns if a new service may run on a host that lacks the data of its volumes.
pub(crate) fn warn_of_local_volumes(name: &str, spec: &Spec, template: &Template) {
    let has_own_network = dvs_daemon::portable::peek(&template.record)
        .is_ok_and(|it| it.options.network != NetworkOption::Host);
    if spec.is_exclusive
        && has_own_network
        && !spec.is_singleton
        && spec.constraints.is_empty()
        && !crate::cluster::members::others().is_empty()
    {
        crate::failure::print_warning(&format!(
            "service {name} gets a separate volume on each host; to keep it with its data, add a constraint or use a volume with --copies"
        ));
    }
}
