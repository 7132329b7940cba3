//! Passes images between hosts: answers other daemons from this host's store, and asks them for a local command.
//!
//! Daemons only forward bytes. The command verifies every digest, as it does with a registry.

use crate::state::Host;
use dvs_api::Failure;
use dvs_api::error::reason;
use dvs_api::image::{Digest, ImageRequest, ImageResponse};
use dvs_api::protocol::Text;
use dvs_api::rpc;
use dvs_dvk::Lane;
use dvs_store::images::{Layout, Named};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::Duration;

/// Most bytes of a blob in one answer.
const CHUNK: usize = 1 << 20;
/// In place of a version, this marks an answer that consists of a blob's bytes.
const RAW: [u8; 2] = [0xff, 0xff];
const FIND_TIMEOUT: Duration = Duration::from_secs(5);
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// A call to another daemon. It travels as JSON, like the cluster's calls.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Call {
    FindImage(String),
    ReadBlob(Digest, u64),
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Answer {
    Failed(String),
    Found(Option<Named>),
    #[serde(skip)]
    Data(Vec<u8>),
}

impl rpc::Call for Call {
    type Answer = Answer;
    const LANE: Lane = Lane::Bulk;

    fn encode(&self) -> Vec<u8> {
        rpc::encode_stable(self)
    }
}

impl rpc::Answer for Answer {
    fn decode(bytes: &[u8]) -> Result<Self, String> {
        bytes
            .strip_prefix(&RAW)
            .map_or_else(|| rpc::decode_stable(bytes), |data| Ok(Answer::Data(data.to_vec())))
    }

    fn error(&self) -> Option<&str> {
        if let Answer::Failed(message) = self { Some(message) } else { None }
    }
}

/// The encoded answer to another daemon.
pub(crate) fn answer(host: &Host, call: &Call) -> Vec<u8> {
    let store = Layout::new(&host.config().state);
    let answer = match call {
        // The hosts of one command are trusted with that container only.
        _ if host.config().session.is_some() => Err("a temporary node offers no images".into()),
        Call::FindImage(name) => match store.index() {
            Ok(index) => Ok(rpc::encode_stable(&Answer::Found(index.find(name)))),
            Err(failure) => Err(failure.message),
        },
        Call::ReadBlob(digest, offset) => {
            let mut data = vec![0; CHUNK];
            let read = File::open(store.blob(digest)).and_then(|it| it.read_at(&mut data, *offset));
            read.map(|length| [&RAW, &data[..length]].concat())
                .map_err(|error| format!("node {}: {}", host.config().name, reason(&error)))
        }
    };
    answer.unwrap_or_else(|message| rpc::encode_stable(&Answer::Failed(message)))
}

/// Forwards a command's request to the other nodes.
pub(crate) fn forward(host: &Host, request: &ImageRequest) -> Result<ImageResponse, Failure> {
    match request {
        ImageRequest::Find(name) => {
            let nodes = Vec::from_iter(
                host.linked().into_iter().filter(|node| !host.is_declared_lost(*node)),
            );
            let asked = host.ask_all(&nodes, FIND_TIMEOUT, || Call::FindImage(name.clone()));
            let found = asked.into_arrivals().filter_map(|(node, answer)| match answer {
                Ok(Answer::Found(named)) => Some((node, named?)),
                _ => None,
            });
            let newest = found.max_by_key(|(_, named)| named.since);
            Ok(ImageResponse::Found(
                newest.map(|(node, it)| (node, host.name_of(node), it.manifest)),
            ))
        }
        ImageRequest::Read { node, digest, offset } => {
            let asked =
                host.ask_all(&[*node], READ_TIMEOUT, || Call::ReadBlob(digest.clone(), *offset));
            match asked.wait().pop().map_or(Err("no answer".into()), |(_, answer)| answer) {
                Ok(Answer::Data(data)) => Ok(ImageResponse::Data(Text(data))),
                other => Err(host.failure(*node, &other)),
            }
        }
        _ => Err(Failure::new("this node does not know that request about images")),
    }
}
