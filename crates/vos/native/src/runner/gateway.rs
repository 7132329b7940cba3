//! Answers a native guest's calls for files and TCP connections.

use super::folders::Folders;
use crate::protocol::{Handle, MAX_DATA, Metadata, OpenMode, Position, Reply, Request};
use cap_std::fs::{MetadataExt, OpenOptions, OpenOptionsExt};
use dvs_dvk::{Endpoint, NodeId};
use dvs_pool::{Limits, Pool};
use serde_bytes::ByteBuf;
use std::collections::HashMap;
use std::fs::File;
use std::io::{Error, ErrorKind, Read, Result, Seek, SeekFrom, Write};
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::ffi::OsStringExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Most open files, listeners and connections.
const MAX_HANDLES: usize = 4096;
/// Calls block, so each needs a thread. Calls beyond these limits fail.
const WORKERS: Limits =
    Limits { name: "gateway", threads: 1024, queue: 1024, idle: 4, stack: 256 << 10 };

/// A process that is attached to the DVK, which vouches for it: its node and incarnation.
type Client = (NodeId, u64);

enum Resource {
    File(File),
    Listener(TcpListener),
    Stream(TcpStream),
}

struct Gateway {
    folders: Folders,
    /// A client can name only its own handles.
    resources: Mutex<HashMap<(Client, Handle), Arc<Resource>>>,
    last_handle: AtomicU64,
}

/// Answers the calls to `endpoint` from now on.
pub(super) fn serve(endpoint: &Endpoint, folders: Folders) {
    let gateway = Arc::new(Gateway::new(folders));
    let pool = Pool::new(WORKERS);
    endpoint.set_handler(move |message| {
        let gateway = Arc::clone(&gateway);
        // A refused job drops the message, which fails the call.
        let _ = pool.run(move || {
            let reply =
                gateway.answer((message.source.node, message.source.incarnation), &message.body);
            message.reply(postcard::to_stdvec(&reply).unwrap_or_default());
        });
    });
}

fn errno(number: i32) -> Error {
    Error::from_raw_os_error(number)
}

impl Gateway {
    fn new(folders: Folders) -> Gateway {
        Gateway { folders, resources: Mutex::default(), last_handle: AtomicU64::new(0) }
    }

    fn answer(&self, client: Client, request: &[u8]) -> Reply {
        let request = postcard::from_bytes(request).map_err(|_| errno(libc::ENOSYS));
        request.and_then(|request| self.execute(client, request)).unwrap_or_else(|error| {
            Reply::Failed(error.raw_os_error().unwrap_or(match error.kind() {
                // The path leads out of its folder.
                ErrorKind::PermissionDenied => libc::EACCES,
                _ => libc::EINVAL,
            }))
        })
    }

