//! A replica's container: an ordinary detached one, made from its service's template.

use crate::detached::{Entry, portable};
use crate::state::{Host, Served};
use dvs_api::protocol::{Failure, Protocol};
use dvs_api::service::{Replica, Service};
use dvs_api::settings::Settings;
use dvs_net::outside::neighbours::Dial;
use dvs_service::report::Observed;
use dvs_store::record::Record;
use dvs_store::volumes;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4, TcpStream};
use std::sync::Arc;

/// The record of a version, with this host's paths. Fetches its image if necessary.
pub(super) fn fetch(host: &Arc<Host>, service: &str, version: u64) -> Result<Record, Failure> {
    let record = portable::import(host, &host.coordinator()?.template(service, version)?.record)?;
    let programs = Settings::of(&record.options)?.host_view.programs;
    match programs
        .iter()
        .map(AsRef::as_ref)
        .chain(record.options.image.folder())
        .find(|it| !it.exists())
    {
        Some(path) => Err(Failure::new(format!("{} is missing", path.display()))),
        None => Ok(record),
    }
}

/// Creates and starts it.
pub(super) fn create(
    host: &Arc<Host>,
    service: &Service,
    replica: &Replica,
) -> Result<Arc<Entry>, Observed> {
    let rejected = |failure: Failure| Observed::Rejected(format!("{:.300}", failure.message));
    let mut record = fetch(host, &service.name, replica.version).map_err(rejected)?;
    specialise(&mut record, service, replica).map_err(rejected)?;
    let Record { name, options, program, detached, .. } = record;
    let (state, anonymous) = (&host.config().state, options.anonymous_volumes());
    let started =
        dvs_image::volume::populate_all(state, &options).map_err(rejected).and_then(|()| {
            host.run_detached(options, program, detached).map_err(|error| {
                Observed::Failed(format!("did not start: {:.300}", error.failure.message))
            })
        });
    started
        .and_then(|_| host.detached().get(&name).ok_or(Observed::Gone))
        .inspect_err(|_| remove_volumes(host, &anonymous))
}

/// Gives a template the names and the anonymous volumes of one replica.
fn specialise(record: &mut Record, service: &Service, replica: &Replica) -> Result<(), Failure> {
    let Record { name, options, program, detached, .. } = record;
    *name = service.container(replica);
    let hostname = format!(
        "{:.48}{}",
        options.hostname.as_ref().unwrap_or(&service.name),
        &name[service.name.len()..]
    );
    for (variable, value) in [
        ("HOSTNAME=", &hostname),
        ("DVS_SERVICE=", &service.name),
        ("DVS_SLOT=", &replica.slot.to_string()),
    ] {
        program.environment.retain(|it| !it.0.starts_with(variable.as_bytes()));
        program.environment.push(format!("{variable}{value}").as_str().into());
    }
    (options.name, options.hostname) = (Some(name.clone()), Some(hostname));
    let mut settings = Settings::of(options)?;
    settings.service_replica = Some(replica.id);
    for (index, volume) in
        settings.image.iter_mut().flat_map(|it| &mut it.anonymous_volumes).enumerate()
    {
        let shared = std::mem::replace(volume, format!("anonymous-{:016x}-{index}", replica.id));
        options
            .shares
            .iter_mut()
            .filter(|it| it.host.ends_with(&shared))
            .for_each(|it| it.host.set_file_name(&volume));
    }
    detached
        .health
        .iter_mut()
        .for_each(|it| crate::detached::health::check_early(it, &mut settings));
    Settings::update(options, |it| *it = settings)
}

/// Connects to a port inside, in a client's name.
pub(super) fn connect(home: &Served, port: u16, client: SocketAddrV4) -> io::Result<TcpStream> {
    let from = |from| {
        home.connect_for(
            Dial {
                protocol: Protocol::Tcp,
                to: SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, port),
                from,
                ipv6: false,
            },
            *client.ip(),
        )
    };
    // Clients of different hosts can have the same address and port.
    from(client.port()).or_else(|error| {
        if error.kind() == io::ErrorKind::AddrNotAvailable { from(0) } else { Err(error) }
    })
}

/// Sends the stop signal, and kills it after its stop timeout.
pub(super) fn stop(host: &Arc<Host>, entry: &Entry) {
    if host.home(&entry.name()).is_ok()
        && let Err(error) = host.stop_container(&entry.name(), None, None, false)
    {
        log::warn!("{error}");
    }
}

/// Removes it with its anonymous volumes.
pub(super) fn remove(host: &Arc<Host>, entry: &Entry) {
    if host.detached().by_id(entry.id()).is_some() {
        host.keep_replica_log(entry);
        host.remove(&entry.name(), true).unwrap_or_else(|error| log::warn!("{error}"));
    }
    remove_volumes(host, &entry.options().0.anonymous_volumes());
}

fn remove_volumes(host: &Host, names: &[String]) {
    for error in names.iter().filter_map(|name| volumes::remove(&host.config().state, name).err()) {
        log::info!("{error}");
    }
}
