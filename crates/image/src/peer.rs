//! Pulls an image from another host of the cluster, through this host's daemon.

use crate::error::{Context, Result};
use crate::pull::{Attempt, Pull, Source};
use crate::store::Image;
use crate::{Digest, Name};
use dvs_api::ErrorKind;
use dvs_api::client::Client;
use dvs_api::image::{ImageRequest, ImageResponse};
use dvs_api::protocol::{Request, Response};
use std::io::{self, Cursor, Read};
use std::path::Path;

/// Pulls a name or a full id, if a linked node has it. `daemon` is the run folder of a local node.
///
/// # Errors
/// A node has the image, and the transfer fails.
pub fn pull(pull: &Pull<'_>, daemon: &Path, word: &str) -> Result<Option<Image>> {
    let (wanted, names) = match Digest::from_hex(word.strip_prefix("sha256:").unwrap_or(word)) {
        Some(id) => (id.to_string(), Vec::new()),
        None => Name::parse(word).map(|name| (name.to_string(), vec![name]))?,
    };
    // A daemon of an earlier release does not know the request.
    let found = connect(daemon).and_then(|it| it.ask(&Request::Image(ImageRequest::Find(wanted))));
    let Ok(Response::Image(ImageResponse::Found(Some((node, node_name, manifest))))) = found else {
        return Ok(None);
    };
    pull.progress.line(&format!("Pulling {word} from node {node_name}"));
    let peer = Peer { daemon, node };
    let copy = || pull.copy(&peer, pull.document(&peer, &manifest)?, &[]);
    let image = copy().context(format!("image {word} of node {node_name}"))?;
    names.iter().try_for_each(|name| pull.transaction.store.inherit_name(&image, name, true))?;
    Ok(Some(image))
}

/// The daemon's own calls have timeouts.
fn connect(daemon: &Path) -> Result<Client> {
    Client::connect(daemon).and_then(|client| client.be_patient().map(|()| client))
}

struct Peer<'a> {
    daemon: &'a Path,
    node: u16,
}

impl Source for Peer<'_> {
    fn blob(&self, digest: &Digest, offset: u64) -> Attempt<Box<dyn Read + '_>> {
        let client =
            connect(self.daemon).map_err(|failure| ErrorKind::Unavailable.wrap(failure))?;
        Ok(Box::new(BlobReader {
            client,
            node: self.node,
            digest: digest.clone(),
            offset,
            chunk: Cursor::default(),
        }))
    }
}

struct BlobReader {
    client: Client,
    node: u16,
    digest: Digest,
    /// Of the next chunk.
    offset: u64,
    chunk: Cursor<Vec<u8>>,
}

impl Read for BlobReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.chunk.position() == self.chunk.get_ref().len() as u64 {
            let request = ImageRequest::Read {
                node: self.node,
                digest: self.digest.clone(),
                offset: self.offset,
            };
            match self.client.ask(&Request::Image(request)).map_err(io::Error::other)? {
                Response::Image(ImageResponse::Data(data)) => self.chunk = Cursor::new(data.0),
                other => return Err(io::Error::other(self.client.unexpected(&other))),
            }
            self.offset += self.chunk.get_ref().len() as u64;
        }
        self.chunk.read(buffer)
    }
}