    fn execute(&self, client: Client, request: Request) -> Result<Reply> {
        let at = |path: &[u8]| self.folders.resolve(path);
        let get =
            |handle| self.resources().get(&(client, handle)).cloned().ok_or(errno(libc::EBADF));
        let done = |()| 0;
        let number = match request {
            Request::Open(path, mode) => self.add(client, Resource::File(self.open(&path, mode)?)),
            Request::Metadata(path) => {
                let found = at(&path).and_then(|(folder, rest)| folder.metadata(rest))?;
                let (length, is_directory, modified) = (found.len(), found.is_dir(), found.mtime());
                return Ok(Reply::Metadata(Metadata { length, is_directory, modified }));
            }
            Request::List(path) => return self.list(&path).map(Reply::Names),
            Request::CreateDirectory(path) => {
                at(&path).and_then(|(folder, rest)| folder.create_dir(rest)).map(done)
            }
            Request::Remove(path) => {
                let (folder, rest) = at(&path)?;
                let is_directory = folder.symlink_metadata(&rest)?.is_dir();
                if is_directory { folder.remove_dir(rest) } else { folder.remove_file(rest) }
                    .map(done)
            }
            Request::Rename(from, to) => {
                let (from, to) = (at(&from)?, at(&to)?);
                from.0.rename(from.1, to.0, to.1).map(done)
            }
            Request::Listen(port) => {
                let addresses: [SocketAddr; 2] =
                    [(Ipv6Addr::UNSPECIFIED, port).into(), (Ipv4Addr::UNSPECIFIED, port).into()];
                self.add(client, Resource::Listener(TcpListener::bind(&addresses[..])?))
            }
            Request::Connect(host, port) => {
                // A failed name lookup has no errno.
                let unreachable =
                    |error: Error| errno(error.raw_os_error().unwrap_or(libc::EHOSTUNREACH));
                self.add_stream(client, TcpStream::connect((host, port)).map_err(unreachable)?)
            }
            Request::Accept(handle) => match &*get(handle)? {
                Resource::Listener(listener) => self.add_stream(client, listener.accept()?.0),
                _ => Err(errno(libc::EINVAL)),
            },
            Request::Read(handle, length) => {
                let mut data = vec![0; MAX_DATA.min(length as usize)];
                let count = match &*get(handle)? {
                    Resource::File(file) => (&*file).read(&mut data),
                    other => other.stream()?.read(&mut data),
                };
                data.truncate(count?);
                return Ok(Reply::Data(ByteBuf::from(data)));
            }
            Request::Write(handle, data) => match &*get(handle)? {
                Resource::File(file) => (&*file).write(&data),
                other => other.stream()?.write(&data),
            }
            .map(|count| count as u64),
            Request::Seek(handle, position) => get(handle)?.file()?.seek(match position {
                Position::Start(offset) => SeekFrom::Start(offset),
                Position::Current(offset) => SeekFrom::Current(offset),
                Position::End(offset) => SeekFrom::End(offset),
            }),
            Request::Sync(handle) => get(handle)?.file()?.sync_all().map(done),
            Request::SendFile { file, stream, length } => {
                send_file(get(file)?.file()?, get(stream)?.stream()?, length)
            }
            Request::Shutdown(handle) => get(handle)?.stream()?.shutdown(Shutdown::Write).map(done),
            Request::Close(handle) => {
                let closed = self.resources().remove(&(client, handle));
                closed.map(|_| 0).ok_or(errno(libc::EBADF))
            }
        };
        number.map(Reply::Number)
    }

    fn resources(&self) -> MutexGuard<'_, HashMap<(Client, Handle), Arc<Resource>>> {
        self.resources.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add(&self, client: Client, resource: Resource) -> Result<Handle> {
        let mut resources = self.resources();
        if resources.len() >= MAX_HANDLES {
            return Err(errno(libc::EMFILE));
        }
        let handle = self.last_handle.fetch_add(1, Ordering::Relaxed) + 1;
        resources.insert((client, handle), Arc::new(resource));
        Ok(handle)
    }

    fn add_stream(&self, client: Client, stream: TcpStream) -> Result<Handle> {
        // A guest cannot set socket options, and buffers its writes anyway.
        stream.set_nodelay(true)?;
        self.add(client, Resource::Stream(stream))
    }

    fn open(&self, path: &[u8], mode: OpenMode) -> Result<File> {
        let mut options = OpenOptions::new();
        match mode {
            OpenMode::Read => options.read(true),
            OpenMode::Create => options.write(true).create(true).truncate(true),
            OpenMode::Append => options.append(true).create(true),
            OpenMode::Update => options.read(true).write(true).create(true),
        };
        let (folder, rest) = self.folders.resolve(path)?;
        // Opening a FIFO must not wait for its other end.
        let file = folder.open_with(rest, options.custom_flags(libc::O_NONBLOCK))?.into_std();
        match file.metadata()? {
            metadata if metadata.is_file() => Ok(file),
            metadata => Err(errno(if metadata.is_dir() { libc::EISDIR } else { libc::ENXIO })),
        }
    }

