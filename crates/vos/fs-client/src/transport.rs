//! How requests reach the server; the node implements it over DVK endpoints.

use dvs_fs::messages::{ClientId, Handle, Reply, Request};
use dvs_fs::tree::HostFile;
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// Why a request got no reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TransportError {
    /// The link was cut while the request or its reply was under way. The same request may be sent
    /// again: the server answers a repeated one from its reply cache.
    #[error("the link to the file-system server was cut; the request will be repeated")]
    Lost,
    /// The server is gone for good, or refuses this client for good.
    #[error("the file-system server is gone for good; end the container and start it again")]
    Gone,
}

/// A way to the server of one DC.
pub trait FsTransport: Send + Sync {
    /// Sends a request and waits for its reply. Waits as long as the server works on it, but not
    /// unboundedly for a link that is down.
    ///
    /// # Errors
    /// See [`TransportError`].
    fn call(&self, request: Request) -> Result<Reply, TransportError>;

    /// Sends requests in their order and waits for all replies; where there is a network, in one round trip.
    fn call_all(&self, requests: Vec<Request>) -> Vec<Result<Reply, TransportError>> {
        requests.into_iter().map(|request| self.call(request)).collect()
    }

    /// Sends a request whose reply nobody waits for. Never blocks for long; the request may be lost
    /// with the link. Posts keep their order.
    fn post(&self, request: Request);

    /// The file of the host behind an open one, where the server is in this process and gives it out.
    fn host_file(&self, _client: ClientId, _handle: Handle) -> Option<HostFile> {
        None
    }

    /// The same for an unchanged program or library of the image, which must only be read.
    fn image_binary(&self, _client: ClientId, _handle: Handle) -> Option<Arc<OwnedFd>> {
        None
    }
}
