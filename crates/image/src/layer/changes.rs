//! Translates a container's writable layer into the entries of an OCI layer.

use super::pack::{Content, Entries, Entry};
use super::stack::{Node, whiteout};
use dvs_fs::tree::host::stored;
use std::ffi::OsStr;
use std::fs::File;
use std::io::Result;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Every container gets these anew.
const GENERATED: [&str; 4] = ["/dev", "/etc/hostname", "/etc/hosts", "/etc/resolv.conf"];

/// The changes that the persistent tree in a folder makes to its image.
pub(crate) fn changes(tree: &Path, image: &Node) -> Result<Entries> {
    let mut walk = Walk { image, entries: Entries::default() };
    walk.directory(
        Path::new("/"),
        &Node::of_layers(&[tree.join("root")]),
        Some(image),
        Some(image),
    )?;
    Ok(walk.entries)
}

struct Walk<'a> {
    image: &'a Node,
    entries: Entries,
}

impl Walk<'_> {
    /// `old` is what the image has at `path`, and `merged` is the image's directory that shows through `upper`. They
    /// differ if the directory was renamed or created anew. OCI cannot express a rename, so the content is repeated.
    fn directory(
        &mut self,
        path: &Path,
        upper: &Node,
        old: Option<&Node>,
        merged: Option<&Node>,
    ) -> Result<()> {
        let changed = upper.names()?;
        let mut names = changed.clone();
        if old.map(|it| &it.parts) != merged.map(|it| &it.parts) {
            for lower in old.into_iter().chain(merged) {
                names.extend(lower.names()?);
            }
        }
        for name in names {
            let at = path.join(&name);
            if GENERATED.iter().any(|it| at == Path::new(it)) {
                continue;
            }
            let child = |parent: Option<&Node>| parent.map_or(Ok(None), |it| it.child(&name));
            let (is_changed, old) = (changed.contains(&name), child(old)?);
            let Some(new) = child(if is_changed { Some(upper) } else { merged })? else {
                if old.is_some() {
                    self.entries.add(
                        path.join(whiteout(&name)),
                        Entry::new(Content::Text(String::new()), 0o600),
                    )?;
                }
                continue;
            };
            self.entries.add(at.clone(), new.entry.clone())?;
            let Some(folder) = new.parts.first() else { continue };
            if is_changed {
                let partner = stored::read_mark(File::open(folder)?.as_fd())?.merged_with;
                let merged = partner
                    .map_or(Ok(None), |it| self.image.get(OsStr::from_bytes(&it).as_ref()))?;
                self.directory(&at, &new, old.as_ref(), merged.as_ref())?;
            } else {
                self.directory(&at, &Node::of_layers(&[]), old.as_ref(), Some(&new))?;
            }
        }
        Ok(())
    }
}
