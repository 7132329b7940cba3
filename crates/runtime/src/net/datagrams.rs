//! Unix sockets of datagrams that programs of several nodes use, over DVK endpoints `datagrams@N`, one for every node
//! of a container of several.

use super::socket_proxy::{Links, PartDoors};
use crate::transport::Directory;
use dvs_api::error::reason;
use dvs_carry::IdMap;
use dvs_container::Launcher;
use dvs_container::launch::{Bytes, SocketOwner, SocketRequest};
use dvs_dvk::{Address, Endpoint};
use dvs_fs::messages::InodeId;
use dvs_fs_client::{Client, SocketFile};
use dvs_net::datagrams::messages::{File, Name, Place, Who};
use dvs_net::datagrams::{Datagrams, Ground, Made, Origin};
use dvs_store::folders::fresh_number;
use dvs_sys::datagram::Sender;
use dvs_sys::task::TaskStatus;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, PoisonError};

/// What the sockets need of their container.
pub(crate) struct PartGround {
    pub(crate) launcher: Launcher,
    pub(crate) client: Arc<Client>,
    pub(crate) uids: IdMap,
    pub(crate) gids: IdMap,
    pub(crate) directory: Arc<Directory>,
    /// The folder with the hidden names of sockets, which holds the tree.
    folder: Mutex<Option<Arc<OwnedFd>>>,
}

impl PartGround {
    /// # Errors
    /// errno.
    pub(crate) fn new(
        launcher: Launcher,
        client: Arc<Client>,
        (uids, gids): (IdMap, IdMap),
    ) -> Result<PartGround, i32> {
        // Before any program can hold a lock in the tree's root.
        let folder = launcher.open(&client.socket_folder(), libc::O_PATH | libc::O_DIRECTORY)?;
        let folder = Mutex::new(Some(Arc::new(folder)));
        Ok(PartGround { launcher, client, uids, gids, directory: Arc::default(), folder })
    }

    fn folder(&self) -> Result<Arc<OwnedFd>, i32> {
        let folder = self.folder.lock().unwrap_or_else(PoisonError::into_inner);
        folder.clone().ok_or(libc::ESHUTDOWN)
    }
}

impl Ground for PartGround {
    fn others(&self) -> Vec<u16> {
        self.directory.nodes()
    }

    fn stand_in(&self, name: &Name) -> Result<Made, i32> {
        let folder = self.folder()?;
        let hidden = match name.place {
            Place::Own => Vec::new(),
            Place::Tree(File { object: (number, generation), mode, owner }) => {
                let file = SocketFile { object: InodeId { number, generation }, mode, owner };
                self.client.room_for_socket(file, &name.written)?
            }
        };
        let (written, root) = (Bytes::from(name.written.clone()), Bytes::from(hidden.clone()));
        let request = SocketRequest::StandIn { name: written, root };
        match self.launcher.socket(request, Some(folder.as_fd())) {
            Ok(socket) => Ok(Made { socket, hidden }),
            Err(errno) => {
                log::debug!("a stand-in: {}", reason(&std::io::Error::from_raw_os_error(errno)));
                if !hidden.is_empty() {
                    self.left(&hidden);
                }
                Err(errno)
            }
        }
    }

    fn left(&self, hidden: &[u8]) {
        self.client.unhide_socket(hidden);
    }

    fn door(&self, file: File) -> Result<Vec<u8>, i32> {
        let (number, generation) = file.object;
        self.client.door_to_socket(InodeId { number, generation })
    }

    fn who(&self, sender: Sender, socket: BorrowedFd<'_>) -> Who {
        // Many send one message and are gone; then only the kernel still knows.
        let known = TaskStatus::read(sender.pid).map(|status| status.inner_process());
        let pid = known.or_else(|_| self.launcher.sender_of(socket)).unwrap_or(0);
        Who { pid, uid: self.uids.inside(sender.uid), gid: self.gids.inside(sender.gid) }
    }

    fn say(
        &self,
        message: BorrowedFd<'_>,
        from: Origin<'_>,
        to: (&[u8], bool),
        Who { pid, uid, gid }: Who,
    ) -> Result<(), i32> {
        let from = match from {
            Origin::Socket(socket) => Ok(socket),
            Origin::Name(name) => Err(name),
        };
        let sender = SocketOwner { pid, uid, gid, groups: Vec::new() };
        let folder = self.folder()?;
        self.launcher.say(to, sender, (message, folder.as_fd()), from)
    }

    fn reach(&self, (to, hidden): (&[u8], bool)) -> Result<OwnedFd, i32> {
        let request = SocketRequest::Reaching { to: Bytes::from(to.to_vec()), hidden };
        self.launcher.socket(request, Some(self.folder()?.as_fd()))
    }
}

/// The sockets of datagrams of one node's part, with their endpoint.
pub(crate) struct DatagramPart {
    pub(crate) datagrams: Arc<Datagrams>,
    endpoint: Endpoint,
    ground: Arc<PartGround>,
}

impl DatagramPart {
    /// Serves the endpoint.
    ///
    /// # Errors
    /// A sentence.
    pub(crate) fn start(
        node: u16,
        endpoint: Endpoint,
        doors: &Arc<PartDoors>,
        ground: PartGround,
    ) -> Result<DatagramPart, String> {
        let ground = Arc::new(ground);
        let links = Links {
            poster: doors.gate.poster(endpoint.clone()),
            directory: Arc::clone(&ground.directory),
        };
        let first = fresh_number(13) >> 1;
        let (doors, own) = (Arc::clone(doors), Arc::clone(&ground));
        let datagrams = Datagrams::start(node, first, Arc::new(links), doors, own)
            .map_err(|error| error.to_string())?;
        let weak = Arc::downgrade(&datagrams);
        endpoint.set_handler(move |mut message| {
            let Some(datagrams) = weak.upgrade() else { return };
            let from = message.source.node.0;
            match message.take_reply() {
                Some(reply) => {
                    datagrams.asked(from, &message.body, move |answer| reply.reply(answer));
                }
                None => datagrams.deliver(from, &message.body),
            }
        });
        Ok(DatagramPart { datagrams, endpoint, ground })
    }

    /// Where it is.
    pub(crate) fn address(&self) -> Address {
        self.endpoint.address()
    }

    /// The other nodes' parts.
    pub(crate) fn begin(&self, others: impl Iterator<Item = (u16, Address)>) {
        self.ground.directory.learn(others.collect());
    }

    /// The addresses of the other nodes.
    pub(crate) fn directory(&self) -> &Directory {
        &self.ground.directory
    }

    /// Ends it, after the container.
    pub(crate) fn end(&self) {
        self.endpoint.close();
        self.datagrams.stop();
        self.ground.folder.lock().unwrap_or_else(PoisonError::into_inner).take();
    }
}
