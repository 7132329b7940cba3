//! The list of changed paths in a set-aside folder. It is for people, and DVS never reads it.

use crate::change::Object;
use dvs_sys::hostfile;
use std::collections::HashMap;
use std::fs::File;
use std::io::{Result, Write};
use std::os::fd::AsFd;

const MAX_PATHS: usize = 100_000;

/// Has one line for each path, which describes the object before its first change.
pub(super) struct List {
    file: File,
    /// The size that each listed path had.
    sizes: HashMap<Vec<u8>, u64>,
}

impl List {
    pub(super) fn create(folder: &File) -> Result<List> {
        let flags = libc::O_WRONLY | libc::O_APPEND;
        let mut file = File::from(hostfile::create_at(folder.as_fd(), c"paths.txt", flags, 0o600)?);
        file.write_all(b"# What this copy had at each path that was changed.\n")?;
        folder.sync_all().map(|()| List { file, sizes: HashMap::new() })
    }

    /// Lists a path once, and returns the size that it had then. The sync that ends a correction covers the line.
    pub(super) fn add(&mut self, path: &[u8], old: Option<&Object>) -> Result<u64> {
        if let Some(size) = self.sizes.get(path) {
            return Ok(*size);
        }
        let size = old.map_or(0, |it| it.size);
        if self.sizes.len() < MAX_PATHS {
            self.sizes.insert(path.to_vec(), size);
            let state = old.map_or("nothing".into(), describe);
            let mut line = format!("/{}\t{state}\n", escape(path));
            if self.sizes.len() == MAX_PATHS {
                line += "# The list is full, and omits further paths.\n";
            }
            self.file.write_all(line.as_bytes())?;
        }
        Ok(size)
    }
}

/// Escapes control characters, quotes and invalid UTF-8.
fn escape(bytes: &[u8]) -> String {
    let parts = bytes.utf8_chunks();
    parts
        .map(|it| it.valid().escape_debug().to_string() + &it.invalid().escape_ascii().to_string())
        .collect()
}

fn describe(object: &Object) -> String {
    let mut parts = vec![match object.kind() {
        libc::S_IFCHR => return "a mark that hides the image's file".into(),
        libc::S_IFREG => format!("file of {} bytes", object.size),
        libc::S_IFDIR => "directory".into(),
        libc::S_IFLNK => format!("link to \"{}\"", escape(&object.target)),
        libc::S_IFIFO => "FIFO".into(),
        _ => "socket".into(),
    }];
    parts.push(format!("mode {:o}", object.mode & !libc::S_IFMT));
    parts.extend(object.owner.map(|(uid, gid)| format!("owner {uid}:{gid}")));
    parts.push(format!("modified @{}.{:09}", object.modified.0, object.modified.1));
    let xattrs = object.xattrs.iter();
    parts.extend(xattrs.map(|(name, value)| format!("{}=\"{}\"", escape(name), escape(value))));
    parts.join(", ")
}
