//! The names of the view's file system, and its node ids. Pure.
//!
//! An id says all about its object, so there is no table, and nothing to be forgotten.

use super::hardware::Item;
use dvs_container::view::{ENTRIES, Kind, OF_INIT, Object, Part, STANDING, TABLES, entry, number};
use dvs_sys::fuse::abi::ROOT_ID;

/// What `net` has beside [`TABLES`], where the kernel has it; these stay the node's own.
const OF_NODE: &str = "anycast6 arp dev dev_mcast dev_snmp6 fib_trie fib_triestat icmp icmp6 if_inet6 igmp igmp6 \
    ip6_flowlabel ipv6_route mcfilter mcfilter6 netfilter netlink netstat nf_conntrack packet protocols psched ptype raw \
    raw6 route rt6_stats rt_cache sctp snmp snmp6 sockstat sockstat6 softnet_stat stat udplite udplite6 wireless";

/// Something in the view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Node {
    Root,
    /// What covers `PID/net`.
    Network,
    /// In there, by its place among [`TABLES`] and the others.
    InNetwork(u8),
    /// Where the link of a descriptor leads that is a socket with this inode: `lsof` looks there.
    Socket(u32),
    /// Of a process.
    Of(Object),
    /// Of the machine that `--view dc` shows.
    Hardware(Item),
}

fn network_names() -> impl Iterator<Item = &'static str> {
    TABLES.into_iter().chain(OF_NODE.split(' '))
}

/// Bits of an id: which [`Part`], its entry, its number, the pid (`PID_MAX_LIMIT` is 2²²).
const PART: u32 = 2;
const ENTRY: u32 = 6;
const NUMBER: u32 = 32;
const PID: u32 = 23;
/// The first id of a [`Node::Socket`].
const SOCKETS: u64 = 1 << NUMBER;
/// The first id of a [`Node::Hardware`].
const HARDWARE: u64 = 1 << 24;
const _: () = assert!(ENTRIES.len() < 1 << ENTRY);

impl Node {
    /// Its id. Those with pid 0 are not of processes.
    pub(super) fn id(self) -> u64 {
        let object = match self {
            Node::Root => return ROOT_ID,
            Node::Network => return ROOT_ID + 1,
            Node::InNetwork(place) => return ROOT_ID + 2 + u64::from(place),
            Node::Socket(inode) => return SOCKETS + u64::from(inode),
            Node::Hardware(it) => return HARDWARE | u64::from(it.cpu) << 8 | u64::from(it.name),
            Node::Of(object) => object,
        };
        let (part, number, entry) = match object.part {
            Part::Process(entry) => (0, 0, entry),
            Part::Thread(thread, entry) => (1, thread, entry),
            Part::Descriptor(number) => (2, number, None),
            Part::Information(number) => (3, number, None),
        };
        let entry = entry.map_or(0, |entry| u64::from(entry) + 1);
        ((u64::from(object.pid) << NUMBER | u64::from(number)) << ENTRY | entry) << PART | part
    }

    /// That of an id.
    pub(super) fn of(id: u64) -> Node {
        let entry = ((id >> PART) as u8 % (1 << ENTRY)).checked_sub(1);
        let number = (id >> (PART + ENTRY)) as u32;
        let part = match id % (1 << PART) {
            0 => Part::Process(entry),
            1 => Part::Thread(number, entry),
            2 => Part::Descriptor(number),
            _ => Part::Information(number),
        };
        match ((id >> (PART + ENTRY + NUMBER)) as u32, id.saturating_sub(ROOT_ID)) {
            (0, 0) => Node::Root,
            (0, 1) => Node::Network,
            (0, _) if id >= SOCKETS => Node::Socket(id as u32),
            (0, _) if id >= HARDWARE => {
                Node::Hardware(Item { name: id as u8, cpu: (id >> 8) as u16 })
            }
            (0, place) => Node::InNetwork((place - 2) as u8),
            (pid, _) => Node::Of(Object { pid, part }),
        }
    }

    /// What a folder may have under a name. The root has `net`, `PID`, and `PID.NAME` for the files of [`STANDING`]
    /// and [`OF_INIT`].
    pub(super) fn child(self, name: &[u8]) -> Option<Node> {
        match self {
            Node::Root if name == b"net" => Some(Node::Network),
            Node::Root => in_root(name).map(Node::Of).or(Item::in_root(name).map(Node::Hardware)),
            Node::Hardware(folder) => folder.child(name).map(Node::Hardware),
            Node::Network => {
                let place = network_names().position(|known| known.as_bytes() == name)?;
                u8::try_from(place).ok().map(Node::InNetwork)
            }
            Node::InNetwork(_) | Node::Socket(_) => None,
            Node::Of(folder) if folder.name() == Some("fd") && name.starts_with(b"socket:[") => {
                number(name.strip_prefix(b"socket:[")?.strip_suffix(b"]")?).map(Node::Socket)
            }
            Node::Of(folder) => in_process(folder, name).map(Node::Of),
        }
    }

