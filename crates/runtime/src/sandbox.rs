//! The making of a [part](crate::part)'s sandbox: at once, or prepared before it is known for whom.

use crate::adapters::TreeHooks;
use crate::fs::bind_mounts::{MountPlan, pin_mount_points};
use crate::net::endpoints::network_of;
use crate::part::{LastingSite, LateEvents, Ready, Site};
use crate::prewarm::Guess;
use crate::prewarm::tree::Ahead;
use crate::takeover;
use dvs_api::level::Level;
use dvs_api::mounts::MountWay;
use dvs_api::protocol::Failure;
use dvs_carry::{IdMap, IdRange};
use dvs_container::{
    ClockOffsets, Container, ContainerSpec, DcNetwork, IdMapping, KeeperProgram, Limits, Network,
    Prepared, RootSpec, StartError,
};
use dvs_fs::config::IDS;
use dvs_fs::messages::ClientId;
use dvs_fs_client::{Mount, MountHandle, MountOptions};
use dvs_pm::placement::Policy;
use dvs_sys::{namespace, process, subordinate};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;

/// First host id of the ranges that containers of a root daemon map to: a part of the id space that
/// nobody else gives out (systemd's UIDS-GIDS.md calls it unused).
const FIRST_ID: u32 = 0x7000_0000;
/// How many such ranges there are.
const ID_RANGES: u64 = 4000;

/// The container itself and its file tree: a new one, or that of a daemon that has died.
pub(super) fn sandbox(
    site: &Site,
    first_pid: u32,
    (ready, mounts): (Option<Ready>, Option<MountPlan>),
    hooks: &Arc<TreeHooks>,
    events: &Arc<LateEvents>,
) -> Result<(Container, MountHandle, ContainerSpec, Vec<MountWay>), Failure> {
    let Site { description, client, .. } = site;
    let failed = |what: &str, error: &dyn std::fmt::Display| {
        Failure::new(format!("container {}: {what}: {error}", description.name))
    };
    let alone = !description.spans_nodes();
    let options = MountOptions { alone, ..MountOptions::default() };
    let is_restored = description.extra_traps == dvs_linux::traps::AFTER_RESTORE;
    hooks
        .corrects_proc
        .store(is_restored && site.lasting.is_none(), std::sync::atomic::Ordering::Relaxed);
    let (client, tree) = (Arc::clone(client), Arc::clone(hooks));
    if let Some(LastingSite { lasting, files, .. }) = &site.lasting
        && let Some((orphan, seats)) = lasting.take_over()
    {
        let spec = orphan.spec.clone();
        hooks.serve(&spec);
        let (mut container, estate) = takeover::adopt(orphan, seats, &lasting.journal, events)
            .map_err(|error| failed("taking it over", &error))?;
        container.init_role = description.init_role(site.node);
        hooks.set_container(&container);
        let known = files.adopt(client.id(), &estate.objects(), estate.last_handle());
        let ways = lasting.saved_mounts();
        pin_mount_points(files, &client, &ways);
        let mount = estate.resume(&known, client, tree, options, lasting.mount());
        return Ok((
            container,
            mount.map_err(|error| failed("its file tree", &error))?,
            spec,
            ways,
        ));
    }
    let maps =
        (description.subordinate_ids && process::effective_ids().0 != 0).then(subordinate::maps);
    let maps = maps.transpose().map_err(|why| {
        let node = description.members.iter().find(|it| it.0 == site.node).map_or("", |it| &it.1);
        failed(&format!("node {node} has no subordinate ids"), &why)
    })?;
    let wanted = |base: &ContainerSpec| {
        let mut spec = container_spec(site, first_pid, base.clone());
        if let Some(maps) = &maps {
            let mapping = |it: &namespace::IdRange| IdMapping {
                inside: it.inside,
                outside: it.outside,
                count: it.count,
            };
            [spec.users, spec.groups] =
                [&maps.users, &maps.groups].map(|map| map.iter().map(mapping).collect());
        }
        spec
    };
    let (mut prepared, spec, mut mounted) = match ready {
        Some(Ready { container, mount, .. }) => {
            let spec = wanted(container.spec());
            (container, spec, Some(Ok(mount)))
        }
        None => {
            let (prepared, spec) = bare(site, first_pid, &wanted)?;
            (prepared, spec, None)
        }
    };
    hooks.serve(&spec);
    if let Some(LastingSite { lasting, lock, .. }) = &site.lasting {
        let store = prepared.store().map_err(|error| failed("its keeper", &error))?;
        lasting.begin(store, lock.as_fd());
    }
    if alone {
        prepared.keep_memory();
    }
    prepared.bind(description.binds.clone());
    prepared.set_init_role(description.init_role(site.node));
    prepared.set_options(description.sandbox.clone());
    let ways = mounts.map(|plan| plan.apply(&mut prepared, &client)).transpose();
    let ways = ways.map_err(|error| failed("its mounts", &error))?.unwrap_or_default();
    site.lasting.iter().for_each(|site| site.lasting.save_mounts(&ways));
    let events = Arc::clone(events);
    let finished = prepared.finish(
        &spec,
        |fd| {
            mounted = Some(match &site.lasting {
                Some(site) => Mount::serve_lasting(fd, client, tree, options, site.lasting.mount()),
                None => Mount::serve(fd, client, tree, options),
            });
        },
        Box::new(move |event| events.deliver(event)),
    );
    let mut container = finished.map_err(|error| failed("building it", &error))?;
    container
        .warnings
        .extend(crate::limits::share::prepare(&description.resources, &container.cgroups));
    if !alone && description.policy != Policy::Home && description.extensions.shares_tmpfs {
        container.warnings.push("all programs stay on the home, so that they see one tmpfs; to spread them, use a volume or the container's own /tmp".into());
    }
    if !alone
        && description.policy != Policy::Home
        && description.extensions.level < Level::COHERENT
    {
        container.warnings.push("a host has an older dvs, so programs can miss each other's stores to a mapped file; if they share one, use --place home until all hosts are upgraded".into());
    }
    if let (Some(site), Some(network)) = (&site.lasting, &container.network) {
        site.lasting.keeping.keep_network(network);
    }
    match mounted {
        Some(Ok(mount)) => Ok((container, mount, spec, ways)),
        Some(Err(error)) => Err(failed("its file tree", &error)),
        None => Err(failed("its file tree", &"it was not mounted")),
    }
}

