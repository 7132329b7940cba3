//! What the daemons of the nodes say to each other about the life of a container.
//!
//! Every daemon has an endpoint `daemon` in a system container of its own; these are the calls to it.
//! Inside the container itself its servers and parts have endpoints of their own (see [`crate::part`]).

use crate::clock_offset::Clocks;
use crate::limits::share::{Order, Report};
use crate::net::neighbours::Wanted;
use crate::net::publish::Everywhere;
use dvs_api::level::Level;
use dvs_api::manage::{NewLimits, Usage};
use dvs_api::protocol::{NetworkOption, ProcessInfo};
use dvs_api::rpc;
use dvs_container::InitRole;
use dvs_container::messages::Bind;
use dvs_container::network::vxlan::{Subnet, Tunnel};
use dvs_dvk::Address;
use dvs_pm::blocks::growable_divisor;
use dvs_pm::elasticity::Admission;
use dvs_pm::placement::Policy;
use serde::{Deserialize, Serialize};

/// Version of these messages. It is frozen: append variants under a new [`Level`] instead.
const VERSION: u16 = 26;
/// Most processes of one node told in one answer.
pub(crate) const MAX_PROCESSES: usize = 8192;

/// What every part of a container has to know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    /// The container's number in the DVK.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// Its home node.
    pub home: u16,
    /// Numbers and names of its nodes when this part was built, the home first.
    pub(crate) members: Vec<(u16, String)>,
    /// If it can grow: the nodes that it was created on, ascending.
    pub(crate) founders: Option<Vec<u16>>,
    /// This part joins a container that runs already.
    pub(crate) is_late: bool,
    /// Every part must stop before the home's lease ends.
    pub is_fenced: bool,
    /// It is a replica of a service.
    pub(crate) is_replica: bool,
    /// See [`crate::guest::Guest::extra_traps`] and [`dvs_linux::traps::AFTER_RESTORE`].
    pub(crate) extra_traps: Vec<u32>,
    /// How programs are placed.
    pub(crate) policy: Policy,
    /// Host name inside.
    pub(crate) hostname: String,
    /// Network.
    pub(crate) network: NetworkOption,
    /// It is in a named network.
    pub has_neighbours: bool,
    /// The ports that every host publishes.
    pub(crate) everywhere: Option<Everywhere>,
    /// Where VXLAN may be used.
    pub(crate) trusted_network: Option<Subnet>,
    /// CPU limit on each node, thousandths.
    pub(crate) millicpus: Option<u32>,
    /// Memory limit on each node, bytes.
    pub(crate) memory: Option<u64>,
    /// Limit of processes on each node.
    pub(crate) pids: Option<u32>,
    /// User that a container of an ordinary user shows its one id as.
    pub(crate) single: (u32, u32),
    /// Rootless nodes map their subordinate ids.
    pub(crate) subordinate_ids: bool,
    /// Always false, and never read. It keeps the layout that hosts of other releases decode.
    pub(crate) own_usr: bool,
    /// Nanoseconds by which its clocks lead those of the home's daemon, after a restore.
    pub(crate) clock_lead: Clocks,
    /// The mounts by which what is shared twice is one.
    pub(crate) binds: Vec<Bind>,
    /// What each node applies to its sandbox.
    pub(crate) sandbox: dvs_api::settings::SandboxOptions,
    /// Its totals, its CPU weight and its view.
    pub(crate) resources: dvs_api::settings::Resources,
    /// Endpoint of the file-system server.
    pub(crate) files: Address,
    /// Endpoint of the process manager.
    pub(crate) manager: Address,
    /// Endpoint of the net server, if the container has a network over its nodes.
    pub(crate) net_server: Option<Address>,
    /// Sent beside the frozen fields above; see [`Call::JoinExtended`].
    #[serde(skip)]
    pub(crate) extensions: Extensions,
}