    /// The names of a folder; `None`: they are numbers, which the node of its process knows, or it is none.
    pub(super) fn names(self) -> Option<Vec<Vec<u8>>> {
        let all: Vec<&str> = match self {
            Node::Root => Vec::new(),
            Node::Network => network_names().collect(),
            Node::Of(Object { part: Part::Process(None) | Part::Thread(_, None), .. }) => {
                ENTRIES.iter().map(|(name, _)| *name).collect()
            }
            _ => return None,
        };
        let all = all.into_iter().map(|name| name.as_bytes().to_vec());
        Some(all.filter(|name| self.child(name).is_some()).collect())
    }

    /// The text of a link that is the view's own.
    pub(super) fn own_link(self) -> Option<String> {
        match self {
            Node::InNetwork(place) if usize::from(place) >= TABLES.len() => {
                Some(format!("/proc/1/net/{}", network_names().nth(place.into())?))
            }
            Node::Of(object) => match (object.part, object.kind()?, object.name()?) {
                (_, Kind::Common, name) => Some(format!("/proc/self/{name}")),
                // Threads nearly always share their descriptors.
                (Part::Thread(..), Kind::Folder, name) => Some(format!("../../{name}")),
                _ => None,
            },
            _ => None,
        }
    }

    /// What it is of a process, if only the node of that can tell of it.
    pub(super) fn object(self) -> Option<Object> {
        match self {
            Node::Of(object) if self.own_link().is_none() => Some(object),
            _ => None,
        }
    }

    /// Type and permissions, as far as they are known without asking.
    pub(super) fn mode(self) -> u32 {
        let kind = match self {
            _ if self.own_link().is_some() => Some(Kind::Link),
            Node::Root | Node::Network => Some(Kind::Folder),
            Node::Hardware(item) if item.is_folder() => Some(Kind::Folder),
            Node::InNetwork(_) | Node::Hardware(_) => Some(Kind::File),
            Node::Socket(_) => return libc::S_IFSOCK | 0o777,
            Node::Of(object) => object.kind(),
        };
        match kind {
            Some(Kind::Link) => libc::S_IFLNK | 0o777,
            Some(Kind::Folder) => libc::S_IFDIR | 0o555,
            _ => libc::S_IFREG | 0o444,
        }
    }
}

fn in_root(name: &[u8]) -> Option<Object> {
    let mut halves = name.splitn(2, |byte| *byte == b'.');
    let pid = number(halves.next()?).filter(|pid| (1..1 << PID).contains(pid))?;
    match halves.next() {
        None => Some(Object::folder(pid)),
        Some(file) if STANDING.iter().any(|it| it.as_bytes() == file) => Object::named(pid, file),
        Some(file) if pid == 1 && OF_INIT.iter().any(|it| it.as_bytes() == file) => {
            Object::named(pid, file)
        }
        Some(_) => None,
    }
}

fn in_process(folder: Object, name: &[u8]) -> Option<Object> {
    let part = match (folder.part, folder.name()) {
        (Part::Process(None), _) if name != b"children" => Part::Process(Some(entry(name)?)),
        (Part::Thread(thread, None), _) if !matches!(name, b"task" | b"coredump_filter") => {
            Part::Thread(thread, Some(entry(name)?))
        }
        (Part::Process(_), Some("task")) => Part::Thread(number(name)?, None),
        (Part::Process(_), Some("fd")) => Part::Descriptor(number(name)?),
        (Part::Process(_), Some("fdinfo")) => Part::Information(number(name)?),
        _ => return None,
    };
    Some(Object { part, ..folder })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn walk(path: &str) -> Option<Node> {
        path.split('/').map(str::as_bytes).try_fold(Node::Root, Node::child)
    }

    #[test]
    fn every_object_has_an_id_of_its_own() {
        let paths = ["1", "4194304/wchan", "9/task/9", "9/task/4194304/attr", "9/fd/4294967295"];
        for path in paths.into_iter().chain(["9/fd", "9/fd/0", "9/fdinfo/0", "9/task/9/children"]) {
            let found = walk(path).unwrap();
            let Node::Of(object) = found else { panic!("{path}") };
            assert_eq!(object.path().trim_end_matches("/."), path);
            assert_eq!(Node::of(found.id()), found);
        }
        let network = network_names().map(|name| walk(&format!("net/{name}")).unwrap());
        let network =
            network.chain(["cpuinfo", "cpus/cpu1023/topology"].map(|it| walk(it).unwrap()));
        for node in network.chain([Node::Root, Node::Network, walk("9/fd/socket:[77]").unwrap()]) {
            assert_eq!(Node::of(node.id()), node);
        }
        assert_eq!(walk("net/tcp").unwrap().own_link(), None);
        assert_eq!(walk("net/dev").unwrap().own_link().unwrap(), "/proc/1/net/dev");
        assert_eq!(walk("9.stat"), walk("9/stat"));
    }

    #[test]
    fn other_names_do_not_exist() {
        let beyond = ["9/stat/stat", "9/task/9/task", "9/task/9/fd/0", "9/fd/x", "9/children"];
        for path in ["0", "8388608", "self", "9.environ", "9/mem"].into_iter().chain(beyond) {
            assert_eq!(walk(path), None, "{path}");
        }
    }
}
