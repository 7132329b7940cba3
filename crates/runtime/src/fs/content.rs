//! The sources of content on a node other than the home: its host's own files and image layers, then its cache.

use dvs_fs::digests::Digest;
use dvs_fs_client::ContentSource;
use dvs_store::config::DaemonConfig;
use dvs_store::content_cache::ContentCache;
use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Where a state folder has its unpacked layers, each under its digest.
const LAYERS: &str = "images/layers";

pub(crate) struct NodeContent {
    layers: PathBuf,
    /// A temporary node leaves nothing on its host.
    cache: Option<ContentCache>,
    uses_host_files: bool,
}

impl NodeContent {
    pub(crate) fn new(config: &DaemonConfig) -> NodeContent {
        NodeContent {
            layers: config.state.join(LAYERS),
            cache: config.session.is_none().then(|| ContentCache::new(&config.state)),
            uses_host_files: !dvs_sys::features::is_left_out("host-files"),
        }
    }

    /// The path on this host for one of the home's.
    fn translate(&self, path: &Path) -> Option<PathBuf> {
        match path.ancestors().find(|it| it.ends_with(LAYERS)) {
            Some(layers) => Some(self.layers.join(path.strip_prefix(layers).ok()?)),
            None => (self.uses_host_files && path.is_absolute()).then(|| path.into()),
        }
    }
}

impl ContentSource for NodeContent {
    fn open(&self, path: &[u8]) -> Option<File> {
        let path = self.translate(Path::new(OsStr::from_bytes(path)))?;
        // Opening a device or a FIFO would have effects.
        let found = File::options().read(true).custom_flags(libc::O_PATH).open(path).ok()?;
        found.metadata().ok().filter(std::fs::Metadata::is_file)?;
        dvs_sys::hostfile::reopen(found.as_fd(), libc::O_RDONLY | libc::O_NONBLOCK)
            .ok()
            .map(File::from)
    }

    fn get(&self, digest: &Digest) -> Option<Vec<u8>> {
        self.cache.as_ref()?.get(digest)
    }

    fn has_local_copy(&self, path: &[u8], size: u64, first: &Digest) -> bool {
        let local = self.translate(Path::new(OsStr::from_bytes(path)));
        local.is_some_and(|it| it.metadata().is_ok_and(|it| it.len() == size))
            || self.cache.as_ref().is_some_and(|cache| cache.contains(first))
    }

    fn put(&self, digest: &Digest, block: &[u8]) {
        if let Some(Err(error)) = self.cache.as_ref().map(|cache| cache.put(digest, block)) {
            log::debug!("a block was not cached: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_layer_of_the_home_is_found_in_this_hosts_store() {
        let state = tempfile::tempdir().unwrap();
        let layers = state.path().join(LAYERS);
        std::fs::create_dir_all(layers.join("abc/bin")).unwrap();
        std::fs::write(layers.join("abc/bin/cc"), "compiler").unwrap();
        let source = NodeContent { layers, cache: None, uses_host_files: false };
        let path = b"/var/lib/elsewhere/images/layers/abc/bin/cc";
        assert_eq!(std::io::read_to_string(source.open(path).unwrap()).unwrap(), "compiler");
        assert!(
            source.has_local_copy(path, 8, &[0; 32]) && !source.has_local_copy(path, 9, &[0; 32])
        );
        assert!(source.open(b"/var/lib/elsewhere/images/layers/abc/bin").is_none());
    }
}
