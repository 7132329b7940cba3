//! Creates, attaches and removes the volumes of this host and the replicated ones.

use crate::Engine;
use crate::containers::of_node;
use crate::daemons::key_error;
use crate::users::{self, Census, Subject, Unreachable};
use dvs_api::client::Client;
use dvs_api::deploy::{DeployRequest, VolumeInfo};
use dvs_api::protocol::{ContainerOptions, ShareMode, ShareOption};
use dvs_api::replication::{Catalog, Kind, ReplicationRequest};
use dvs_api::settings::Settings;
use dvs_api::{Error, ErrorKind};
use dvs_store::volumes;
use std::path::Path;

/// Begins the keys with the labels and owners of replicated volumes, as JSON, by id.
const DESCRIPTIONS: &str = ".dvs/volumes-v1/";
/// How the names of anonymous volumes begin.
pub const ANONYMOUS_PREFIX: &str = "anonymous-";

/// The name of the volume that a share shows, if it shows one.
#[must_use]
pub fn volume_name<'a>(share: &'a ShareOption, state: &Path) -> Option<&'a str> {
    share.host.file_name()?.to_str().filter(|name| share.host == volumes::folder(state, name))
}

impl Engine {
    /// The id of the replicated volume with this name.
    #[must_use]
    pub fn replicated_volume(&self, name: &str) -> Option<u64> {
        self.catalog().named(Kind::Volume, name).map(|it| it.id)
    }

    /// Whether a volume exists on this host, or as a replicated one.
    #[must_use]
    pub fn has_volume(&self, name: &str) -> bool {
        volumes::folder(&self.folders.state, name).exists()
            || self.replicated_volume(name).is_some()
    }

    /// Creates a volume, unless it exists.
    pub fn create_volume(&self, name: &str, copies: Option<u8>) -> Result<(), Error> {
        match copies {
            Some(copies @ 2..) => self.create_replicated_volume(name, copies).map(drop),
            _ if self.replicated_volume(name).is_some() => Ok(()),
            _ => Ok(volumes::make(&self.folders.state, name)?),
        }
    }

    /// Like [`Engine::create_volume`]. The labels count only if the volume is new.
    pub fn create_labelled_volume(
        &self,
        volume: &VolumeInfo,
        copies: Option<u8>,
    ) -> Result<(), Error> {
        dvs_store::labels::check(&volume.labels)?;
        let is_new = !self.has_volume(&volume.name);
        self.create_volume(&volume.name, copies)?;
        match copies {
            _ if !is_new => Ok(()),
            Some(2..) => self.describe_replicated_volume(volume),
            _ => Ok(volumes::annotate(&self.folders.state, volume)?),
        }
    }

    /// Creates a volume that does not exist on a node, also with fewer copies while hosts are down.
    pub fn deploy_volume(
        &self,
        node: &Client,
        volume: &VolumeInfo,
        copies: Option<u8>,
    ) -> Result<(), Error> {
        if node.remote().is_none() && copies.is_none() {
            return self.create_labelled_volume(volume, None);
        }
        dvs_store::labels::check(&volume.labels)?;
        node.be_patient()?;
        node.deploy::<()>(DeployRequest::CreateVolume { volume: volume.clone(), copies })?;
        self.describe_replicated_volume(volume)
    }

    /// Stores the labels and the owner of a replicated volume in the cluster.
    pub fn describe_replicated_volume(&self, volume: &VolumeInfo) -> Result<(), Error> {
        let is_bare = volume.labels.is_empty() && volume.owner.is_none();
        let Some(id) = self.replicated_volume(&volume.name).filter(|_| !is_bare) else {
            return Ok(());
        };
        let json = serde_json::json!(volume).to_string();
        self.key_store()?
            .put(&format!("{DESCRIPTIONS}{id:016x}"), json)
            .map(drop)
            .map_err(key_error)
    }

    /// The replicated volumes that have labels or an owner. Without a leader there are none.
    pub fn replicated_volume_descriptions(
        &self,
        catalog: &Catalog,
    ) -> Result<Vec<VolumeInfo>, Error> {
        let ids = Vec::from_iter(
            catalog
                .existing()
                .filter(|it| it.kind == Kind::Volume)
                .map(|it| format!("{:016x}", it.id)),
        );
        if ids.is_empty() || catalog.revision == 0 {
            return Ok(Vec::new());
        }
        let (entries, _) = self.key_store()?.list(DESCRIPTIONS).map_err(key_error)?;
        let existing = entries.iter().filter(|entry| ids.iter().any(|id| entry.key.ends_with(id)));
        Ok(existing.filter_map(|entry| serde_json::from_slice(&entry.value).ok()).collect())
    }

    /// Removes an unreplicated volume of another host, unless something uses it or may do so.
    pub fn remove_volume_of(&self, node: &str, name: &str) -> Result<(), Error> {
        dvs_api::names::check("volume", name).map_err(|it| ErrorKind::InvalidInput.wrap(it))?;
        let users = users::services_with_volume(self, node, name)
            .map_err(|it| ErrorKind::Unavailable.wrap(it))?;
        if !users.is_empty() {
            return Err(ErrorKind::Conflict
                .error(format!("volume {name} is shared with {}", users::describe(&users))));
        }
        self.connect(node)?.deploy(DeployRequest::RemoveVolume(name.into()))
    }

