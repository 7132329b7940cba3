//! Answers [`DeployRequest`]s.

use crate::detached::{Start, portable};
use crate::replication::Copies;
use crate::state::Host;
use dvs_api::deploy::{DeployRequest, Deployment, Inventory, VolumeInfo};
use dvs_api::protocol::{Response, Text};
use dvs_api::replication::Kind;
use dvs_api::secret::{Keys, SecretFile};
use dvs_api::{Error, ErrorKind, Failure};
use dvs_store::record::Record;
use dvs_store::secrets::Keyring;
use dvs_store::volumes;
use std::sync::Arc;

pub(crate) fn answer(host: &Arc<Host>, request: DeployRequest) -> Result<Response, Error> {
    let state = &host.config().state;
    Ok(match request {
        DeployRequest::Inventory => {
            Response::replication(&inventory(state, &host.replication.catalog())?)
        }
        DeployRequest::Check(record) => {
            Response::replication(&check(host, &record, false).map(drop)?)
        }
        DeployRequest::Start(deployment) => Response::replication(&start(host, deployment)?),
        DeployRequest::Settle(name) => Response::replication(
            &host.detached().get(&name).map_or(Ok(()), |it| host.settle_replacement(&it))?,
        ),
        DeployRequest::Confirm(name) => Response::replication(
            &host.detached().get(&name).map_or(Ok(()), |it| it.confirm(&name))?,
        ),
        DeployRequest::CreateVolume { volume, copies } => {
            Response::replication(&create_volume(host, &volume, copies)?)
        }
        DeployRequest::RemoveVolume(name) => Response::replication(&remove_volume(host, &name)?),
        DeployRequest::ExchangeKeys(keys) => {
            let keyring = Keyring::new(state);
            Response::replication(&keyring.add(&keys).and_then(|()| keyring.keys())?)
        }
        _ => return Err(ErrorKind::InvalidInput.error("this node does not know that request")),
    })
}

/// The images and volumes in a state folder.
pub fn inventory(
    state: &std::path::Path,
    catalog: &dvs_api::replication::Catalog,
) -> Result<Inventory, Failure> {
    let replicated = catalog.existing().filter(|it| it.kind == Kind::Volume);
    Ok(Inventory {
        images: dvs_image::store::Store::new(state).inventory()?,
        volumes: volumes::all(state)?.iter().map(|name| volumes::describe(state, name)).collect(),
        replicated: replicated.map(|it| volumes::describe(state, &it.name)).collect(),
    })
}

/// The record with this host's paths, if a container could be created from it.
fn check(host: &Arc<Host>, record: &Text, is_local: bool) -> Result<Record, Failure> {
    let record = if is_local { portable::peek(record) } else { portable::import(host, record) }?;
    dvs_runtime::preflight::preflight(&host.config().state, &record.options, &record.program)
        .map(|()| record)
}

fn start(host: &Arc<Host>, deployment: Deployment) -> Result<Vec<String>, Error> {
    let Record { options, program, detached, .. } =
        check(host, &deployment.record, deployment.is_local)?;
    dvs_image::volume::populate_all(&host.config().state, &options)?;
    let new = (options, program, detached);
    if let Some(old) = &deployment.replaces {
        return host.replace(&host.detached_files(old)?, new, deployment.stop_seconds);
    }
    match host.start_new(&host.create_detached(new, Start::Now, Copies::DEGRADED)?)? {
        Response::Started { warnings, .. } => Ok(warnings),
        _ => Ok(Vec::new()),
    }
}

fn create_volume(host: &Arc<Host>, volume: &VolumeInfo, copies: Option<u8>) -> Result<(), Failure> {
    let (state, name) = (&host.config().state, &volume.name);
    dvs_api::names::check("volume", name)?;
    if volumes::folder(state, name).exists()
        || host.replication.catalog().named(Kind::Volume, name).is_some()
    {
        return Ok(());
    }
    match copies {
        Some(copies) => {
            host.create_replicated_volume(name.clone(), copies, Copies::DEGRADED).map(drop)
        }
        None => Ok(volumes::make(state, name)?),
    }?;
    volumes::annotate(state, volume)
}

fn remove_volume(host: &Host, name: &str) -> Result<(), Error> {
    let (state, node) = (&host.config().state, &host.config().name);
    let folder = volumes::folder(state, name);
    let mut containers = host.details(true).into_iter();
    match containers
        .find(|it| it.options.shares.iter().any(|share| share.host.starts_with(&folder)))
    {
        Some(user) => Err(ErrorKind::Conflict.error(format!(
            "volume {name} is shared with {node}/{0}; remove that first: dvs rm -f {node}/{0}",
            user.info.name
        ))),
        None => volumes::remove(state, name),
    }
}

/// Checks that this host can decrypt secrets. A missing key is fetched from the other members.
pub(crate) fn fetch_keys(host: &Arc<Host>, secrets: &[SecretFile]) -> Result<(), Failure> {
    let keyring = Keyring::new(&host.config().state);
    let check = || secrets.iter().try_for_each(|it| keyring.open(&it.sealed).map(drop));
    if check().is_err_and(|error| error.kind == ErrorKind::NotFound) {
        let mut others = host.membership().map(|it| it.members()).unwrap_or_default();
        others.retain(|(node, ..)| *node != host.node() && !host.is_declared_lost(*node));
        let fetch = |(_, name, _): &(_, String, _)| {
            host.connect_to(name)
                .ok()?
                .deploy::<Keys>(DeployRequest::ExchangeKeys(Keys::default()))
                .ok()
        };
        dvs_pool::each(&others, fetch)
            .into_iter()
            .flatten()
            .try_for_each(|keys| keyring.add(&keys))?;
    }
    Ok(check()?)
}
