//! Calls between the daemons of linked nodes, over a well-known DVK endpoint.
//!
//! Each message starts with a 16-bit version. Version 0 marks JSON, which every release reads.

use crate::protocol::Failure;
use dvs_dvk::{Address, Dc, DcId, Lane, Node, NodeId};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

/// Name of a daemon's endpoint.
pub const ENDPOINT: &str = "daemon";
/// The version of messages in JSON.
const STABLE: [u8; 2] = [0, 0];

/// A request of a protocol between daemons.
pub trait Call {
    /// The protocol's answers.
    type Answer: Answer;
    /// The lane of the call and its answer.
    const LANE: Lane = Lane::Small;
    /// The message, with its version.
    fn encode(&self) -> Vec<u8>;
}

/// An answer of a protocol between daemons.
pub trait Answer: Sized + Send + 'static {
    /// Decodes a message.
    ///
    /// # Errors
    /// The message is damaged or of another version.
    fn decode(bytes: &[u8]) -> Result<Self, String>;
    /// The error message, if the call failed.
    fn error(&self) -> Option<&str>;
}

/// Whether a message was made by [`encode_stable`].
pub fn is_stable(bytes: &[u8]) -> bool {
    bytes.starts_with(&STABLE)
}

/// Encodes a message as JSON, where variants and fields have names: a later version may add variants, and fields
/// that have a default.
pub fn encode_stable<T: Serialize>(message: &T) -> Vec<u8> {
    [STABLE.to_vec(), serde_json::to_vec(message).unwrap_or_default()].concat()
}

/// Decodes a message of [`encode_stable`].
///
/// # Errors
/// The message has another form or an unknown variant.
pub fn decode_stable<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    let decoded = bytes.strip_prefix(&STABLE).and_then(|body| serde_json::from_slice(body).ok());
    decoded.ok_or_else(|| "a message of another version of dvs could not be understood".into())
}

/// The failure to report for an unwanted answer of the named node.
pub fn failure(name: &str, answer: &Result<impl Answer, String>) -> Failure {
    match answer.as_ref().map(Answer::error) {
        Ok(Some(sentence)) => Failure::new(sentence),
        Ok(None) => Failure::new(format!(
            "node {name} gave an unexpected answer; run the same version of dvs on all nodes"
        )),
        Err(error) => Failure::new(format!("node {name}: {error}")),
    }
}

/// How long a linked daemon may take to make its endpoint known; then it is looked whether it is
/// still linked.
const RESOLVE_STEP: Duration = Duration::from_millis(100);

/// Questions under way.
pub struct Asked<A> {
    answers: Receiver<(u16, Result<A, String>)>,
    count: usize,
}

impl<A> Asked<A> {
    /// The answers, each as soon as it is there.
    pub fn into_arrivals(self) -> impl Iterator<Item = (u16, Result<A, String>)> {
        self.answers.into_iter().take(self.count)
    }

    /// Waits for all answers; every question has a deadline of its own.
    pub fn wait(self) -> Vec<(u16, Result<A, String>)> {
        let mut all: Vec<_> = self.into_arrivals().collect();
        all.sort_by_key(|(node, _)| *node);
        all
    }
}

/// Address of a daemon's endpoint. One that is not linked (any more) is not waited for: it will
/// not come back in this life.
fn resolve_daemon(dvk: &Node, dc: &Dc, node: u16, patience: Duration) -> Result<Address, String> {
    let until = Instant::now() + patience;
    loop {
        if !dvk.peers().iter().any(|(peer, _)| peer.0 == node) {
            return Err("the node is no longer connected".into());
        }
        match dc.resolve(ENDPOINT, RESOLVE_STEP.min(patience)) {
            Ok(address) => return Ok(address),
            Err(error) if Instant::now() >= until => return Err(error.to_string()),
            Err(error) => log::debug!("node {node} is asked again: {error}"),
        }
    }
}

/// Asks daemons of other nodes, all at once.
pub fn ask_all<C: Call>(
    dvk: &Node,
    nodes: &[u16],
    patience: Duration,
    call: impl Fn() -> C,
) -> Asked<C::Answer> {
    let (sender, answers) = channel();
    for node in nodes.iter().copied() {
        // The address of the well-known endpoint: names of a node's own container are kept by it.
        let dc = dvk.dc(DcId(u64::from(node)), NodeId(node));
        let sender = sender.clone();
        match resolve_daemon(dvk, &dc, node, patience) {
            Ok(address) => {
                let endpoint = dc.endpoint();
                let Ok(endpoint) = endpoint else {
                    let _ = sender.send((node, Err("its endpoints are closed".to_owned())));
                    continue;
                };
                let keep = endpoint.clone();
                endpoint.call_with(C::LANE, &address, call().encode(), patience, move |answer| {
                    let answer = answer
                        .map_err(|error| error.to_string())
                        .and_then(|bytes| C::Answer::decode(&bytes));
                    // Nobody waits any more where the asking one has given up.
                    let _ = sender.send((node, answer));
                    drop(keep);
                });
            }
            Err(error) => {
                let _ = sender.send((node, Err(error)));
            }
        }
    }
    Asked { answers, count: nodes.len() }
}
