//! The guest's side of the calls to the gateway.

use crate::protocol::{
    DVK_DESCRIPTOR, GATEWAY_VARIABLE, Handle, MAX_DATA, Metadata, OpenMode, Position, Reply,
    Request,
};
use dvs_dvk::{Address, Attached, Dc, Endpoint};
use serde_bytes::ByteBuf;
use std::ffi::OsString;
use std::io::{Error, ErrorKind, Read, Result, Seek, SeekFrom, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// How long the gateway may take to be found.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);

/// The guest's connection to the DVK and its gateway. Clones share it, and any thread may use it.
///
/// Paths lie in the working directory or in a shared folder. A failed call returns the errno of the same operation on
/// Linux, and `EACCES` for any other path.
#[derive(Debug, Clone)]
pub struct System(Arc<Connection>);

#[derive(Debug)]
struct Connection {
    endpoint: Endpoint,
    gateway: Address,
    dc: Attached,
}

impl System {
    /// Connects. Call it once.
    ///
    /// # Errors
    /// The program does not run as a native guest.
    pub fn attach() -> Result<System> {
        let outside =
            || Error::other("this program runs as a guest: dvs run --vos native -- PROGRAM");
        let name = std::env::var(GATEWAY_VARIABLE).map_err(|_| outside())?;
        let connection = dvs_sys::runner::take_inherited(DVK_DESCRIPTOR)?;
        let dc = dvs_dvk::attach(connection).map_err(Error::other)?;
        let gateway = dc.resolve(&name, RESOLVE_TIMEOUT).map_err(Error::other)?;
        let endpoint = dc.endpoint().map_err(Error::other)?;
        Ok(System(Arc::new(Connection { endpoint, gateway, dc })))
    }

    /// The container's endpoints, for messages to other instances on any node.
    #[must_use]
    pub fn dvk(&self) -> &Dc {
        &self.0.dc
    }

    /// Opens a file for reading.
    pub fn open(&self, path: impl AsRef<Path>) -> Result<File> {
        self.open_with(path, OpenMode::Read)
    }

    /// Opens a regular file.
    pub fn open_with(&self, path: impl AsRef<Path>, mode: OpenMode) -> Result<File> {
        self.resource(&Request::Open(bytes(path), mode)).map(File)
    }

    /// The attributes of a file or directory.
    pub fn metadata(&self, path: impl AsRef<Path>) -> Result<Metadata> {
        match self.call(&Request::Metadata(bytes(path)))? {
            Reply::Metadata(metadata) => Ok(metadata),
            _ => Err(ErrorKind::InvalidData.into()),
        }
    }

    /// The names in a directory. They may have 1 MiB together.
    pub fn list(&self, path: impl AsRef<Path>) -> Result<Vec<OsString>> {
        match self.call(&Request::List(bytes(path)))? {
            Reply::Names(names) => {
                Ok(names.into_iter().map(|it| OsString::from_vec(it.into_vec())).collect())
            }
            _ => Err(ErrorKind::InvalidData.into()),
        }
    }

    /// Creates a directory.
    pub fn create_directory(&self, path: impl AsRef<Path>) -> Result<()> {
        self.number(&Request::CreateDirectory(bytes(path))).map(drop)
    }

    /// Removes a file or an empty directory.
    pub fn remove(&self, path: impl AsRef<Path>) -> Result<()> {
        self.number(&Request::Remove(bytes(path))).map(drop)
    }

    /// Renames a file or directory, replacing `to`.
    pub fn rename(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> Result<()> {
        self.number(&Request::Rename(bytes(from), bytes(to))).map(drop)
    }

    /// Listens on a TCP port of the container.
    pub fn listen(&self, port: u16) -> Result<Listener> {
        self.resource(&Request::Listen(port)).map(Listener)
    }

    /// Connects to a TCP port of a host, given by name or address.
    pub fn connect(&self, host: &str, port: u16) -> Result<Stream> {
        self.resource(&Request::Connect(host.into(), port)).map(Stream)
    }

    fn call(&self, request: &Request) -> Result<Reply> {
        let request = postcard::to_stdvec(request).map_err(Error::other)?;
        // `accept` and `read` may wait for ever. The call fails when the gateway ends.
        let reply =
            self.0.endpoint.call(&self.0.gateway, request, Duration::MAX).map_err(Error::other)?;
        match postcard::from_bytes(&reply).map_err(Error::other)? {
            Reply::Failed(errno) => Err(Error::from_raw_os_error(errno)),
            reply => Ok(reply),
        }
    }

    fn number(&self, request: &Request) -> Result<u64> {
        match self.call(request)? {
            Reply::Number(number) => Ok(number),
            _ => Err(ErrorKind::InvalidData.into()),
        }
    }

    fn resource(&self, request: &Request) -> Result<Resource> {
        Ok(Resource { handle: self.number(request)?, system: self.clone() })
    }
}

fn bytes(path: impl AsRef<Path>) -> ByteBuf {
    ByteBuf::from(path.as_ref().as_os_str().as_bytes())
}

/// A handle that is closed when dropped.
#[derive(Debug)]
struct Resource {
    system: System,
    handle: Handle,
}

impl Resource {
    fn read(&self, buffer: &mut [u8]) -> Result<usize> {
        let length = u32::try_from(buffer.len()).unwrap_or(u32::MAX);
        match self.system.call(&Request::Read(self.handle, length))? {
            Reply::Data(data) => data.as_slice().read(buffer),
            _ => Err(ErrorKind::InvalidData.into()),
        }
    }

    fn write(&self, data: &[u8]) -> Result<usize> {
        let data = &data[..data.len().min(MAX_DATA)];
        self.system
            .number(&Request::Write(self.handle, ByteBuf::from(data)))
            .map(|count| count as usize)
    }
}

impl Drop for Resource {
    fn drop(&mut self) {
        let _ = self.system.call(&Request::Close(self.handle));
    }
}

/// An open file. Every read and write is a call, so wrap it in a `BufReader` or `BufWriter` for small ones.
#[derive(Debug)]
pub struct File(Resource);

impl File {
    /// Waits until the file's data is on stable storage.
    pub fn sync(&self) -> Result<()> {
        self.0.system.number(&Request::Sync(self.0.handle)).map(drop)
    }
}

impl Seek for File {
    fn seek(&mut self, position: SeekFrom) -> Result<u64> {
        let position = match position {
            SeekFrom::Start(offset) => Position::Start(offset),
            SeekFrom::Current(offset) => Position::Current(offset),
            SeekFrom::End(offset) => Position::End(offset),
        };
        self.0.system.number(&Request::Seek(self.0.handle, position))
    }
}

/// A listening TCP port.
#[derive(Debug)]
pub struct Listener(Resource);

impl Listener {
    /// Waits for the next connection.
    pub fn accept(&self) -> Result<Stream> {
        self.0.system.resource(&Request::Accept(self.0.handle)).map(Stream)
    }
}

/// A TCP connection. One thread may read while another one writes, through `&Stream`.
#[derive(Debug)]
pub struct Stream(Resource);

impl Stream {
    /// Sends up to `length` bytes from the file's position, without copying them through the guest. Returns the count,
    /// which is smaller only at the end of the file.
    pub fn send_file(&self, file: &File, length: u64) -> Result<u64> {
        self.0.system.number(&Request::SendFile {
            file: file.0.handle,
            stream: self.0.handle,
            length,
        })
    }

    /// Ends the sending direction.
    pub fn shutdown(&self) -> Result<()> {
        self.0.system.number(&Request::Shutdown(self.0.handle)).map(drop)
    }
}

macro_rules! implement_io {
    ($($kind:ty),*) => {$(
        impl Read for $kind {
            fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
                self.0.read(buffer)
            }
        }

        impl Write for $kind {
            fn write(&mut self, data: &[u8]) -> Result<usize> {
                self.0.write(data)
            }

            fn flush(&mut self) -> Result<()> {
                Ok(())
            }
        }
    )*};
}

implement_io!(File, &File, Stream, &Stream);
