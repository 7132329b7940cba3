//! Gives an empty volume the files that the image has at its mount point.

use crate::error::{Context, Result};
use crate::layer::pack::Entries;
use crate::layer::set_owner;
use crate::layer::stack::Node;
use dvs_api::protocol::ContainerOptions;
use dvs_api::settings::Settings;
use dvs_store::folders::remove_tree;
use dvs_store::volumes;
use dvs_sys::hostfile;
use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

/// Gives the empty volumes of a new container the files of its image. The daemon fills replicated ones later.
pub fn populate_all(state: &Path, options: &ContainerOptions) -> Result<()> {
    let Settings { image: Some(image), replicated_volumes, .. } = Settings::of(options)? else {
        return Ok(());
    };
    for share in options.shares.iter().filter(|it| {
        !image.no_copy.contains(&it.path) && !replicated_volumes.contains_key(&it.host)
    }) {
        let name = share.host.file_name().unwrap_or_default().to_string_lossy();
        if share.host == volumes::folder(state, &name) {
            populate(state, &name, options.image.layers(), &share.path)?;
        }
    }
    Ok(())
}

/// Creates a volume and fills it from `layers`, unless it has content.
///
/// # Errors
/// Those of the disk. A copy that fails leaves the volume empty.
pub fn populate(state: &Path, name: &str, layers: &[PathBuf], mount_point: &Path) -> Result<()> {
    volumes::make(state, name)?;
    let staging = volumes::folder(state, &format!(".{name}.new"));
    let folder = volumes::folder(state, name);
    if folder.read_dir().is_ok_and(|mut entries| entries.next().is_none()) {
        volumes::interrupt_backup(state, name);
    }
    copy(&folder, &staging, &Node::of_layers(layers), mount_point).context(format!("volume {name}"))
}

/// Fills an existing folder from `layers`, unless it has content. `staging` is a free path on its file system.
pub fn populate_folder(
    folder: &Path,
    staging: &Path,
    layers: &[PathBuf],
    mount_point: &Path,
) -> io::Result<()> {
    copy(folder, staging, &Node::of_layers(layers), mount_point)
}

fn copy(volume: &Path, staging: &Path, image: &Node, mount_point: &Path) -> io::Result<()> {
    let folder = File::open(volume)?;
    folder.lock()?;
    let is_empty = volume.read_dir()?.next().is_none();
    let source =
        image.get(&image.resolve(mount_point)?)?.filter(|it| is_empty && it.entry.is_directory());
    let Some(source) = source else { return Ok(()) };
    let mut entries = Entries::default();
    source.collect(Path::new("/"), &mut entries)?;
    // The file server gives an empty volume its owner.
    if entries.0.len() == 1 {
        return Ok(());
    }
    remove_tree(staging)?;
    fs::create_dir(staging)?;
    let moved = entries.create_in(staging).and_then(|()| {
        let from = File::open(staging)?;
        hostfile::sync_file_system(from.as_fd())?;
        set_owner(folder.as_fd(), source.entry.owner, libc::S_IFDIR | source.entry.mode)?;
        // The folder itself stays, since a running container may have it open.
        for entry in hostfile::entries(from.as_fd(), usize::MAX)? {
            let name = CString::new(entry.name)?;
            hostfile::rename_at(
                from.as_fd(),
                &name,
                folder.as_fd(),
                &name,
                libc::RENAME_NOREPLACE,
            )?;
        }
        Ok(())
    });
    moved.and(remove_tree(staging))
}
