//! Stand-ins for sockets of other nodes in the mount: see [`crate::sockets`].

use super::convert;
use super::nodes::Place;
use super::serve::{Answer, Served, Session};
use crate::client::OWN;
use crate::sockets::{Hidden, SocketFile};
use dvs_fs::messages::{Attributes, InodeId, Operation as Ask, Outcome, Time};
use dvs_sys::fuse::reply::{Body, Entry};
use dvs_sys::fuse::{Device, Header};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A hidden folder.
#[derive(Debug, Clone, Copy)]
pub(super) enum Room {
    /// Where all hidden names are.
    All,
    /// One with so many others in it before the one in which the socket's file can be made.
    For(SocketFile, usize),
}

/// How long the kernel may keep what a hidden folder looks like. Nothing of it ever changes.
const KEPT: Duration = Duration::from_secs(60);

/// A hidden folder, which whoever is led there may use, or a file in it.
fn attributes(inode: InodeId, mode: u32, (uid, gid): (u32, u32)) -> Attributes {
    let time = Time::default();
    Attributes {
        inode,
        mode,
        links: 1,
        uid,
        gid,
        rdev: 0,
        size: 0,
        blocks: 0,
        accessed: time,
        modified: time,
        changed: time,
        acls: 0,
    }
}

fn folder(node: u64) -> Attributes {
    attributes(InodeId { number: node, generation: 0 }, libc::S_IFDIR | 0o777, (0, 0))
}

impl Session {
    /// LOOKUP of the folder with all hidden names.
    pub(super) fn lookup_socket_folder(&self, name: &[u8], body: &mut Body) -> Served {
        if !self.client.is_socket_folder(name) {
            return Err(libc::ENOENT);
        }
        let node = self.enter_room(Room::All, body);
        self.socket_folder.store(node, Ordering::Relaxed);
        Ok(Answer::Body)
    }

    fn enter_room(&self, room: Room, body: &mut Body) -> u64 {
        let node = self.nodes.lock().unwrap().enter_room(room);
        let attr = convert::attr(&folder(node));
        body.entry(&Entry { node, attr_valid: KEPT, attr, ..Entry::default() });
        node
    }

    /// The hidden folder that a request is about, if it is one.
    pub(super) fn room(&self, node: u64) -> Option<Room> {
        self.node(node, |node| node.room).ok()?
    }

    /// LOOKUP in a hidden folder.
    pub(super) fn lookup_in_room(&self, room: Room, name: &[u8], body: &mut Body) -> Served {
        let room = match room {
            Room::For(file, folders) => {
                Room::For(file, folders.checked_sub(1).ok_or(libc::ENOENT)?)
            }
            Room::All => match self.client.hidden_socket(name).ok_or(libc::ENOENT)? {
                Hidden::Room(file, folders) => Room::For(file, folders),
                Hidden::Door(object) => {
                    let attributes = self.client.attributes(OWN, object)?.0;
                    let node = self.nodes.lock().unwrap().enter(object, Place::Elsewhere, false);
                    let node = node.ok_or(libc::ENOENT)?;
                    let attr = convert::attr(&attributes);
                    body.entry(&Entry { node, attr, ..Entry::default() });
                    return Ok(Answer::Body);
                }
            },
        };
        self.enter_room(room, body);
        Ok(Answer::Body)
    }

    /// GETATTR of a hidden folder.
    pub(super) fn look_at_room(&self, node: u64, body: &mut Body) -> Served {
        body.attr_out(KEPT, &convert::attr(&folder(node)));
        Ok(Answer::Body)
    }

    /// MKNOD in a hidden folder: the socket's file, which exists.
    pub(super) fn make_in_room(&self, room: Room, mode: u32, body: &mut Body) -> Served {
        let Room::For(SocketFile { object, mode: exists, owner }, 0) = room else {
            return Err(libc::EPERM);
        };
        if mode & libc::S_IFMT != libc::S_IFSOCK {
            return Err(libc::EPERM);
        }
        let node = self.nodes.lock().unwrap().enter_uncounted(object);
        let attr = convert::attr(&attributes(object, exists, owner));
        body.entry(&Entry { node, attr, ..Entry::default() });
        Ok(Answer::Body)
    }

    /// MKNOD of a socket that others are to hear of: answered when they have, or are slow to.
    pub(super) fn make_socket(
        self: &Arc<Self>,
        device: &Arc<Device>,
        h: &Header,
        name: &[u8],
        mode: u32,
    ) -> Served {
        let (session, header, name) = (Arc::clone(self), *h, name.to_vec());
        let later = self.later(device, h, libc::EAGAIN, move || {
            let made = session.make_node(&header, name, mode);
            let file = made.as_ref().map(|(file, _)| *file).map_err(|errno| *errno);
            session.hooks.socket_made(header.pid, file);
            let mut body = Body::new();
            body.entry(&made?.1);
            Ok(body.bytes().to_vec())
        });
        if let Err(errno) = later {
            self.hooks.socket_made(h.pid, Err(errno));
        }
        later
    }

    fn make_node(&self, h: &Header, name: Vec<u8>, mode: u32) -> Result<(SocketFile, Entry), i32> {
        let operation = Ask::MakeNode { parent: self.inode(h.node)?, name, mode, rdev: 0 };
        let answer = self.client.perform(convert::credentials(h), operation)?;
        let Outcome::Entry(entry) = answer.outcome else { return Err(libc::EIO) };
        let made = self.made(&entry, Place::Elsewhere, answer.attributes)?;
        let Attributes { inode, mode, uid, gid, .. } = entry.attributes.ok_or(libc::EIO)?;
        let _ = self.node(made.node, |node| node.met = true);
        let file = SocketFile { object: inode, mode, owner: (uid, gid) };
        Ok((file, Entry { name_valid: Duration::ZERO, ..made }))
    }

    /// Whether a socket's file may have been made on another node a moment ago.
    pub(super) fn is_unmet(&self, node: u64) -> bool {
        self.hooks.sockets_elsewhere() && self.node(node, |node| !node.met).unwrap_or(false)
    }

    /// GETATTR of a socket that nobody here has asked for before: answered when it can be reached. Whoever uses a
    /// socket's name asks this first, and holds no lock of the kernel's meanwhile.
    pub(super) fn meet_socket(
        self: &Arc<Self>,
        device: &Arc<Device>,
        h: &Header,
        attributes: Attributes,
    ) -> Served {
        let (session, header) = (Arc::clone(self), *h);
        self.later(device, h, libc::EAGAIN, move || {
            if session.hooks.socket_met(header.pid) {
                let _ = session.node(header.node, |node| node.met = true);
            }
            let mut body = Body::new();
            body.attr_out(Duration::ZERO, &convert::attr(&attributes));
            Ok(body.bytes().to_vec())
        })
    }
}
