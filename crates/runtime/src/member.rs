//! A container's part on a node that is not its home: built, introduced, ended at the home's word.

use crate::clock_offset;
use crate::context::NodeContext;
use crate::dvk_socket::Programs;
use crate::messages::{Answer, Description, MAX_PROCESSES};
use crate::net::publish::Everywhere;
use crate::part::{Part, Site};
use crate::process_manager::{ManagerClient, Way};
use crate::transport::connect_files;
use dvs_api::protocol::Failure;
use dvs_api::sync::lock;
use dvs_dvk::{DcId, NodeId};
use dvs_fs::messages::ClientId;
use std::sync::Arc;

/// Builds the part.
///
/// # Errors
/// A sentence; nothing is left then.
pub fn join(host: &dyn NodeContext, description: Description) -> Result<Part, Failure> {
    let node = host.node();
    let description = Arc::new(description);
    let dc = host.dvk().dc(DcId(description.id), NodeId(description.home));
    let built = build(host, &description, &dc);
    if built.is_err() {
        dc.close();
        log::warn!("container {} is not running on node {node}", description.name);
    }
    built
}

fn build(
    host: &dyn NodeContext,
    description: &Arc<Description>,
    dc: &dvs_dvk::Dc,
) -> Result<Part, Failure> {
    host.link_members()?;
    let behind_home = clock_offset::behind_home(host, description.home)?;
    let node = host.node();
    let failed = |error: &dyn std::fmt::Display| {
        Failure::new(format!("container {} on node {node}: {error}", description.name))
    };
    let reserved = description
        .everywhere
        .as_ref()
        .map(Everywhere::take)
        .transpose()
        .map_err(|error| failed(&error))?;
    let members: Vec<NodeId> =
        description.members.iter().map(|(member, _)| NodeId(*member)).collect();
    dc.restrict(&members);
    let endpoint = dc.bind(&format!("fs-client@{node}")).map_err(|error| failed(&error))?;
    let incarnation = host.dvk().incarnation();
    let id = ClientId { node, incarnation };
    let client = connect_files(&endpoint, description.files, id).map_err(|error| failed(&error))?;
    if description.extensions.level >= dvs_api::level::Level::CACHED {
        client.set_content_source(Box::new(crate::fs::content::NodeContent::new(host.config())));
    }
    let manager = dc.endpoint().map_err(|error| failed(&error))?;
    let way = Way::There(manager, description.manager);
    let part = Part::build(Site {
        node,
        description: Arc::clone(description),
        dc: dc.clone(),
        programs: Arc::new(Programs::open(host, description, None)),
        client,
        ready: None,
        mounts: None,
        manager: Arc::new(ManagerClient::new(node, incarnation, way)),
        net_service: None,
        millicpus: host.millicpus(),
        drain_marker: host.drain_marker(),
        trees: dvs_store::folders::Folders::trees_of(host.config()),
        warm: host.warm().cloned(),
        own_clock_offset: host.own_clock_offset(),
        behind_home,
        lasting: None,
    })?;
    *lock(&part.reserved) = reserved;
    Ok(part)
}

/// Its processes, as an answer.
pub fn processes(part: &Part) -> Answer {
    let mut list = part.processes(&|node| part.name_of(node));
    list.truncate(MAX_PROCESSES);
    Answer::Processes(list)
}
