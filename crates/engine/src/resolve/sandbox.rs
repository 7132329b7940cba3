//! Resolves tmpfs mounts, host names and capabilities.

use super::Resolver;
use crate::RunSpec;
use crate::syntax::mounts::Mount;
use dvs_api::Failure;
use dvs_api::protocol::{MAX_SHARES, ShareOption};
use dvs_api::settings::{Settings, Tmpfs};
use dvs_container::options::DEFAULT_CAPABILITIES;
use std::collections::BTreeMap;
use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};

/// The tmpfs mounts by path; of two at one path the later one counts.
pub(super) fn all_tmpfs(spec: &RunSpec) -> BTreeMap<&Path, &Tmpfs> {
    let long = spec
        .mounts
        .iter()
        .filter_map(|it| if let Mount::Tmpfs(tmpfs) = it { Some(tmpfs) } else { None });
    spec.tmpfs.iter().chain(long).map(|tmpfs| (tmpfs.path.as_path(), tmpfs)).collect()
}

/// Fills in the settings of a container with these shares. The host view must be set already.
pub(super) fn apply(
    Resolver { spec, warnings, .. }: &mut Resolver<'_>,
    settings: &mut Settings,
    shares: &[ShareOption],
) -> Result<(), Failure> {
    let view = &settings.host_view;
    let implicit = view.toolchains.iter().chain(&view.programs).chain(&view.repositories);
    let secrets = settings.secrets.iter().map(|it| &it.mount.target);
    let shared: Vec<&PathBuf> =
        shares.iter().map(|share| &share.path).chain(implicit).chain(secrets).collect();
    for (path, tmpfs) in all_tmpfs(spec) {
        let below = shared.iter().filter(|it| it.starts_with(path) && **it != path);
        let outermost = below
            .clone()
            .filter(|it| !below.clone().any(|outer| outer != *it && it.starts_with(outer)));
        let mut tmpfs = tmpfs.clone();
        tmpfs.shares =
            outermost.map(|it| it.as_os_str().as_encoded_bytes().to_vec().into()).collect();
        settings.sandbox.tmpfs.push(tmpfs);
    }
    if settings.sandbox.tmpfs.len() > MAX_SHARES {
        return Err(Failure::new(format!(
            "more than {MAX_SHARES} tmpfs mounts; mount their parent"
        )));
    }
    let union = |masks: &[u64]| masks.iter().fold(0, |all, mask| all | mask);
    settings.sandbox.dropped_capabilities =
        union(&spec.cap_drop) & !union(&spec.cap_add) & DEFAULT_CAPABILITIES;
    settings.sandbox.shm_size = spec.shm_size.filter(|size| *size > 0);
    let sockets = shares.iter().filter(|share| super::shares::is_socket(&share.host));
    settings.sockets = sockets.map(|share| share.path.clone()).collect();
    settings.program_is_init = spec.program_is_init;
    settings.read_only = spec.read_only;
    settings.file_server = spec.file_server;
    for (name, address) in &spec.extra_hosts {
        match address.map_or_else(host_address, Ok) {
            Ok(address) => settings.extra_hosts.push((name.clone(), address)),
            Err(_) => warnings.push(format!(
                "--add-host {name}:host-gateway is skipped: this host has no default route; give its address"
            )),
        }
    }
    Ok(())
}

/// The source address of the default route. Connecting a UDP socket sends nothing.
fn host_address() -> std::io::Result<IpAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.connect("203.0.113.1:9")?;
    Ok(socket.local_addr()?.ip())
}
