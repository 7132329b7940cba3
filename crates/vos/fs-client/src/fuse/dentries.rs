//! The names by which the kernel may have each object, whether their leases last or not. Pure.
//!
//! Only this node knows them: others may have renamed an object since. They are for [`super::orphans`]. A name that the
//! kernel has dropped costs a needless lookup at most.

use dvs_fs::messages::InodeId;
use rustc_hash::FxHashMap;
use std::sync::Arc;

/// Most names of one object; the oldest is given up.
const MAX_NAMES: usize = 256;

/// A directory and a name in it.
pub(super) type Name = (InodeId, Arc<[u8]>);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Dentries {
    objects: FxHashMap<Name, InodeId>,
    names: FxHashMap<InodeId, Vec<Name>>,
}

impl Dentries {
    /// A name means this now. Returns what it has meant.
    pub(super) fn set(&mut self, name: Name, object: Option<InodeId>) -> Option<InodeId> {
        let before = match object {
            Some(object) => self.objects.insert(name.clone(), object),
            None => self.objects.remove(&name),
        };
        if let Some(names) = before.and_then(|it| self.names.get_mut(&it)) {
            names.retain(|other| *other != name);
        }
        if let Some(object) = object {
            let names = self.names.entry(object).or_insert_with(|| Vec::with_capacity(1));
            names.push(name);
            if names.len() > MAX_NAMES {
                self.objects.remove(&names.remove(0));
            }
        }
        before
    }

    /// The kernel moves a name, or exchanges two.
    pub(super) fn rename(&mut self, from: Name, to: Name, exchange: bool) {
        let moved = self.set(from.clone(), None);
        let other = self.set(to, moved);
        if exchange {
            self.set(from, other);
        }
    }

    pub(super) fn names(&self, object: InodeId) -> &[Name] {
        self.names.get(&object).map_or(&[], Vec::as_slice)
    }

    /// The paths of an object, relative to the mount's root.
    pub(super) fn paths(&self, root: InodeId, object: InodeId) -> Vec<Vec<u8>> {
        let path = |(parent, name): &Name| {
            let (mut parent, mut path) = (*parent, name.to_vec());
            // Stale names can lead in a circle.
            while parent != root && path.len() < libc::PATH_MAX as usize {
                // A kernel has a directory under one name only.
                let (above, name) = self.names.get(&parent)?.last()?;
                (parent, path) = (*above, [name, &b"/"[..], &path].concat());
            }
            (parent == root).then_some(path)
        };
        self.names(object).iter().filter_map(path).collect()
    }

    /// The kernel has an object no more.
    pub(super) fn forget(&mut self, object: InodeId) {
        for name in self.names.remove(&object).into_iter().flatten() {
            self.objects.remove(&name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dvs_fs::messages::ROOT;

    const OLD: InodeId = InodeId { number: 5, generation: 0 };
    const NEW: InodeId = InodeId { number: 6, generation: 0 };

    fn name(number: usize) -> Name {
        (ROOT, number.to_string().as_bytes().into())
    }

    #[test]
    fn a_name_belongs_to_its_last_object() {
        for exchange in [false, true] {
            let mut dentries = Dentries::default();
            for (number, object) in [(1, OLD), (2, OLD), (2, NEW), (2, NEW)] {
                dentries.set(name(number), Some(object));
            }
            dentries.rename(name(2), name(1), exchange);
            assert_eq!(dentries.paths(ROOT, OLD), Vec::from_iter(exchange.then_some(b"2")));
            assert_eq!(dentries.paths(ROOT, NEW), [b"1"]);
        }
    }

    #[test]
    fn names_are_bounded_and_go_with_their_object() {
        let mut dentries = Dentries::default();
        for number in 0..2 * MAX_NAMES {
            dentries.set(name(number), Some(OLD));
        }
        assert_eq!(dentries.objects.len(), MAX_NAMES);
        dentries.forget(OLD);
        assert!(dentries.objects.is_empty() && dentries.names.is_empty());
    }

    #[test]
    fn a_path_leads_through_the_latest_names_and_not_in_a_circle() {
        let mut dentries = Dentries::default();
        for number in [1, 2, 1] {
            dentries.set(name(number), Some(OLD));
        }
        dentries.set((OLD, name(3).1), Some(NEW));
        assert_eq!(dentries.paths(ROOT, NEW), [b"1/3"]);
        dentries.set((NEW, name(4).1), Some(OLD));
        assert!(dentries.paths(ROOT, NEW).is_empty());
    }
}
