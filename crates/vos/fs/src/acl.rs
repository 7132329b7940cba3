//! POSIX access control lists, in the form of their extended attributes (acl(5), `linux/posix_acl_xattr.h`). Pure.

/// The attribute that says who may do what with an object.
pub const ACCESS: &[u8] = b"system.posix_acl_access";
/// The attribute of a directory that what is made in it inherits.
pub const DEFAULT: &[u8] = b"system.posix_acl_default";
/// Among the flags with which [`ACCESS`] is set: the object loses set-gid, since who sets it is not of its group.
pub const KILL_SET_GID: u32 = 1 << 31;

const VERSION: [u8; 4] = 2_u32.to_le_bytes();

// Tags of entries, in the order in which these stand.
const OWNER: u16 = 0x01;
const USER: u16 = 0x02;
const OWNING_GROUP: u16 = 0x04;
const GROUP: u16 = 0x08;
const MASK: u16 = 0x10;
const OTHERS: u16 = 0x20;

/// Whether an extended attribute is one of the two.
#[must_use]
pub fn is_acl(name: &[u8]) -> bool {
    name == ACCESS || name == DEFAULT
}

/// Whom an entry names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Named {
    /// A user.
    User(u32),
    /// A group.
    Group(u32),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Entry {
    tag: u16,
    rights: u16,
    id: u32,
}

impl Entry {
    fn named(&self) -> Option<Named> {
        match self.tag {
            USER => Some(Named::User(self.id)),
            GROUP => Some(Named::Group(self.id)),
            _ => None,
        }
    }
}

/// One list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acl(Vec<Entry>);

impl Acl {
    /// Reads the value of an attribute. `None`: it is no list.
    #[must_use]
    pub fn decode(value: &[u8]) -> Option<Acl> {
        let (entries, []) = value.strip_prefix(&VERSION)?.as_chunks::<8>() else { return None };
        let entry = |&[a, b, c, d, id @ ..]: &[u8; 8]| Entry {
            tag: u16::from_le_bytes([a, b]),
            rights: u16::from_le_bytes([c, d]),
            id: u32::from_le_bytes(id),
        };
        let entries: Vec<Entry> = entries.iter().map(entry).collect();
        let count = |tag| entries.iter().filter(|it| it.tag == tag).count();
        let (named, masks) = (count(USER) + count(GROUP), count(MASK));
        let valid = [OWNER, OWNING_GROUP, OTHERS].map(count) == [1; 3]
            && (masks == 1 || masks + named == 0)
            && entries.len() == 3 + masks + named
            && entries.is_sorted_by_key(|it| it.tag)
            && entries.iter().all(|it| it.rights <= 7);
        valid.then_some(Acl(entries))
    }

    /// The value of its attribute.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut value = VERSION.to_vec();
        for Entry { tag, rights, id } in &self.0 {
            value.extend(tag.to_le_bytes());
            value.extend(rights.to_le_bytes());
            value.extend(id.to_le_bytes());
        }
        value
    }

    fn rights(&self, tag: u16) -> Option<u32> {
        self.0.iter().find(|it| it.tag == tag).map(|it| it.rights.into())
    }

    /// The nine permission bits that go with it.
    #[must_use]
    pub fn mode(&self) -> u32 {
        let group = self.rights(MASK).or(self.rights(OWNING_GROUP));
        let classes = [self.rights(OWNER), group, self.rights(OTHERS)];
        classes.into_iter().fold(0, |mode, rights| mode << 3 | rights.unwrap_or(0))
    }

    /// Whether it says no more than its mode.
    #[must_use]
    pub fn is_mode(&self) -> bool {
        self.rights(MASK).is_none()
    }

    /// Gives the owner the rights that it has in a mode.
    pub fn set_owner_rights(&mut self, mode: u32) {
        for entry in self.0.iter_mut().filter(|it| it.tag == OWNER) {
            entry.rights = (mode >> 6 & 7) as u16;
        }
    }

    /// The list with other ids; entries for which there is none are left out.
    #[must_use]
    pub fn mapped(&self, id: impl Fn(Named) -> Option<u32>) -> Acl {
        let entry = |it: &Entry| Some(Entry { id: it.named().map_or(Some(it.id), &id)?, ..*it });
        Acl(self.0.iter().filter_map(entry).collect())
    }

    /// Takes over some of the entries of another list that name somebody, unless this one is a mere mode.
    pub fn adopt(&mut self, other: &Acl, wanted: impl Fn(Named) -> bool) {
        if !self.is_mode() {
            self.0.extend(other.0.iter().filter(|it| it.named().is_some_and(&wanted)));
            self.0.sort_by_key(|it| (it.tag, it.id));
        }
    }
}

/// The value of a list that is written as `setfacl` takes it, with octal rights: `u::6,u:33:0,g::4,m::4,o::4`.
#[cfg(test)]
pub(crate) fn written(text: &str) -> Vec<u8> {
    let entry = |entry: &str| {
        let [class, id, rights] = entry.split(':').collect::<Vec<_>>()[..] else {
            panic!("{entry}")
        };
        let tag = match (class, id) {
            ("u", "") => OWNER,
            ("u", _) => USER,
            ("g", "") => OWNING_GROUP,
            ("g", _) => GROUP,
            ("m", _) => MASK,
            _ => OTHERS,
        };
        Entry { tag, rights: rights.parse().unwrap(), id: id.parse().unwrap_or(u32::MAX) }
    };
    Acl(text.split(',').map(entry).collect()).encode()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mask_stands_for_the_group_in_the_mode() {
        let plain = Acl::decode(&written("u::7,g::5,o::1")).unwrap();
        assert_eq!((plain.mode(), plain.is_mode()), (0o751, true));
        let value = written("u::6,u:33:7,g::0,g:5:4,m::6,o::4");
        let list = Acl::decode(&value).unwrap();
        assert_eq!((list.mode(), list.is_mode(), list.encode()), (0o664, false, value));
    }

    #[test]
    fn what_is_no_list_is_refused() {
        let good = written("u::6,u:33:7,g::0,m::6,o::4");
        assert!((0..good.len()).all(|length| Acl::decode(&good[..length]).is_none()));
        for wrong in [
            "u::6,u:33:7,g::0,o::4",
            "g::0,u::6,o::4",
            "u::8,g::0,o::4",
            "u::6,u::6,g::0,o::4",
            "u::6,g::0,m::6,m::6,o::4",
        ] {
            assert_eq!(Acl::decode(&written(wrong)), None, "{wrong}");
        }
        assert_eq!(Acl::decode(&[good.as_slice(), &[0x40, 0, 0, 0, 0, 0, 0, 0]].concat()), None);
    }
}
