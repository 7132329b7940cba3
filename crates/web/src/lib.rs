//! An HTTP API and a live page. It is a client of the daemons, through the engine.
//!
//! One tokio thread serves HTTP. Everything that talks to a daemon blocks, and runs on other threads.

#![forbid(unsafe_code)]

mod api;
mod collector;
mod error;
mod guard;
mod model;
mod page;
mod sampler;
mod server;
mod snapshot;
mod tokens;

use axum::{Extension, Router};
use dvs_api::Failure;
use dvs_api::error::reason;
use dvs_engine::{Caller, Engine};
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;

/// How the server listens, and whom it admits.
pub struct Options {
    /// Any address but loopback needs TLS.
    pub listen: SocketAddr,
    /// The file with the tokens. Without one, a token is generated.
    pub token_file: Option<PathBuf>,
    /// The files with the certificate chain and its key.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// Further host names under which it answers.
    pub hosts: Vec<String>,
    /// Gets a line of JSON for each change. It may block.
    pub audit: fn(&str),
}

/// A server that has its port.
pub struct Server {
    /// The address of the page, with the token if that was generated.
    pub link: String,
    listener: TcpListener,
    acceptor: Option<tokio_rustls::TlsAcceptor>,
    app: Router,
}

/// The OpenAPI document.
#[must_use]
pub fn openapi() -> serde_json::Value {
    api::router().1
}

impl Server {
    /// Takes the port. New containers and services are resolved for `caller`.
    pub fn bind(options: Options, engine: Engine, caller: Caller) -> Result<Server, Failure> {
        let Options { listen: address, token_file, tls, hosts, audit } = options;
        if tls.is_none() && !address.ip().is_loopback() {
            return Err(Failure::new(format!(
                "--listen {address} would send tokens over the network in the clear; give --tls-cert and --tls-key for TLS, or forward a loopback port with ssh -L"
            )));
        }
        let loaded = tls.as_ref().map(|(chain, key)| server::load_tls((chain, key)));
        let (acceptor, certificate) = loaded.transpose()?.unzip();
        let (tokens, fragment) = match &token_file {
            Some(path) => (tokens::read(&engine, path)?, String::new()),
            None => {
                let (tokens, secret) = tokens::generate();
                (tokens, format!("#token={secret}"))
            }
        };
        let failed = |error| {
            Failure::new(format!(
                "cannot listen at {address}: {}; choose another with --listen",
                reason(&error)
            ))
        };
        let listener = TcpListener::bind(address).map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let host = if address.ip().is_unspecified() {
            format!("localhost:{}", address.port())
        } else {
            address.to_string()
        };
        let link = format!("{}://{host}/{fragment}", if tls.is_some() { "https" } else { "http" });
        let guard = Arc::new(guard::Guard { tokens, certificate, hosts, audit });
        let api = api::router().0.layer(Extension(engine)).layer(Extension(Arc::new(caller)));
        let app = api
            .merge(page::router())
            .layer(axum::middleware::from_fn_with_state(guard, guard::check));
        Ok(Server { link, listener, acceptor, app })
    }

    /// Serves requests until the process ends.
    pub fn run(self) -> Result<(), Failure> {
        server::run(self.listener, self.acceptor, &self.app)
            .map_err(|error| Failure::new(format!("the server has failed: {}", reason(&error))))
    }
}
