//! A blocking HTTP client. Its threads end when it is dropped, so the command can fork daemons afterwards.

use crate::error::{Context, Result, cause};
use crate::pull::Attempt;
use bytes::{Buf, Bytes};
use dvs_api::{Error, ErrorKind};
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use reqwest::{RequestBuilder, Response};
use std::io::{self, Read};
use std::time::Duration;
use tokio::runtime::Runtime;

pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest silence of a server.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const USER_AGENT: &str = concat!("dvs/", env!("CARGO_PKG_VERSION"));

pub(crate) struct Http {
    pub(crate) client: reqwest::Client,
    pub(super) runtime: Runtime,
}

impl Http {
    /// A client that also trusts these certificates (DER). Proxies come from the environment.
    pub(crate) fn new(authorities: &[Vec<u8>], insecure: bool, direct: bool) -> Result<Http> {
        // It fails only if it was done before.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let builder = reqwest::Client::builder()
            .user_agent(USER_AGENT)
            .connect_timeout(CONNECT_TIMEOUT)
            .danger_accept_invalid_certs(insecure)
            .tls_certs_merge(authorities.iter().flat_map(|it| reqwest::Certificate::from_der(it)));
        let client = if direct { builder.no_proxy() } else { builder }.build();
        Ok(Http {
            client: client.context("the trusted certificates")?,
            runtime: runtime.context("starting a thread")?,
        })
    }

    /// Runs a future for at most [`TIMEOUT`].
    pub(super) fn wait<T>(&self, future: impl Future<Output = T>) -> Attempt<T> {
        self.runtime
            .block_on(async { tokio::time::timeout(TIMEOUT, future).await })
            .map_err(|_| timed_out())
    }

    pub(crate) fn send(&self, request: RequestBuilder) -> Attempt<Response> {
        self.wait(async { request.send().await })?.map_err(|error| transport_error(&error))
    }

    pub(crate) fn body(&self, response: Response) -> impl Read {
        self.reader(response.bytes_stream().map_err(io::Error::other).boxed())
    }

    pub(super) fn reader(&self, stream: BoxStream<'static, io::Result<Bytes>>) -> impl Read {
        Body { http: self, stream: stream.fuse().boxed(), chunk: Bytes::new() }
    }
}

pub(super) fn timed_out() -> Error {
    ErrorKind::Unavailable.error(format!("no answer for {} s", TIMEOUT.as_secs()))
}

pub(super) fn transport_error(error: &reqwest::Error) -> Error {
    let message = cause(error);
    let is_final = error.is_builder() || error.is_redirect() || message.contains("certificate");
    if is_final { ErrorKind::Other } else { ErrorKind::Unavailable }.error(message)
}

struct Body<'a> {
    http: &'a Http,
    stream: BoxStream<'static, io::Result<Bytes>>,
    chunk: Bytes,
}

impl Read for Body<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            let Some(chunk) = self.http.wait(self.stream.next()).map_err(io::Error::other)? else {
                return Ok(0);
            };
            self.chunk = chunk?;
        }
        (&mut self.chunk).reader().read(buffer)
    }
}
