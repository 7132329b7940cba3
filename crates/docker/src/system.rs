//! What the server says about itself and its host.

use crate::containers::list;
use crate::http::{API_VERSION, Reply, Request, Result};
use crate::{Api, images, long_id, volumes};
use dvs_api::manage::ContainerState;
use dvs_image::manifest::Platform;
use dvs_store::usage;
use serde_json::{Value, json};

/// Clients decide by this what they may use. Docker 25 is the release with this API version.
const VERSION: &str = concat!("25.0.0+dvs.", env!("CARGO_PKG_VERSION"));
const MIN_API_VERSION: &str = "1.24";

fn kernel(name: &str) -> String {
    std::fs::read_to_string(format!("/proc/sys/kernel/{name}")).unwrap_or_default().trim().into()
}

pub(crate) fn ping(request: &mut Request) -> Result<Reply> {
    request.stream("text/plain; charset=utf-8").send(b"OK".into())?;
    Ok(Reply::Streamed)
}

pub(crate) fn version() -> Result<Reply> {
    let details = json!({
        "ApiVersion": API_VERSION,
        "MinAPIVersion": MIN_API_VERSION,
        "Os": "linux",
        "Arch": Platform::default().to_string().split('/').nth(1),
        "KernelVersion": kernel("osrelease"),
    });
    let mut version = details.clone();
    version["Version"] = VERSION.into();
    version["Platform"] = json!({ "Name": concat!("DVS ", env!("CARGO_PKG_VERSION")) });
    version["Components"] = json!([{ "Name": "Engine", "Version": VERSION, "Details": details }]);
    Reply::json(version)
}

pub(crate) fn info(api: &Api) -> Result<Reply> {
    let (containers, node) = (api.containers()?, api.engine.first_daemon()?.node()?);
    let count = |state| containers.iter().filter(|it| it.details.state == state).count();
    let (running, paused) = (count(ContainerState::Running), count(ContainerState::Paused));
    let (state, is_rootless) =
        (&api.engine.folders.state, dvs_sys::process::effective_ids().0 != 0);
    let security =
        ["name=seccomp,profile=builtin"].into_iter().chain(is_rootless.then_some("name=rootless"));
    Reply::json(json!({
        "ID": long_id(&format!("{} {}", kernel("hostname"), state.display())),
        "Name": kernel("hostname"),
        "ServerVersion": VERSION,
        "Containers": containers.len(),
        "ContainersRunning": running,
        "ContainersPaused": paused,
        "ContainersStopped": containers.len() - running - paused,
        "Images": images::all(api)?.len(),
        "Driver": "dvs",
        "DockerRootDir": state.to_string_lossy(),
        "LoggingDriver": "json-file",
        "Plugins": { "Volume": ["local"], "Network": ["bridge", "host", "null"], "Log": ["json-file"] },
        "DefaultRuntime": "dvs",
        "Runtimes": { "dvs": {} },
        "OperatingSystem": "DVS",
        "OSType": "linux",
        "Architecture": std::env::consts::ARCH,
        "KernelVersion": node.kernel,
        "NCPU": node.millicpus.div_ceil(1000),
        "MemTotal": node.memory,
        "SystemTime": dvs_engine::syntax::times::shown(dvs_sys::clock::real()),
        "IndexServerAddress": "https://index.docker.io/v1/",
        "SecurityOptions": Vec::from_iter(security),
        "Swarm": { "LocalNodeState": "inactive" },
        "Labels": [],
        "ExperimentalBuild": false,
    }))
}

pub(crate) fn disk_usage(api: &Api) -> Result<Reply> {
    let (containers, store) = (api.containers()?, api.engine.images());
    let images = images::all(api)?;
    let cache: u64 = store.build_cache_paths()?.iter().map(|it| usage::disk_usage(it)).sum();
    let layers = std::collections::BTreeMap::from_iter(
        images.iter().flat_map(|it| &it.image.manifest.layers).map(|it| (&it.digest, it.size)),
    );
    let cache_entry =
        json!({ "ID": images::BUILD_CACHE, "Type": "regular", "Size": cache, "InUse": false });
    Reply::json(json!({
        "LayersSize": layers.values().sum::<u64>(),
        "Images": Value::from_iter(images.iter().map(|it| it.summary(&images, &containers))),
        "Containers": Value::from_iter(containers.iter().map(|it| list::summary(api, it, true))),
        "Volumes": Value::from_iter(volumes::all(api)?.iter().map(|it| it.with_usage(api, &containers))),
        "BuildCache": Vec::from_iter((cache > 0).then_some(cache_entry)),
    }))
}