/// The fields of a [`Description`] that came with later levels. They travel as JSON.
///
/// Older parts refuse unknown fields, so a new field needs `skip_serializing_if` for its default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Extensions {
    /// The container's parts send nothing of a higher level. It is fixed until the container ends.
    pub(crate) level: Level,
    /// What pid 1 of the home is. Unless it is idle, the other nodes refer to it.
    #[serde(skip_serializing_if = "InitRole::is_idle")]
    pub(crate) init: InitRole,
    /// See [`dvs_api::settings::Settings::retry_lost`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) retry_lost: Option<std::num::NonZeroU8>,
    /// Its programs can write to a tmpfs, whose files only the home has.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) shares_tmpfs: bool,
}

impl Description {
    /// The call that has another node build a part, in the form of the container's level.
    pub(crate) fn join_call(&self) -> Call {
        let description = Box::new(self.clone());
        if self.extensions.level < Level::NEGOTIATED {
            return Call::Join(description);
        }
        let mut extensions = self.extensions.clone();
        if extensions.level < Level::SHARED_INIT {
            extensions.init = InitRole::Idle;
        }
        Call::JoinExtended(description, serde_json::to_string(&extensions).unwrap_or_default())
    }

    /// Completes the description of a [`Call::JoinExtended`].
    ///
    /// # Errors
    /// This binary does not support the container's level.
    pub fn extend(self, extensions: &str) -> Result<Description, String> {
        let name = &self.name;
        match serde_json::from_str::<Extensions>(extensions) {
            Ok(extensions) if extensions.level <= Level::supported() => {
                Ok(Description { extensions, ..self })
            }
            _ => Err(format!(
                "container {name} needs a newer dvs ({extensions}); see: dvs cluster status"
            )),
        }
    }

    /// Whether the container has `--retry-lost`.
    #[must_use]
    pub fn retries_lost(&self) -> bool {
        self.extensions.retry_lost.is_some()
    }

    /// Whether it has several nodes or may get them. If not, it uses the faster one-node mode.
    pub(crate) fn spans_nodes(&self) -> bool {
        self.members.len() > 1 || self.founders.is_some()
    }

    /// What pid 1 of a node's sandbox is.
    pub(crate) fn init_role(&self, node: u16) -> InitRole {
        if node == self.home { self.extensions.init } else { InitRole::Idle }
    }

    /// Into how many shares the pid space is divided for this part's block.
    pub(crate) fn pid_divisor(&self) -> usize {
        let nodes = self.members.len();
        if self.founders.is_some() { growable_divisor(nodes, self.is_late) } else { nodes }
    }

    /// The founders, if a part's network is built for its node alone and opened to the others afterwards.
    pub(crate) fn founders_to_meet(&self) -> Option<&Vec<u16>> {
        self.founders.as_ref().filter(|_| self.is_late || self.members.len() == 1)
    }
}

/// Endpoints of one node's part.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartAddresses {
    /// The linux personality.
    pub(crate) linux: Address,
    /// The carrier of descriptors.
    pub(crate) carry: Address,
    /// Hears from the process manager.
    pub(crate) member: Address,
    /// The member of the network, if there is one.
    pub(crate) network: Option<Address>,
    /// Its end of VXLAN, if it has one.
    pub(crate) tunnel: Option<Tunnel>,
    /// Carried connections, if there are other nodes.
    pub(crate) streams: Option<Address>,
    /// Sockets of datagrams, if there are other nodes.
    pub(crate) datagrams: Option<Address>,
}

