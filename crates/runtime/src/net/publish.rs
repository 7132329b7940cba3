//! Ports that every host of a container publishes (`--publish-everywhere`), under the numbers that its home got.

use dvs_net::publish::{Publish, PublishError, Published, Reserved};
use serde::{Deserialize, Serialize};

/// See the module.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Everywhere {
    /// The [`port_space`] of the home.
    home: String,
    ports: Vec<Publish>,
}

impl Everywhere {
    /// At home. A port of one address of this host is published here alone.
    pub(crate) fn of(wanted: &[Publish], ports: &[Published]) -> Everywhere {
        let again = |(wanted, port): (&Publish, &Published)| {
            let is_portable =
                wanted.address.is_none_or(|it| it.is_loopback() || it.is_unspecified());
            is_portable.then_some(Publish { host: (port.host, port.host), ..*wanted })
        };
        Everywhere {
            home: port_space(),
            ports: wanted.iter().zip(ports).filter_map(again).collect(),
        }
    }

    /// On another node: takes them, unless it is on the home's host.
    pub(crate) fn take(&self) -> Result<Reserved, PublishError> {
        Reserved::take(if self.home == port_space() { &[] } else { &self.ports })
    }
}

/// Names the running kernel and the network namespace in it.
fn port_space() -> String {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    boot + &std::fs::read_link("/proc/self/ns/net").unwrap_or_default().to_string_lossy()
}
