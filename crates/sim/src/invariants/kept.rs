//! What a node has stored, or found stored, it finds in every later life: whole, whenever the power failed.
//!
//! Only a change that it died in may or may not have happened, and only until the node has looked: it acts on
//! what it sees, so that must stay.

use crate::world::ActorId;
use std::collections::BTreeMap;

/// What a file has; `None`: there is none.
type Content = Option<Vec<u8>>;

#[derive(Debug, Default)]
struct File {
    known: Content,
    /// A change that has begun and not ended.
    begun: Option<Content>,
}

/// Watches the files of all nodes.
#[derive(Debug, Default)]
pub struct Kept {
    files: BTreeMap<(ActorId, String), File>,
    interrupted: [u64; 2],
}

impl Kept {
    /// A node begins to replace a file, or to remove it.
    pub fn begin(&mut self, node: ActorId, name: &str, content: Option<&[u8]>) {
        self.file(node, name).begun = Some(content.map(<[u8]>::to_vec));
    }

    /// It has done so, and may tell others.
    ///
    /// # Panics
    /// When it had not begun.
    pub fn stored(&mut self, node: ActorId, name: &str) {
        let file = self.file(node, name);
        file.known = file.begun.take().expect("a change has begun");
    }

    /// A new life of a node reads a file.
    ///
    /// # Panics
    /// When it is neither what was known nor what the last life was writing.
    pub fn found(&mut self, node: ActorId, name: &str, content: Option<&[u8]>) {
        let file = self.file(node, name);
        let begun = file.begun.take();
        let is_new = begun.as_ref().is_some_and(|begun| begun.as_deref() == content);
        assert!(is_new || file.known.as_deref() == content, "node {node} has lost its {name}");
        file.known = content.map(<[u8]>::to_vec);
        self.interrupted[usize::from(is_new)] += u64::from(begun.is_some());
    }

    /// Of the changes that a node died in, how many had not happened, and how many had.
    #[must_use]
    pub fn interrupted(&self) -> [u64; 2] {
        self.interrupted
    }

    fn file(&mut self, node: ActorId, name: &str) -> &mut File {
        self.files.entry((node, name.into())).or_default()
    }
}