/// A call to another daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Call {
    /// What time is it? Answer: `Clocks`, at once.
    Clocks,
    /// Build a part of the container. Answer: `Joined`.
    Join(Box<Description>),
    /// All parts are there: these are their endpoints. Answer: `Done`.
    Begin {
        /// The container.
        dc: u64,
        /// Every node's.
        parts: Vec<(u16, PartAddresses)>,
    },
    /// End the part's programs, unless that is done. Answer: `Unsent`.
    Linger {
        /// The container.
        dc: u64,
    },
    /// End the part. Answer: `Left`.
    Leave {
        /// The container.
        dc: u64,
    },
    /// Processes of the part. Answer: `Processes`.
    Processes {
        /// The container.
        dc: u64,
    },
    /// From the home of a command to a node that it has started over ssh: link to the others. Answer: `Done`.
    Meet(Vec<dvs_api::tunnel::FarNode>),
    /// Freeze the part, or let it go on. Answer: `Done`.
    Freeze {
        /// The container.
        dc: u64,
        /// Freeze.
        frozen: bool,
    },
    /// What the part uses. Answer: `Usage`.
    Usage {
        /// The container.
        dc: u64,
    },
    /// To a container's home: where is its neighbour of this name? Answer: `Neighbour`.
    Neighbour {
        /// The container.
        dc: u64,
        /// The name.
        name: String,
    },
    /// Is this the home of such a container? Answer: `Neighbour`.
    Resident(Wanted),
    /// The container is in a named network from now on. Answer: `Done`.
    HasNeighbours {
        /// The container.
        dc: u64,
    },
    /// Give the part other limits. Answer: `Limited`.
    Limit {
        /// The container.
        dc: u64,
        /// To what.
        limits: NewLimits,
    },
    /// Have a shim wait for the home's; all calls about the container go between the shims then. Answer: `Done`.
    Assign {
        /// The container.
        dc: u64,
        /// Its name.
        name: String,
        /// Numbers and names of its nodes, the home first.
        nodes: Vec<(u16, String)>,
    },
    /// The container has no shim on the asking node any more. Answer: `Done`.
    ShimLost {
        /// The container.
        dc: u64,
    },
    /// Which of these containers have no shim there? Answer: `Missing`.
    Missing(Vec<u64>),
    /// Count the part's out-of-memory kills. Answer: `OomKills`.
    OomKills {
        /// The container.
        dc: u64,
    },
    /// The container has these nodes now: link to the new ones and drop the others. Answer: `Done`.
    Members {
        /// The container.
        dc: u64,
        /// Numbers and names, the home first.
        members: Vec<(u16, String)>,
    },
    /// A node has joined: tell it what it has missed. Answer: `Done`.
    Introduce {
        /// The container.
        dc: u64,
        /// The node.
        node: u16,
        /// Its endpoints.
        addresses: Box<PartAddresses>,
    },
    /// Take only these processes from now on. Answer: `Remains` if it is closed, else `Done`.
    Admit {
        /// The container.
        dc: u64,
        /// Which.
        admission: Admission,
    },
    /// Report what the part uses of the container's totals, after applying an order. Answer: `Pool`.
    Pool {
        /// The container.
        dc: u64,
        /// New shares, and a number that rises with each order.
        order: Option<(u64, Order)>,
    },
    /// How long is the home's shim certain to keep its lease? Answer: `Lease`.
    Lease,
    /// `Join` from [`Level::NEGOTIATED`] on, with the JSON for [`Description::extend`].
    JoinExtended(Box<Description>, String),
    /// The container's home is moving. Answer: `Handover`.
    Handover {
        /// The container.
        dc: u64,
        /// What to do with its outside connections.
        step: crate::net::handover::Step,
    },
}

/// An answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// Done.
    Done,
    /// The address of a neighbour, if there is one of this name.
    Neighbour(Option<std::net::Ipv4Addr>),
    /// The daemon's monotonic and boot time, nanoseconds.
    Clocks(Clocks),
    /// The part is there.
    Joined {
        /// Its endpoints.
        addresses: Box<PartAddresses>,
        /// For the user.
        warnings: Vec<String>,
    },
    /// What its programs have sent, and has yet to go out there.
    Unsent(dvs_net::linger::Unsent),
    /// The part is gone; what it did.
    Left(PartStatistics),
    /// Its processes.
    Processes(Vec<ProcessInfo>),
    /// What it uses.
    Usage(Box<Usage>),
    /// What has no effect, a sentence each.
    Limited(Vec<String>),
    /// It did not work; a sentence.
    Failed(String),
    /// Processes that the kernel killed for lack of memory.
    OomKills(u64),
    /// Containers that have no shim.
    Missing(Vec<u64>),
    /// What would be lost with the part: a phrase for each process or object, and the data that it has yet to send.
    Remains(Vec<String>, dvs_net::linger::Unsent),
    /// What it uses of the totals.
    Pool(Box<Report>),
    /// The rest of a lease.
    Lease(std::time::Duration),
    /// See [`crate::net::handover::Step`].
    Handover(Vec<dvs_net::handover::Outcome>),
}