/// A container whose tree nobody serves yet: the prepared one if that can become what is wanted, or one that
/// is made now.
fn bare(
    site: &Site,
    first_pid: u32,
    wanted: &dyn Fn(&ContainerSpec) -> ContainerSpec,
) -> Result<(Prepared, ContainerSpec), Failure> {
    if let Some(found) =
        site.warm.as_ref().and_then(|warm| warm.take(first_pid, site.description.network, wanted))
    {
        return Ok(found);
    }
    let description = &site.description;
    let failed = |what: &str, error: &dyn std::fmt::Display| {
        Failure::new(format!("container {}: {what}: {error}", description.name))
    };
    let range = u32::try_from(description.id % ID_RANGES).unwrap_or(0);
    let spec = wanted(&base_spec(range, description.single, !description.spans_nodes()));
    let program = site.warm.as_ref().map_or_else(KeeperProgram::own, |warm| warm.keeper());
    let program = program.map_err(|error| failed("its keeper", &error))?;
    let prepared = Prepared::new(&spec, &program).map_err(|error| failed("building it", &error))?;
    Ok((prepared, spec))
}

fn exec_cookie() -> u32 {
    // Guessing it gains a guest nothing: traps are for semantics, not for protection.
    u32::try_from(dvs_store::folders::fresh_number(7) >> 33).unwrap_or(1) | 1
}

/// What all containers of this node begin from, with one of the ranges of ids; `single`: the one id
/// of an ordinary user's container; `alone`: it is of this node only.
fn base_spec(range: u32, single: (u32, u32), alone: bool) -> ContainerSpec {
    let spec = ContainerSpec::new("dvs", RootSpec::Fuse { max_read: None });
    let (uid, gid) = process::effective_ids();
    let mut spec = if uid == 0 {
        spec.with_id_range(FIRST_ID + range * IDS)
    } else {
        spec.with_single_id(single, (uid, gid))
    };
    spec.traps = dvs_linux::traps::numbers(alone);
    spec.exec_cookie = exec_cookie();
    spec
}

