//! Calls that keep a cluster together. They travel as JSON, so that nodes of different releases understand them.

use crate::eligibility::Standing;
use crate::membership::SignedRoster;
use dvs_api::protocol::NodeInfo;
use dvs_api::rpc;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// A call to another daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Call {
    /// The asking daemon's name. Answer: `Hello`.
    Hello {
        /// Its name.
        name: String,
        /// Where it takes links of other hosts.
        address: Option<SocketAddr>,
        /// Whether it takes part in containers.
        standing: Standing,
    },
    /// Take no new work, or take it again. Answer: `Done`.
    Drain {
        /// Take none.
        drained: bool,
    },
    /// The members of the cluster, from the leader. Answer: `Done`.
    Roster(Box<SignedRoster>),
    /// From or to a release without consensus: certify a new key of the asking node. Answer: `Certificate`.
    Renew {
        /// The key's public part.
        public: Vec<u8>,
    },
    /// From or to a release without consensus: the asking node shows its new certificate everywhere. Answer: `Done`.
    Renewed,
    /// Facts about the node. Answer: `Info`.
    Info,
    /// Is there a newer roster than that of this version? Answer: `Roster`, or `Done`.
    RosterAfter(u64),
    /// Move all containers off the node. Answer: `Obstacles`.
    Evacuate,
    /// To the home of the container with this number: move it off the asking node. Answer: `Obstacles`.
    Vacate(u64),
}

/// An answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// Done.
    Done,
    /// The call failed, with this message.
    Failed(String),
    /// The greeting is returned.
    Hello {
        /// Its time of day, nanoseconds since 1970.
        clock: i64,
        /// Whether it takes part in containers.
        standing: Standing,
    },
    /// A new certificate.
    Certificate {
        /// It, DER.
        certificate: Vec<u8>,
        /// When it ends, seconds since 1970.
        ends: u64,
    },
    /// Facts.
    Info(Box<NodeInfo>),
    /// The last one that the node has heard of.
    Roster(Box<SignedRoster>),
    /// A sentence for each thing that could not be moved.
    Obstacles(Vec<String>),
}

impl rpc::Call for Call {
    type Answer = Answer;

    fn encode(&self) -> Vec<u8> {
        rpc::encode_stable(self)
    }
}

impl rpc::Answer for Answer {
    fn decode(bytes: &[u8]) -> Result<Self, String> {
        rpc::decode_stable(bytes)
    }

    fn error(&self) -> Option<&str> {
        match self {
            Answer::Failed(message) => Some(message),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// These texts are what version 0.1 says. They may be added to, never changed.
    #[test]
    fn stable_messages_of_earlier_and_later_versions_are_understood() {
        let bytes = |text: &str| [&[0, 0], text.as_bytes()].concat();
        let roster = format!(
            r#"{{"Roster":{{"version":1,"members":[{{"node":1,"name":"a","address":null,"fingerprint":{0:?},"ends":1}}],"revoked":[[{0:?},1]]}}}}"#,
            [0; 32]
        );
        for call in [
            r#"{"Hello":{"name":"a","address":"10.0.0.1:7117","standing":{"protocols":[1],"later":1},"later":1}}"#,
            r#"{"Drain":{"drained":true}}"#,
            r#"{"Renew":{"public":[1]}}"#,
            r#""Renewed""#,
            r#""Info""#,
            &roster,
        ] {
            let decoded = rpc::decode_stable::<Call>(&bytes(call)).expect(call);
            assert!(rpc::is_stable(&rpc::Call::encode(&decoded)), "{call}");
        }
        for answer in [
            r#"{"Hello":{"clock":1,"standing":{}}}"#,
            r#"{"Info":{"name":"a","links":[{"node":1}],"later":1}}"#,
            r#"{"Certificate":{"certificate":[1],"ends":1}}"#,
            r#"{"Failed":"why"}"#,
            r#""Done""#,
        ] {
            rpc::decode_stable::<Answer>(&bytes(answer)).expect(answer);
        }
        assert!(
            rpc::decode_stable::<Call>(&bytes(r#""Later""#))
                .unwrap_err()
                .contains("another version")
        );
    }
}