    /// Returns the id of the volume, which may exist already with this number of copies.
    fn create_replicated_volume(&self, name: &str, copies: u8) -> Result<u64, Error> {
        if let Some(existing) =
            self.catalog().named(Kind::Volume, name).filter(|it| it.copies == copies)
        {
            return Ok(existing.id);
        }
        self.check_room(Some(copies))?;
        self.ask_member(ReplicationRequest::CreateVolume(name.into(), copies))
    }

    /// Removes a volume, unless something uses it or may do so.
    pub fn remove_volume(&self, name: &str, unreachable: Unreachable) -> Result<(), Error> {
        dvs_api::names::check("volume", name).map_err(|it| ErrorKind::InvalidInput.wrap(it))?;
        let state = &self.folders.state;
        let is_local = volumes::folder(state, name).exists();
        let replicated = self.replicated_volume(name).filter(|_| !is_local);
        if is_local || replicated.is_some() {
            let subject = replicated.map_or(Subject::LocalVolume(name), Subject::ReplicatedVolume);
            let users = Census::take(self, is_local, unreachable).users(subject).map_err(|why| {
                ErrorKind::Conflict.error(format!(
                    "volume {name} may be in use: {why}; to remove it anyway: dvs volume rm --ignore-unreachable {name}"
                ))
            })?;
            if !users.is_empty() {
                let users = users::describe(&users);
                return Err(
                    ErrorKind::Conflict.error(format!("volume {name} is shared with {users}"))
                );
            }
        }
        let Some(id) = replicated else { return volumes::remove(state, name) };
        self.ask_member::<()>(ReplicationRequest::Remove(id))?;
        // A description that stays behind is never read.
        let _ = self.key_store()?.delete(&format!("{DESCRIPTIONS}{id:016x}"), None);
        Ok(volumes::forget_owner(state, name)?)
    }

    /// Removes the anonymous volumes of a container that has ended in the foreground, or has failed to start.
    pub fn remove_anonymous_volumes(&self, plan: &crate::Plan) {
        let state = &self.folders.state;
        for name in &plan.anonymous_volumes {
            let removed = if volumes::folder(state, name).exists() {
                volumes::remove(state, name)
            } else {
                self.replicated_volume(name)
                    .map_or(Ok(()), |id| self.ask_member(ReplicationRequest::Remove(id)))
            };
            removed.unwrap_or_else(|error| self.warn(&error.failure.message));
        }
    }

    fn ask_member<T: serde::de::DeserializeOwned>(
        &self,
        request: ReplicationRequest,
    ) -> Result<T, Error> {
        let client = self.member().map_err(|it| ErrorKind::Unavailable.wrap(it))?;
        client.be_patient()?;
        client.call_replication(request)
    }

    /// Records which of a new container's volumes are replicated. A replicated container's new volumes are.
    pub fn attach_volumes(&self, options: &mut ContainerOptions) -> Result<(), Error> {
        let (state, mut settings) = (&self.folders.state, Settings::of(options)?);
        for (share, name) in
            options.shares.iter().filter_map(|share| Some((share, volume_name(share, state)?)))
        {
            let id = match (self.replicated_volume(name), settings.copies) {
                (Some(_), _) if share.host.exists() => {
                    return Err(ErrorKind::Conflict.error(format!("this host has a volume {name} besides the replicated one; save its files, then: dvs volume rm {name}"
                )));
                }
                (Some(_), _)
                    if share.mode == ShareMode::CopyOnWrite
                        || settings.replicated_volumes.contains_key(&share.host) =>
                {
                    return Err(ErrorKind::InvalidInput.error(format!(
                        "volume {name} is replicated; mount it once, as rw or ro"
                    )));
                }
                (Some(id), _) => id,
                (None, Some(copies)) => self.create_replicated_volume(name, copies)?,
                (None, None) => continue,
            };
            self.raise_min_copies(name, settings.min_copies)?;
            settings.replicated_volumes.insert(share.host.clone(), id);
        }
        if settings.replicated_volumes.is_empty() {
            return Ok(());
        }
        Settings::update(options, |it| *it = settings)?;
        dvs_runtime::preflight::check_replication(state, options)
            .map_err(|it| ErrorKind::InvalidInput.wrap(it))
    }

    /// For lists: the containers of all hosts with a lease, as `NODE/NAME`, each with a replicated volume that it mounts.
    pub fn replicated_mounts(&self) -> Vec<(u64, String)> {
        let catalog = self.catalog();
        let daemons =
            Vec::from_iter(catalog.live.iter().map(|node| self.daemon(&catalog.name_of(*node))));
        let (all, _) = self.collect(&daemons, |client| of_node(client, true));
        let mounts = all.iter().flat_map(|(node, container)| {
            let ids = Settings::of(&container.options)
                .unwrap_or_default()
                .replicated_volumes
                .into_values();
            ids.map(move |id| (id, format!("{node}/{}", container.info.name)))
        });
        mounts.collect()
    }
}
