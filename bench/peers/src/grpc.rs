//! Unary calls by tonic over mutual TLS, with the certificates and the cipher of `bench/src/link`.
//!
//! Messages are plain bytes, so no protoc is needed, and gRPC is spared their encoding as the DVK is. Each
//! side has one thread, which spares it the wake-ups between the workers of a runtime.

use crate::{SMALL, end_with_input};
use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::{Buf, BufMut, Bytes};
use http::uri::PathAndQuery;
use rustls::crypto::ring;
use std::convert::Infallible;
use std::path::Path;
use std::time::Instant;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Identity, Server, ServerTlsConfig};
use tonic::{Request, Response, Status};
use tower::service_fn;

/// Messages as they are.
pub(crate) struct Plain;

impl Codec for Plain {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Plain;
    type Decoder = Plain;

    fn encoder(&mut self) -> Plain {
        Plain
    }

    fn decoder(&mut self) -> Plain {
        Plain
    }
}

impl Encoder for Plain {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        into.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Plain {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}

#[allow(deprecated, reason = "ring is what links use")]
fn runtime() -> Result<Runtime> {
    let cipher_suites = vec![ring::cipher_suite::TLS13_AES_128_GCM_SHA256];
    let provider = rustls::crypto::CryptoProvider { cipher_suites, ..ring::default_provider() };
    ensure!(provider.install_default().is_ok(), "the ciphers were chosen already");
    Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?)
}

/// The authority, and a node's certificate and key. The files are DER; tonic takes PEM.
fn credentials(folder: &Path, node: u16) -> Result<(Certificate, Identity)> {
    let pem = |label: &str, file: String| -> Result<String> {
        let text = BASE64_STANDARD.encode(std::fs::read(folder.join(&file)).context(file)?);
        Ok(format!("-----BEGIN {label}-----\n{text}\n-----END {label}-----\n"))
    };
    let own = pem("CERTIFICATE", format!("certificate{node}"))?;
    let identity = Identity::from_pem(own, pem("PRIVATE KEY", format!("key{node}"))?);
    Ok((Certificate::from_pem(pem("CERTIFICATE", "authority".into())?), identity))
}

/// Prints its address, and echoes until its standard input ends.
pub(crate) fn server(folder: &Path) -> Result<()> {
    end_with_input();
    let (authority, identity) = credentials(folder, 2)?;
    let service = service_fn(|request: http::Request<tonic::body::Body>| async {
        let echo = service_fn(|call: Request<Bytes>| {
            std::future::ready(Ok::<_, Status>(Response::new(call.into_inner())))
        });
        Ok::<_, Infallible>(tonic::server::Grpc::new(Plain).unary(echo, request).await)
    });
    runtime()?.block_on(async {
        let incoming = TcpIncoming::bind("127.0.0.1:0".parse()?)?.with_nodelay(Some(true));
        println!("{}", incoming.local_addr()?);
        let tls = ServerTlsConfig::new().identity(identity).client_ca_root(authority);
        Ok(Server::builder().tls_config(tls)?.serve_with_incoming(service, incoming).await?)
    })
}

/// Connects once. For each line `CALLS AT_A_TIME` of its input it prints the time of one call.
pub(crate) fn client(folder: &Path, to: &str, name: &str) -> Result<()> {
    let runtime = runtime()?;
    let (authority, identity) = credentials(folder, 1)?;
    let tls = ClientTlsConfig::new().ca_certificate(authority).identity(identity).domain_name(name);
    let server = Channel::from_shared(format!("https://{to}"))?.tls_config(tls)?.tcp_nodelay(true);
    let channel = runtime.block_on(server.connect())?;
    for line in std::io::stdin().lines() {
        let line = line?;
        let (count, at_a_time) = line.split_once(' ').context("two numbers")?;
        let (count, at_a_time): (u32, u32) = (count.parse()?, at_a_time.parse()?);
        let each = count.checked_div(at_a_time).context("none at a time")?;
        let start = Instant::now();
        runtime.block_on(async {
            let chains: JoinSet<_> = (0..at_a_time).map(|_| calls(channel.clone(), each)).collect();
            chains.join_all().await.into_iter().collect::<Result<()>>()
        })?;
        println!("{}", start.elapsed().as_secs_f64() * 1e6 / f64::from(each * at_a_time));
    }
    Ok(())
}

/// Calls of which each is begun by the answer to another.
async fn calls(channel: Channel, count: u32) -> Result<()> {
    let mut grpc = tonic::client::Grpc::new(channel);
    for _ in 0..count {
        grpc.ready().await?;
        let request = Request::new(Bytes::from_static(&[7; SMALL]));
        let answer = grpc.unary(request, PathAndQuery::from_static("/Echo/Call"), Plain).await?;
        ensure!(answer.get_ref()[..] == [7; SMALL], "the answer is no echo");
    }
    Ok(())
}