/// What one part did.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PartStatistics {
    /// Programs taken from other nodes.
    pub(crate) received: u64,
    /// Programs that stayed, by reason.
    pub(crate) stayed: Vec<(String, u64)>,
    /// Programs that the kernel ended because the container had used up its memory here.
    pub(crate) starved: u64,
    /// The errno of a change of a file that was refused after its program had been answered.
    pub(crate) lost: Option<i32>,
}

impl PartStatistics {
    /// Adds the figures of another incarnation of the same node.
    pub(crate) fn add(&mut self, other: PartStatistics) {
        self.received += other.received;
        self.starved += other.starved;
        self.lost = self.lost.or(other.lost);
        for (reason, count) in other.stayed {
            match self.stayed.iter_mut().find(|(known, _)| *known == reason) {
                Some((_, sum)) => *sum += count,
                None => self.stayed.push((reason, count)),
            }
        }
    }
}

impl rpc::Call for Call {
    type Answer = Answer;

    fn encode(&self) -> Vec<u8> {
        encode(self)
    }
}

impl rpc::Answer for Answer {
    fn decode(bytes: &[u8]) -> Result<Self, String> {
        decode(bytes)
    }

    fn error(&self) -> Option<&str> {
        match self {
            Answer::Failed(message) => Some(message),
            _ => None,
        }
    }
}

/// Versions of all protocols between the parts of a container. Nodes share containers only if theirs are equal.
pub fn protocol_versions() -> Vec<u32> {
    vec![
        version().into(),
        dvs_pm::messages::PROTOCOL,
        dvs_fs::messages::PROTOCOL,
        dvs_linux::messages::VERSION.into(),
        dvs_carry::messages::PROTOCOL.into(),
        dvs_net::messages::VERSION.into(),
    ]
}

/// [`VERSION`], unless a test has this daemon play another one by `DVS_TEST_PROTOCOL`.
pub(crate) fn version() -> u16 {
    static SPOKEN: std::sync::OnceLock<u16> = std::sync::OnceLock::new();
    let played = || std::env::var("DVS_TEST_PROTOCOL").ok()?.parse().ok();
    *SPOKEN.get_or_init(|| played().unwrap_or(VERSION))
}

/// Encodes a message.
pub fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    // Plain data into memory: it cannot fail; and an empty message is refused by the other side.
    postcard::to_extend(message, version().to_le_bytes().to_vec()).unwrap_or_default()
}

/// Decodes one, which must be whole and stable or of our version.
///
/// # Errors
/// A sentence.
pub fn decode<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    let Some((version, body)) = bytes.split_first_chunk() else {
        return Err("an empty message between daemons".into());
    };
    // A daemon of another version sends its refusal in the stable form.
    if rpc::is_stable(bytes) {
        return rpc::decode_stable(bytes);
    }
    let version = u16::from_le_bytes(*version);
    let ours = self::version();
    if version != ours {
        return Err(format!(
            "another daemon speaks version {version} of the messages between daemons, this one {ours}; run the same version of dvs on both"
        ));
    }
    match postcard::take_from_bytes(body) {
        Ok((message, [])) => Ok(message),
        _ => Err("a message between daemons could not be understood".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_messages_of_our_version_are_taken() {
        let bytes = encode(&Call::Leave { dc: 7 });
        assert_eq!(decode::<Call>(&bytes), Ok(Call::Leave { dc: 7 }));
        let mut longer = bytes.clone();
        longer.push(0);
        assert!(decode::<Call>(&longer).is_err());
        assert!(decode::<Call>(&bytes[..bytes.len() - 1]).is_err());
        assert!(decode::<Call>(&[]).is_err());
        let mut other = bytes;
        other[0] = 99;
        assert!(decode::<Call>(&other).unwrap_err().contains("version 99"));
    }
}
