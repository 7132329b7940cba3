//! `dvs web`.

use crate::arguments::containers::listening;
use crate::caller::{caller, engine};
use crate::failure::Failure;
use crate::output;
use dvs_web::{Options, Server};
use std::net::SocketAddr;
use std::path::PathBuf;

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

pub(crate) fn web(arguments: WebArguments) -> Result<u8, Failure> {
    if arguments.openapi {
        return output::done(true, &dvs_web::openapi());
    }
    let options = Options {
        listen: arguments.listen,
        token_file: arguments.token_file,
        tls: arguments.tls_cert.zip(arguments.tls_key),
        hosts: arguments.allow_host,
        audit: |line| drop(output::put(std::io::stderr().lock(), format!("{line}\n").as_bytes())),
    };
    let caller = dvs_engine::Caller { directory: Ok("/".into()), ..caller(true) };
    let server = Server::bind(options, engine().clone(), caller)?;
    output::print_line(&server.link)?;
    server.run().map(|()| 0)
}
