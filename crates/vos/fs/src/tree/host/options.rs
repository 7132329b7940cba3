//! Applies [`LayoutOptions`], and resolves mount points inside the image.

use super::HostTree;
use super::files::lock;
use super::layout::{Way, components};
use super::nodes::Record;
use super::places::REGION;
use super::resolve::errno;
use crate::config::LayoutOptions;
use crate::messages::InodeId;
use crate::tree::{Result, Tree};
use dvs_sys::{hostfile, symlinks};
use std::ffi::OsString;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

impl HostTree {
    /// The last step of the layout. A link or directory that cannot be made is reported by whatever needs it.
    pub(super) fn apply_options(&self, options: &LayoutOptions, way: Way) {
        if way != Way::Continues {
            for (link, target) in &options.links {
                if link.parent().is_some_and(|parent| self.create_directories(parent))
                    && self.record_at(link).is_none()
                    && let Ok(relative) = link.strip_prefix("/")
                {
                    self.places
                        .put_link(relative.as_os_str().as_bytes(), target.as_os_str().as_bytes());
                }
            }
            for path in &options.directories {
                self.create_directories(&self.follow_image_links(path));
            }
            self.adopt_numbers(&options.inode_numbers, &options.change_times);
        }
        if options.read_only {
            let shm = self.record_at(Path::new("/dev/shm"));
            self.read_only_except.get_or_init(|| shm.map_or(0, |record| record.number));
        }
        lock(&self.hidden_lookups).clear();
    }

    fn create_directories(&self, path: &Path) -> bool {
        components(path).is_ok_and(|names| self.walk(&names).is_ok())
    }

    /// Resolves the image's symbolic links in a path, such as `/var/run`. Links that a guest made are not followed.
    pub(super) fn follow_image_links(&self, path: &Path) -> PathBuf {
        let read_link = |path: &Path| {
            let record = self.record_at(path).filter(|it| it.kind == libc::S_IFLNK)?;
            let is_of_image = record.region == REGION && record.upper.is_none();
            let target = is_of_image.then(|| self.read_link(record.id()))?.ok()?;
            Some(OsString::from_vec(target).into())
        };
        // A shared file replaces a link, such as /etc/localtime, and leaves its target alone.
        let resolved = symlinks::resolve(path, read_link);
        let is_file =
            |it: &PathBuf| it != path && self.record_at(it).is_some_and(|it| !it.is_directory());
        let in_parent =
            || Some(symlinks::resolve(path.parent()?, read_link)?.join(path.file_name()?));
        resolved.filter(|it| !is_file(it)).or_else(in_parent).unwrap_or_else(|| path.to_owned())
    }

    /// Whether an object may be changed.
    pub(super) fn is_writable(&self, record: &Record) -> bool {
        match self.read_only_except.get() {
            // Only /dev/shm can have files without a name.
            Some(&shm) if record.region == REGION => {
                let is_unlinked = record.place.is_none() && !record.is_directory();
                record.number == shm
                    || record.upper.is_some() && (is_unlinked || self.is_below(record.number, shm))
            }
            _ => self.regions[record.region].writable,
        }
    }

    /// Gives a volume the owner and mode of the directory that it covers, unless the volume was used before.
    pub(super) fn initialize_volume(&self, volume: BorrowedFd<'_>, covered: InodeId) -> Result<()> {
        let status = hostfile::status(volume).map_err(errno)?;
        let is_unused = (status.uid, status.gid) == dvs_sys::process::effective_ids()
            && status.mode & 0o7777 == 0o755
            && self.stored_owner(volume, &status).is_none()
            && std::fs::read_dir(format!("/proc/self/fd/{}", volume.as_raw_fd()))
                .is_ok_and(|mut entries| entries.next().is_none());
        if !is_unused {
            return Ok(());
        }
        let like = self.attributes(covered)?.attributes;
        let owner = super::Override { uid: like.uid, gid: like.gid, mode: like.mode & 0o7777 };
        if self.store_owner(REGION, volume, &status, owner)? {
            return Ok(());
        }
        hostfile::set_owner(volume, self.ids.uid_on_host(like.uid), self.ids.gid_on_host(like.gid))
            .map_err(errno)?;
        hostfile::set_mode(volume, like.mode & 0o7777 | 0o700).map_err(errno)
    }
}
