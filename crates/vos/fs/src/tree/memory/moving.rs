//! The whole tree as bytes, see [`crate::state`].

use super::{Body, MAX_FILE, MemoryTree, State, id};
use crate::messages::ROOT;
use crate::state::{self, FAR, StateError, require};
use crate::tree::check_name;
use std::collections::HashMap;
use std::sync::Mutex;

impl MemoryTree {
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        state::encode(&(self.life, &*self.state()))
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Result<MemoryTree, StateError> {
        let (life, state): (_, State) = state::decode(bytes)?;
        state.check()?;
        Ok(MemoryTree { state: Mutex::new(state), life })
    }
}

impl State {
    fn check(&self) -> Result<(), StateError> {
        require(self.next < FAR && self.next_file < FAR, "counters of the tree")?;
        let links = self.count_links().ok_or(StateError::Damaged("directories"))?;
        let mut open: HashMap<u64, u32> = HashMap::new();
        for (token, file) in &self.files {
            let is_known = *token <= self.next_file && self.objects.contains_key(&file.object);
            require(is_known, "open files")?;
            *open.entry(file.object).or_default() += 1;
        }
        let is_sound = self.objects.iter().all(|(number, object)| {
            let links = links.get(number).copied().unwrap_or(0);
            let fits = match &object.body {
                Body::File(content) => content.len() as u64 <= MAX_FILE,
                Body::Directory(entries) => links > 0 || entries.is_empty(),
                Body::Link(_) | Body::Special => true,
            };
            fits && object.attributes.inode == id(*number)
                && object.attributes.links == links
                && object.open == open.get(number).copied().unwrap_or(0)
                && object.references < FAR
        });
        require(is_sound, "objects")
    }

    /// The links of all that is found from the root. `None`: that is no tree.
    fn count_links(&self) -> Option<HashMap<u64, u32>> {
        let mut links = HashMap::from([(ROOT.number, 2)]);
        let mut directories = vec![ROOT.number];
        while let Some(directory) = directories.pop() {
            for (name, number) in self.objects.get(&directory)?.entries().ok()? {
                check_name(name).ok()?;
                let object = self.objects.get(number)?;
                if !object.is_directory() {
                    *links.entry(*number).or_default() += 1;
                } else if object.parent == directory && links.insert(*number, 2).is_none() {
                    *links.entry(directory).or_default() += 1;
                    directories.push(*number);
                } else {
                    return None;
                }
            }
        }
        Some(links)
    }
}