    fn list(&self, path: &[u8]) -> Result<Vec<ByteBuf>> {
        let (folder, rest) = self.folders.resolve(path)?;
        let (mut names, mut room) = (Vec::new(), MAX_DATA);
        for entry in folder.read_dir(rest)? {
            let name = entry?.file_name().into_vec();
            room = room.checked_sub(name.len()).ok_or(errno(libc::EOVERFLOW))?;
            names.push(ByteBuf::from(name));
        }
        names.sort();
        Ok(names)
    }
}

impl Resource {
    fn file(&self) -> Result<&File> {
        if let Resource::File(file) = self { Ok(file) } else { Err(errno(libc::ESPIPE)) }
    }

    fn stream(&self) -> Result<&TcpStream> {
        if let Resource::Stream(stream) = self { Ok(stream) } else { Err(errno(libc::ENOTCONN)) }
    }
}

fn send_file(file: &File, stream: &TcpStream, length: u64) -> Result<u64> {
    let mut sent = 0;
    while sent < length {
        match rustix::fs::sendfile(stream, file, None, (length - sent).min(1 << 30) as usize)? {
            0 => break,
            count => sent += count as u64,
        }
    }
    Ok(sent)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GUEST: Client = (NodeId(1), 1);

    #[test]
    fn paths_stay_in_their_folders_and_handles_with_their_clients() {
        let outer = tempfile::tempdir().unwrap();
        let shared = outer.path().join("shared");
        std::fs::create_dir(&shared).unwrap();
        std::fs::write(outer.path().join("secret"), "secret").unwrap();
        std::os::unix::fs::symlink("../secret", shared.join("link")).unwrap();
        let gateway = Gateway::new(
            Folders::open(&[shared.clone(), std::env::current_dir().unwrap()]).unwrap(),
        );
        let ask = |client, request| gateway.answer(client, &postcard::to_stdvec(&request).unwrap());
        let path = |name: &str| ByteBuf::from(shared.join(name).into_os_string().into_vec());

        for name in ["../secret", "link", "/etc/passwd"] {
            for request in
                [Request::Open(path(name), OpenMode::Update), Request::Metadata(path(name))]
            {
                assert_eq!(ask(GUEST, request), Reply::Failed(libc::EACCES), "{name}");
            }
        }
        assert_eq!(
            ask(GUEST, Request::Rename(path("link"), path("../out"))),
            Reply::Failed(libc::EACCES)
        );

        let Reply::Number(file) = ask(GUEST, Request::Open(path("new"), OpenMode::Update)) else {
            panic!()
        };
        assert_eq!(ask(GUEST, Request::Write(file, ByteBuf::from("text"))), Reply::Number(4));
        assert_eq!(ask(GUEST, Request::Seek(file, Position::End(-2))), Reply::Number(2));
        assert_eq!(ask((NodeId(1), 2), Request::Read(file, 9)), Reply::Failed(libc::EBADF));
        assert_eq!(ask(GUEST, Request::Read(file, u32::MAX)), Reply::Data(ByteBuf::from("xt")));
        assert_eq!(ask(GUEST, Request::CreateDirectory(path("folder"))), Reply::Number(0));
        assert_eq!(ask(GUEST, Request::Rename(path("new"), path("folder/new"))), Reply::Number(0));
        assert_eq!(ask(GUEST, Request::Remove(path("link"))), Reply::Number(0));
        assert_eq!(ask(GUEST, Request::Remove(path("folder"))), Reply::Failed(libc::ENOTEMPTY));
        assert_eq!(
            ask(GUEST, Request::List(path(""))),
            Reply::Names(vec![ByteBuf::from("folder")])
        );
        assert_eq!(gateway.answer(GUEST, &[200, 1]), Reply::Failed(libc::ENOSYS));
    }
}
