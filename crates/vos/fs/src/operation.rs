//! Which objects an operation names.

use crate::messages::{InodeId, Operation};

impl Operation {
    /// The files and directories whose state it shows or changes, as far as it names them by their numbers.
    #[must_use]
    pub fn objects(&self) -> [Option<InodeId>; 2] {
        let two = |one: InodeId, other: InodeId| [Some(one), (other != one).then_some(other)];
        match self {
            Operation::GetAttributes { inode }
            | Operation::SetAttributes { inode, .. }
            | Operation::ReadLink { inode }
            | Operation::Open { inode, .. }
            | Operation::Read { inode, .. }
            | Operation::Write { inode, .. }
            | Operation::WriteBack { inode, .. }
            | Operation::Flush { inode, .. }
            | Operation::Release { inode, .. }
            | Operation::Fsync { inode, .. }
            | Operation::ReadDirectory { inode, .. }
            | Operation::GetXattr { inode, .. }
            | Operation::ListXattr { inode }
            | Operation::SetXattr { inode, .. }
            | Operation::RemoveXattr { inode, .. }
            | Operation::Allocate { inode, .. }
            | Operation::Seek { inode, .. }
            | Operation::Digests { inode, .. }
            | Operation::Path { inode }
            | Operation::LeaseDirectory { inode }
            | Operation::Delegate { inode, .. }
            | Operation::Backdate { inode, .. }
            | Operation::Lookup { parent: inode, .. }
            | Operation::MakeNode { parent: inode, .. }
            | Operation::MakeDirectory { parent: inode, .. }
            | Operation::MakeSymbolicLink { parent: inode, .. }
            | Operation::Unlink { parent: inode, .. }
            | Operation::RemoveDirectory { parent: inode, .. }
            | Operation::Create { parent: inode, .. }
            | Operation::CreateUnnamed { parent: inode, .. } => [Some(*inode), None],
            Operation::Link { inode, parent, .. } => two(*inode, *parent),
            Operation::Rename { parent, new_parent, .. } => two(*parent, *new_parent),
            Operation::CopyRange { from, to, .. } => two(from.0, to.0),
            _ => [None, None],
        }
    }
}
