//! How a running container gets and releases shims: its own shim asks, and the daemon acts in the cluster.

use super::channel::{Pending, Reply};
use super::messages::{Growth, Member, Report};
use super::peers::tell_lost;
use super::remote::Remote;
use crate::state::Host;
use dvs_api::protocol::Failure;
use dvs_runtime::context::{Cluster, Eligible};
use serde::de::DeserializeOwned;
use std::time::Duration;

/// How long the daemon may take, which asks other daemons or may be restarting.
const TIMEOUT: Duration = Duration::from_secs(20);

/// In the daemon: answers the shim of a container.
pub(super) fn answer(host: &Host, remote: &Remote, request: Growth, reply: Reply) {
    match request {
        Growth::Eligible(on) => reply.send(&host.eligible_at(&on, remote.level()), None),
        Growth::Recruit(nodes) => {
            let new: Vec<u16> = nodes.last().map(|(node, _)| *node).into_iter().collect();
            reply.send(&host.assign_others(&new, (remote.id(), &remote.name()), &nodes), None);
        }
        Growth::Dismiss(node) => {
            tell_lost(host, remote.id(), &[node]);
            reply.send(&(), None);
        }
        Growth::Members(nodes) => {
            let members = host.ways_to(&nodes);
            remote.set_members(members.clone());
            reply.send(&members, None);
        }
    }
}

/// In a shim.
impl Cluster for Host {
    fn eligible(&self, on: &[String]) -> Result<Eligible, Failure> {
        self.ask_daemon(Growth::Eligible(on.to_vec()))?
    }

    fn recruit(&self, members: &[(u16, String)]) -> Result<(), Failure> {
        self.ask_daemon(Growth::Recruit(members.to_vec()))?
    }

    fn dismiss(&self, node: u16) {
        self.ask_daemon(Growth::Dismiss(node)).unwrap_or_else(|failure| log::warn!("{failure}"));
    }

    fn set_members(&self, members: &[(u16, String)]) -> Result<(), Failure> {
        let Some(duty) = self.duty() else { return Ok(()) };
        members.iter().for_each(|(node, name)| self.name_node(*node, name.clone()));
        // Without the daemon, which may be restarting: the next one gets the list in the greeting.
        let is_member = |node: u16| members.iter().any(|member| member.0 == node);
        duty.drop_members(is_member).into_iter().for_each(|node| self.dvk().give_up(node));
        let ways: Vec<Member> = self.ask_daemon(Growth::Members(members.to_vec()))?;
        duty.add_members(self, ways)
    }
}

impl Host {
    fn ask_daemon<T: DeserializeOwned>(&self, request: Growth) -> Result<T, Failure> {
        let report = Report::Growth(request);
        let reply = self.duty().and_then(|duty| duty.shim.ask(&report, TIMEOUT, Pending::wait));
        reply.map(|(reply, _)| reply).ok_or_else(|| {
            let node = &self.config().name;
            Failure::new(format!("the daemon of node {node} does not answer; see: dvs node ls"))
        })
    }
}