/// Prepares a container before anybody asks for it: without limits, with a network of its own, for
/// the user that is root inside, and with its tree if that is wanted. `place`: the client of this node, and
/// where folders of containers are.
pub(crate) fn prepare(
    keeper: &KeeperProgram,
    guess: &Guess,
    (client, state): (ClientId, &Path),
) -> Result<(Prepared, Option<Ahead>), StartError> {
    let number = dvs_store::folders::fresh_number(3);
    let range = u32::try_from(number % ID_RANGES).unwrap_or(0);
    // The first block of a container is its home's.
    let first_pid = guess.first_pid.filter(|_| !guess.tree).or(Some(dvs_pm::blocks::BLOCK));
    let network = network_of(guess.network, client.node, &[(client.node, String::new())]);
    let spec = ContainerSpec { first_pid, network, ..base_spec(range, (0, 0), guess.tree) };
    let mut prepared = Prepared::new(&spec, keeper)?;
    if !guess.tree {
        return Ok((prepared, None));
    }
    let folder = state.join(format!("dc-{number:x}"));
    match Ahead::begin(&mut prepared, (client, &folder), guess) {
        Ok(tree) => Ok((prepared, Some(tree))),
        Err(error) => {
            // What is left of the folder has no owner.
            let _ = dvs_store::folders::remove_tree(&folder);
            Err(error)
        }
    }
}

/// Why containers can have no network of a DC here, if only that is impossible: one is prepared.
#[must_use]
pub fn missing_network() -> Option<String> {
    let keeper = KeeperProgram::own().ok()?;
    let prepare = |network| {
        let range = u32::try_from(dvs_store::folders::fresh_number(9) % ID_RANGES).unwrap_or(0);
        Prepared::new(&ContainerSpec { network, ..base_spec(range, (0, 0), true) }, &keeper)
    };
    let error = prepare(Network::Dc(DcNetwork { node: 1, members: vec![1] })).err()?;
    prepare(Network::Loopback).is_ok().then(|| error.to_string())
}

fn container_spec(site: &Site, first_pid: u32, base: ContainerSpec) -> ContainerSpec {
    let description = &site.description;
    let mut spec = base;
    spec.name = format!("dvs-{:x}-{}", description.id, site.node);
    spec.hostname.clone_from(&description.hostname);
    let own = [(site.node, String::new())];
    let members = description.founders_to_meet().map_or(&description.members[..], |_| &own);
    spec.network = network_of(description.network, site.node, members);
    spec.limits = Limits {
        milli_cpus: description.millicpus,
        memory: description.memory,
        pids: description.pids.map(u64::from),
    };
    // Those of the home's daemon; offsets are against the host's clocks, not this daemon's.
    spec.clocks = ClockOffsets {
        monotonic: site.behind_home.0 + site.own_clock_offset + description.clock_lead.0,
        boot: site.behind_home.1 + site.own_clock_offset + description.clock_lead.1,
    };
    spec.first_pid = Some(first_pid);
    if description.resources.view_all_nodes {
        dvs_linux::traps::add_for_view(&mut spec.traps);
    }
    spec.traps.extend(&description.extra_traps);
    spec
}

/// Lets a rootless daemon use the pipes and `/proc` files of all users of a sandbox.
pub(super) fn enable_guest_files(spec: &ContainerSpec, container: &Container) {
    let Some(namespace) = (spec.users.len() > 1).then(|| container.user_namespace()).flatten()
    else {
        return;
    };
    let range = |it: &IdMapping| namespace::IdRange {
        inside: it.inside,
        outside: it.outside,
        count: it.count,
    };
    let [users, groups] = [&spec.users, &spec.groups].map(|map| map.iter().map(range).collect());
    dvs_sys::guest_file::enable(namespace, subordinate::Maps { users, groups });
}

pub(super) fn id_map(ranges: &[IdMapping]) -> IdMap {
    let range = |range: &IdMapping| IdRange {
        inside: range.inside,
        outside: range.outside,
        count: range.count,
    };
    IdMap::new(ranges.iter().map(range).collect())
}
