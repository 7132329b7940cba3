//! `POST /containers/create`.

use super::labels::Features;
use super::spec::{self, Translation};
use super::{CREATED, REQUEST_LABEL, mounts, position};
use crate::http::{Problem, Reply, Request, Result};
use crate::{Api, fields, images, networks, volumes};
use dvs_api::guest::Vos;
use dvs_api::protocol::WindowSize;
use dvs_api::settings::Settings;
use dvs_engine::daemons::{check_node_count, home};
use dvs_engine::images::{OCI_PREFIX, PullPolicy};
use dvs_engine::spec::Network;
use dvs_engine::{Caller, Plan};
use dvs_image::config::Defaults;
use dvs_image::manifest::Platform;
use serde_json::{Value, json};

/// The image of guests that run a file of the host.
const HOST_IMAGE: &str = "host";

/// A caller without variables. A terminal gets Docker's type.
pub(super) fn caller(has_terminal: bool) -> Caller {
    let mut caller = Caller::in_directory("/");
    caller.environment.extend(has_terminal.then(|| ("TERM".into(), "xterm".into())));
    caller
}

/// The size of a new terminal, from Docker's height and width.
pub(super) fn console_size(size: Option<&[usize]>) -> Option<WindowSize> {
    let &[rows @ (1..), columns @ (1..)] = size? else { return None };
    Some(WindowSize { rows: rows.try_into().ok()?, columns: columns.try_into().ok()? })
}

pub(crate) fn create(api: &Api, request: &mut Request) -> Result<Reply> {
    let mut json = request.json()?;
    let body = spec::parse(&mut json)?;
    let platform = request.query.parsed::<Platform>("platform")?;
    platform.iter().try_for_each(Platform::check_native).map_err(Problem::invalid)?;
    let features =
        Features::of_container(&body.labels.clone().unwrap_or_default().into_iter().collect())?;
    let image = body.image.as_deref().filter(|it| !it.is_empty());
    let image = image.ok_or_else(|| Problem::invalid("Image is missing"))?;
    let defaults = match features.vos {
        Vos::Linux => images::obtain(api, image)?.configuration.config,
        _ if image == HOST_IMAGE => Defaults::default(),
        _ => {
            return Err(Problem::invalid(format!(
                "the label dvs.vos: this guest runs no OCI image; give the image {HOST_IMAGE}"
            )));
        }
    };
    let Translation { mut spec, entrypoint, command, mut warnings } =
        spec::translate(&body, &features, &defaults)?;
    spec.image = (features.vos == Vos::Linux).then(|| format!("{OCI_PREFIX}{image}").into());
    spec.pull = PullPolicy::Never;

    let containers = api.containers()?;
    spec.name = request.query.get("name").map(|it| it.trim_start_matches('/').to_owned());
    if let Some(other) = containers.iter().find(|it| Some(it.name()) == spec.name.as_deref()) {
        return Err(Problem::conflict(format!(
            "the container name \"/{}\" is already in use by container \"{}\"; remove or rename that one",
            other.name(),
            other.id
        )));
    }
    for network in &mut spec.networks {
        if let Network::Named(word) = network {
            // A status of 404 would make clients pull the image.
            let name = networks::resolve(api, &containers, word)
                .map_err(|it| Problem::invalid(it.message))?;
            *network = name.parse().map_err(Problem::invalid)?;
        }
    }
    spec.networks.dedup();
    let host = body.host_config.clone().unwrap_or_default();
    for word in host.volumes_from.iter().flatten() {
        let (word, mode) = word.split_once(':').unwrap_or((word, ""));
        let index = position(&containers, word)?.ok_or_else(|| {
            Problem::invalid(format!("VolumesFrom: no container is called {word}"))
        })?;
        mounts::inherit(api, &containers[index], mode, &mut spec)?;
    }
    mounts::add_anonymous(body.volumes.as_deref().unwrap_or_default(), &mut spec)?;

    let mut plan = api
        .engine
        .resolve(&spec, &caller(spec.program.tty && defaults.variable("TERM").is_none()))?;
    let unset = Vec::from_iter(body.env.iter().flatten().filter(|it| !it.contains('=')));
    plan.program
        .environment
        .retain(|it| !unset.iter().any(|name| it.0.starts_with(format!("{name}=").as_bytes())));
    plan.program.terminal = plan
        .program
        .terminal
        .map(|size| console_size(host.console_size.as_deref()).unwrap_or(size));
    Settings::update(&mut plan.options, |it| {
        it.input_once = spec.program.interactive && body.stdin_once == Some(true);
    })?;
    (json["Entrypoint"], json["Cmd"], json["Env"]) =
        (json!(entrypoint), json!(command), json!(unset));
    record_request(json, &mut plan);
    warnings.append(&mut plan.warnings);

    let (client, node) = home(api.engine.permanent_nodes()?).map_err(Problem::unavailable)?;
    check_node_count(plan.options.nodes.unwrap_or(1), node.linked.len() + 1)?;
    for (name, labels) in mounts::labelled_volumes(&host) {
        volumes::ensure(api, name, labels, spec.copies)?;
    }
    let (created, more) = api.collect_warnings(|engine| engine.create(&client, plan));
    warnings.extend(more);
    Reply::created(json!({ "Id": api.container(&created?)?.id, "Warnings": warnings }))
}

/// Stores what `inspect` repeats, without the fields that the plan has or that are unset.
fn record_request(mut request: Value, plan: &mut Plan) {
    for (pointer, stays) in
        [("/HostConfig", &["Tmpfs", "PortBindings"]), ("", &["ExposedPorts", "Volumes"])]
    {
        if let Some(Value::Object(fields)) = request.pointer_mut(pointer) {
            fields.retain(|key, value| {
                stays.contains(&key.as_str()) && !value.is_null()
                    || key == "HostConfig"
                    || !fields::is_unset(value)
            });
            fields.remove("Labels");
        }
    }
    request[CREATED] = dvs_sys::clock::real().into();
    plan.options.labels.push((REQUEST_LABEL.into(), request.to_string()));
}
