//! Resolves a container's networks and ports.

use super::Resolver;
use crate::spec::Network;
use dvs_api::protocol::{ContainerOptions, NetworkOption};
use dvs_api::{Failure, names};

pub(super) fn apply(
    Resolver { spec, warnings, .. }: &mut Resolver<'_>,
    options: &mut ContainerOptions,
) -> Result<(), Failure> {
    options.network = match spec.networks.last().unwrap_or(&Network::Dc) {
        Network::Dc | Network::Named(_) => {
            options.ports.clone_from(&spec.ports);
            NetworkOption::Dc
        }
        Network::Host => {
            let warning = "--publish has no effect with --network host: the ports are the host's";
            warnings.extend((!spec.ports.is_empty()).then(|| warning.to_owned()));
            NetworkOption::Host
        }
        Network::None if spec.ports.is_empty() => NetworkOption::None,
        Network::None => {
            return Err(Failure::new(
                "--publish: nothing reaches a container with --network none; remove one of the two",
            ));
        }
    };
    for network in &spec.networks {
        match network {
            Network::Named(name) if !options.networks.contains(name) => {
                options.networks.push(name.clone());
            }
            Network::None | Network::Host if spec.networks.len() > 1 => {
                return Err(Failure::new(
                    "--network: none and host cannot be combined with another network",
                ));
            }
            _ => {}
        }
    }
    spec.network_aliases.iter().try_for_each(|alias| names::check("host", alias))?;
    if options.networks.is_empty() && !spec.network_aliases.is_empty() {
        return Err(Failure::new("--network-alias needs a named network; add --network NAME"));
    }
    options.aliases.clone_from(&spec.network_aliases);
    options.network_needed = !spec.networks.is_empty() || !options.ports.is_empty();
    (options.publish_everywhere, options.trusted_network) =
        (spec.publish_everywhere, spec.trusted_network);
    Ok(())
}
