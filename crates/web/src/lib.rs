//! `dvs web`: an HTTP API and a live page. It is a client of the daemons, like any other command.
//!
//! One tokio thread serves HTTP. Everything that talks to a daemon blocks, and runs on other threads.

mod api;
mod collector;
pub(crate) mod command;
mod error;
mod guard;
mod model;
mod page;
mod sampler;
mod server;
mod snapshot;
mod tokens;

use crate::arguments::containers::listening;
use crate::failure::Failure;
use crate::output;
use dvs_api::error::reason;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dvs web                                  prints a link with a new token
  dvs web --listen 8000 --token-file tokens
  dvs web --listen 0.0.0.0:7119 --token-file tokens --tls-cert host.crt --tls-key host.key
  curl -H \"Authorization: Bearer $TOKEN\" localhost:7119/v1/containers

Changes are logged to standard error, with the token's name.")]
pub(crate) struct WebArguments {
    /// Where to listen. Any address but loopback needs TLS.
    #[arg(long, value_name = "[IP:]PORT", default_value = "127.0.0.1:7119", value_parser = listening)]
    listen: SocketAddr,
    /// A file with lines of NAME admin|read TOKEN, or with one administrative token [default: a new token].
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// The server's certificate chain, in PEM.
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// Its private key, in PEM.
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Also answer under this host name, as behind a reverse proxy.
    #[arg(long, value_name = "NAME")]
    allow_host: Vec<String>,
    /// Print the OpenAPI document and exit.
    #[arg(long)]
    openapi: bool,
}

pub(crate) fn web(arguments: &WebArguments) -> Result<u8, Failure> {
    let (api, document) = api::router();
    if arguments.openapi {
        return output::done(true, &document);
    }
    let (address, tls) =
        (arguments.listen, arguments.tls_cert.as_deref().zip(arguments.tls_key.as_deref()));
    if tls.is_none() && !address.ip().is_loopback() {
        return Err(Failure::new(format!(
            "--listen {address} would send tokens over the network in the clear; give --tls-cert and --tls-key for TLS, or forward a loopback port with ssh -L"
        )));
    }
    let (acceptor, certificate) = tls.map(server::load_tls).transpose()?.unzip();
    let (tokens, fragment) = match &arguments.token_file {
        Some(path) => (tokens::read(path)?, String::new()),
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
    output::print_line(&format!(
        "{}://{host}/{fragment}",
        if tls.is_some() { "https" } else { "http" }
    ))?;
    let guard = Arc::new(guard::Guard { tokens, certificate, hosts: arguments.allow_host.clone() });
    let app =
        api.merge(page::router()).layer(axum::middleware::from_fn_with_state(guard, guard::check));
    server::run(listener, acceptor, &app).map(|()| 0).map_err(failed)
}
