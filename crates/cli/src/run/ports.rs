//! `dvs port`, and published ports in lists.

use crate::arguments::ListArguments;
use crate::caller::engine;
use crate::failure::Failure;
use crate::output;
use clap::Args;
use dvs_api::manage::ContainerDetails;
use dvs_api::protocol::Published;
use std::net::SocketAddr;

/// Arguments of `dvs port`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  dvs port web\n  dvs port web 80\n  dvs port web 53/udp")]
pub(crate) struct PortArguments {
    /// The container.
    #[arg(value_name = "CONTAINER")]
    pub(crate) container: String,
    /// Print only the addresses of this port of the container.
    #[arg(value_name = "PORT[/PROTOCOL]")]
    port: Option<String>,
    #[command(flatten)]
    list: ListArguments,
}

/// `dvs port`.
///
/// # Errors
/// When there is no such container, or the port is not published.
pub(crate) fn port(arguments: &PortArguments) -> Result<u8, Failure> {
    let (_, container) = engine().find(&arguments.container)?;
    let mut ports = listed(&container);
    if let Some(word) = &arguments.port {
        let (wanted, protocol) = dvs_engine::syntax::ports::port(word)?;
        ports.retain(|port| port.port == wanted && port.protocol == protocol);
        if ports.is_empty() {
            return Err(Failure::new(format!(
                "port {wanted}/{protocol} of container {} is not published; publish it with: dvs run -p",
                arguments.container
            )));
        }
    }
    if arguments.list.json {
        output::print_json(&json(&ports))?;
        return Ok(0);
    }
    for port in &ports {
        if arguments.port.is_some() {
            output::print_line(&host_address(port).to_string())?;
        } else {
            output::print_line(&format!(
                "{}/{} -> {}",
                port.port,
                port.protocol,
                host_address(port)
            ))?;
        }
    }
    Ok(0)
}

/// A container's published ports, each with the address that was asked for; 0.0.0.0 if none was.
pub(crate) fn listed(container: &ContainerDetails) -> Vec<Published> {
    let ports = container.info.ports.iter().zip(&container.options.ports);
    ports
        .map(|(port, wanted)| Published {
            address: wanted.address.unwrap_or(port.at().ip()),
            ..*port
        })
        .collect()
}

fn host_address(port: &Published) -> SocketAddr {
    SocketAddr::new(port.address, port.host)
}

/// For programs.
pub(crate) fn json(ports: &[Published]) -> serde_json::Value {
    let one = |port: &Published| {
        serde_json::json!({
            "host_ip": port.address,
            "host_port": port.host,
            "port": port.port,
            "protocol": port.protocol.to_string(),
        })
    };
    ports.iter().map(one).collect::<Vec<_>>().into()
}

/// For lists.
pub(crate) fn text(ports: &[Published]) -> String {
    let one = |port: &Published| format!("{}->{}/{}", host_address(port), port.port, port.protocol);
    ports.iter().map(one).collect::<Vec<_>>().join(", ")
}
