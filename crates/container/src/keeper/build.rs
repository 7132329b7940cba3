//! Preparing a container: the keeper's part and the launcher's.
//!
//! The keeper makes the launcher in new user, mount, ipc, uts and network namespaces, puts it into
//! the cgroups, and maps its ids. The launcher enters a cgroup namespace, makes the stage (see
//! [`root`]), mounts the root there without looking into it, limits the bounding set and installs the filter.
//! It makes pid 1 in a new pid namespace, which mounts what stands on the stage: a procfs belongs to the
//! pid namespace of who mounts it. Then the launcher waits for [`ToPrepared::Finish`].

use super::finish::{Order, Unfinished};
use super::root;
use super::{BuildError, Prepared, Step};
use crate::cgroup::Cgroups;
use crate::filter::{self, Cookies};
use crate::frame;
use crate::fuse::{Connection, minor_of};
use crate::init::{self, Init, InitRole};
use crate::launch::LAUNCHER_NAME;
use crate::launcher::script::Base;
use crate::launcher::spawner::{OFFSET_CALLS, Spawner};
use crate::messages::{Finished, ToPrepared};
use crate::network::{self, Handles};
use crate::options::SandboxOptions;
use crate::spec::{ContainerSpec, IdMapping, Network, RootSpec};
use dvs_sys::capability;
use dvs_sys::descriptor::{self, Poll, SocketKind};
use dvs_sys::namespace::{self, IdRange};
use dvs_sys::process::{self, CloneOptions, SingleThreaded};
use dvs_sys::untrapped::{self, Untrapped};
use dvs_sys::{seccomp, subordinate};
use serde::{Deserialize, Serialize};
use std::ffi::{CStr, OsStr};
use std::fs::File;
use std::io::Read;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Longest wait for a step of the other side.
const STEP_TIMEOUT: u32 = 15_000;
/// Capabilities of the container's root.
pub(crate) const CAPABILITIES: u64 = capability::mask(&[
    capability::CHOWN,
    capability::DAC_OVERRIDE,
    capability::FOWNER,
    capability::FSETID,
    capability::KILL,
    capability::SETGID,
    capability::SETUID,
    capability::SETPCAP,
    capability::NET_BIND_SERVICE,
    capability::SYS_CHROOT,
    capability::MKNOD,
    capability::AUDIT_WRITE,
    capability::SETFCAP,
]);
/// Places of the host on which the stage is mounted; nothing of the host changes, because the mount is
/// in the container's mount namespace.
const MOUNT_POINTS: [&CStr; 5] = [c"/tmp", c"/mnt", c"/var", c"/usr", c"/proc"];

/// Launcher to keeper, while it builds.
#[derive(Debug, Serialize, Deserialize)]
enum FromLauncher {
    /// All is prepared; with the listener, the multiplexer of the container's terminals, its mounts, the handles
    /// of its network, if it has one of a DC, and, with a FUSE root, that root, whose minor number is given, and
    /// its device.
    Done { init: u32, minors: Vec<u32>, warnings: Vec<String> },
    /// A step failed.
    Failed { step: String, errno: i32 },
}

/// Pid 1 to launcher.
#[derive(Debug, Serialize, Deserialize)]
enum FromInit {
    /// The stage is furnished; with `ns_last_pid`.
    Done { warnings: Vec<String> },
    /// A step failed.
    Failed { step: String, errno: i32 },
}

/// Prepares the container. `fuse` is filled when there are connections that may have to be aborted.
pub(super) fn prepare(
    alone: SingleThreaded,
    daemon: BorrowedFd<'_>,
    spec: &ContainerSpec,
    cgroups: &Cgroups,
    fuse: &mut Vec<Connection>,
) -> Result<Prepared, BuildError> {
    let (ours, theirs) = descriptor::socket_pair(SocketKind::Stream).step("make a socket")?;
    let (daemon_end, launcher_end) =
        descriptor::socket_pair(SocketKind::Stream).step("make a socket")?;
    let keeper = process::id();
    let mut flags =
        libc::CLONE_NEWUSER | libc::CLONE_NEWNS | libc::CLONE_NEWIPC | libc::CLONE_NEWUTS;
    if spec.network != Network::Host {
        flags |= libc::CLONE_NEWNET;
    }
    let options = CloneOptions { flags: flags as u64, ..Default::default() };
    let has_cgroups = !cgroups.paths().is_empty();
    let child = process::fork(alone, options, |forked| {
        // The other ends must be closed here: the launcher would else keep its own connections alive, and wait for ever
        // for a keeper that is killed now.
        forked.close(ours.as_raw_fd());
        forked.close(daemon_end.as_raw_fd());
        let context = Context { alone, keeper, spec, has_cgroups, socket: theirs.as_fd() };
        context.run(&launcher_end)
    })
    .step("make namespaces (see dvs doctor)")?;
    drop((theirs, launcher_end));

    cgroups.add(child.pid).map_err(|(file, error)| {
        let errno = error.raw_os_error().unwrap_or(libc::EIO);
        BuildError::new(format!("enter the cgroup {}", file.display()), errno)
    })?;
    let (users, groups) = (ranges(&spec.users), ranges(&spec.groups));
    let is_rootless = process::effective_ids().0 != 0;
    let has_subordinate_ids = is_rootless && users.len() > 1;
    // Without privilege, groups must be denied before the map may be written.
    let deny_groups = is_rootless && !has_subordinate_ids;
    if has_subordinate_ids {
        subordinate::write_maps(child.pid, &subordinate::Maps { users, groups }).map_err(
            |error| BuildError::new(format!("map subordinate ids ({error})"), libc::EPERM),
        )?;
    } else {
        namespace::write_id_maps(child.pid, &users, &groups, deny_groups)
            .step("map user and group ids (more than one id needs root)")?;
    }
    // All files of the child in /proc are written: nobody needs to look at this process any more.
    process::set_dumpable(false).step("become undumpable")?;
    frame::send(ours.as_fd(), &deny_groups, &[]).step("start the launcher")?;

    wait_for(&ours, daemon)?;
    let (message, descriptors) = frame::receive::<FromLauncher>(ours.as_fd())
        .step("the launcher has gone while it built the container")?;
    let mut descriptors = descriptors.into_iter();
    let missing = || BuildError::new("the launcher sent no descriptor", libc::EPROTO);
    match message {
        FromLauncher::Done { init, minors, warnings } => {
            let listener = descriptors.next().ok_or_else(missing)?;
            let multiplexer = descriptors.next().ok_or_else(missing)?;
            let mounts = descriptors.next().ok_or_else(missing)?;
            let network = match spec.network {
                Network::Dc(_) => Some(Handles::from(&mut descriptors).ok_or_else(missing)?),
                Network::Loopback | Network::Host => None,
            };
            for minor in minors {
                let root = descriptors.next().ok_or_else(missing)?;
                fuse.push(Connection { minor, root });
            }
            let init_pidfd = process::pidfd_open(init).step("name pid 1")?;
            Ok(Prepared {
                init,
                init_pidfd,
                init_role: InitRole::Idle,
                launcher: child.pid,
                listener,
                multiplexer,
                mounts: Some(mounts),
                network,
                launcher_socket: daemon_end,
                door: ours,
                fuse: descriptors.collect(),
                warnings,
            })
        }
        FromLauncher::Failed { step, errno } => Err(BuildError { step, errno }),
    }
}

/// Waits for the launcher, and gives up when the daemon goes or the time is over.
fn wait_for(launcher: &OwnedFd, daemon: BorrowedFd<'_>) -> Result<(), BuildError> {
    let mut entries = [Poll::readable(launcher.as_fd()), Poll::readable(daemon)];
    descriptor::poll(&mut entries, Some(STEP_TIMEOUT)).step("wait for the launcher")?;
    match entries.map(|entry| entry.ready != 0) {
        [true, _] => Ok(()),
        [false, true] => Err(BuildError::new("the daemon has gone", libc::ECANCELED)),
        [false, false] => {
            let text = "the launcher did not answer in time";
            Err(BuildError::new(text, libc::ETIMEDOUT))
        }
    }
}

fn ranges(map: &[IdMapping]) -> Vec<IdRange> {
    map.iter()
        .map(|range| IdRange { inside: range.inside, outside: range.outside, count: range.count })
        .collect()
}

/// The launcher while it builds.
struct Context<'a> {
    alone: SingleThreaded,
    keeper: u32,
    spec: &'a ContainerSpec,
    has_cgroups: bool,
    socket: BorrowedFd<'a>,
}

impl Context<'_> {
    fn run(&self, requests: &OwnedFd) -> i32 {
        let mut prepared = match self.prepare() {
            Ok(prepared) => prepared,
            Err(BuildError { step, errno }) => {
                let _ = frame::send(self.socket, &FromLauncher::Failed { step, errno }, &[]);
                return 1;
            }
        };
        // Without a daemon that asks for it there is nothing to be done: the keeper ends all.
        let Some(order) = next_finish(requests, prepared.from_tree) else {
            return 1;
        };
        let finished = prepared.finish(self.alone, order).and_then(|warnings| {
            let done = Finished::Done(warnings);
            frame::send(requests.as_fd(), &done, &[prepared.attach.as_fd()]).step("report")?;
            // The stage goes before any program can be started, and while the daemon does its own
            // part: the kernel waits for all processors here.
            root::drop_stage()?;
            let socket = requests.try_clone().step("take the socket")?;
            prepared.launcher(self.alone, socket)
        });
        match finished {
            Ok(mut launcher) => {
                launcher.run();
                // The daemon has gone. The keeper ends everything, or brings another one.
                while let Ok((_, sockets)) = frame::receive::<bool>(self.socket) {
                    let Some(socket) = sockets.into_iter().next() else { break };
                    launcher.serve(socket);
                }
                0
            }
            Err(BuildError { step, errno }) => {
                let _ = frame::send(requests.as_fd(), &Finished::Failed { step, errno }, &[]);
                1
            }
        }
    }

    fn prepare(&self) -> Result<Unfinished, BuildError> {
        let spec = self.spec;
        let (groups_denied, _) = frame::receive::<bool>(self.socket).step("wait for the keeper")?;
        let cookie = random_cookie()?;
        // While the host's ids and files can still be used.
        let limit = process::prlimit(0, libc::RLIMIT_NOFILE, None).step("read limits")?;
        process::prlimit(0, libc::RLIMIT_NOFILE, Some((limit.1, limit.1))).step("set limits")?;
        namespace::unshare(libc::CLONE_NEWCGROUP).step("make a cgroup namespace")?;
        let clocks = namespace::open_time_offsets();
        let mounts = File::open("/proc/self/ns/mnt").step("name the mount namespace")?;
        let fuse = || {
            let file = File::options().read(true).write(true).open("/dev/fuse");
            file.step("open /dev/fuse (see dvs doctor)")
        };
        let devices = match spec.root {
            // It must be opened inside the user namespace, by ids that may.
            RootSpec::Fuse { .. } => vec![fuse()?],
            RootSpec::Bind { .. } => Vec::new(),
        };
        // Only where programs are placed are there any on other nodes.
        let places = spec.traps.contains(&(libc::SYS_execve as u32));
        let namespaces =
            || File::options().read(true).custom_flags(libc::O_PATH).open("/proc/self/ns");
        let namespaces = places.then(namespaces).transpose().step("name the namespaces")?;
        // A restored container traps `times`, and corrects the same values in `/proc`.
        let needs_view = places || spec.traps.contains(&(libc::SYS_times as u32));
        let view = (needs_view && !devices.is_empty()).then(fuse).transpose()?;
        // Of the namespace in which it is opened. Not every user may; there is another way.
        let tun = matches!(spec.network, Network::Dc(_))
            .then(|| File::options().read(true).write(true).open("/dev/net/tun").ok())
            .flatten();
        process::set_group_ids(0, 0, 0).step("become root inside")?;
        if !groups_denied {
            process::set_groups(&[]).step("drop groups")?;
        }
        process::set_user_ids(0, 0, 0).step("become root inside")?;
        process::set_dumpable(false).step("become undumpable")?;
        // After the change of ids, which clears it. The keeper may have died in between.
        process::set_parent_death_signal(libc::SIGKILL).step("bind to the keeper")?;
        if process::parent_id() != self.keeper {
            return Err(BuildError::new("the keeper has exited", libc::ECANCELED));
        }
        let _ = process::set_name(LAUNCHER_NAME);

        let place = MOUNT_POINTS
            .into_iter()
            .find(|place| Path::new(OsStr::from_bytes(place.to_bytes())).is_dir())
            .ok_or(BuildError::new("find a place to mount the root", libc::ENOENT))?;
        root::set_stage(place, &spec.root, &devices)?;
        let (minors, roots): (Vec<u32>, Vec<File>) = if devices.is_empty() {
            Default::default()
        } else {
            let table = dvs_sys::text::read("/proc/self/mountinfo").unwrap_or_default();
            let stage = Path::new(OsStr::from_bytes(place.to_bytes()));
            let of = |name| {
                let place = stage.join(name);
                let root = File::options().read(true).custom_flags(libc::O_PATH).open(&place);
                Some((minor_of(&table, &place)?, root.ok()?))
            };
            of(root::ROOT).into_iter().unzip()
        };
        if spec.network != Network::Host {
            namespace::loopback_up().step("bring the loopback device up")?;
        }
        let handles = match &spec.network {
            Network::Dc(network) => Some(network::build(network, tun)?),
            Network::Loopback | Network::Host => None,
        };
        let confine_spawner = || {
            let traps = [&spec.traps[..], &OFFSET_CALLS.map(|it| it as u32)].concat();
            let confined = confine(spec, &traps, cookie, limit).map_err(|error| error.errno);
            confined.map(|(base, listener)| (base, listener.into()))
        };
        let spawner = namespaces.map(|it| Spawner::fork(self.alone, it.into(), confine_spawner));
        let spawner = spawner.transpose().step("make the spawner")?;
        namespace::unshare(libc::CLONE_NEWPID).step("make a pid namespace")?;
        // Pid 1 inherits the filter. Nobody answers traps yet, so trapped calls need the cookie from here on.
        let (base, listener) = confine(spec, &spec.traps, cookie, limit)?;
        let (init, last_pid, warnings) = self.make_init(&base)?;
        // A daemon outside the user namespace may not walk through the FUSE root, so it is given the
        // device that it makes terminals from.
        let multiplexer = File::options()
            .read(true)
            .custom_flags(libc::O_PATH)
            .open("dev/pts/ptmx")
            .step("open the multiplexer of terminals")?;
        root::leave_host()?;
        let attach = root::listen(base.calls)?;

        let done = FromLauncher::Done { init: init.host_pid, minors, warnings };
        let mut descriptors = vec![listener.as_fd(), multiplexer.as_fd(), mounts.as_fd()];
        descriptors.extend(handles.iter().flat_map(Handles::borrow));
        descriptors.extend(roots.iter().map(AsFd::as_fd));
        descriptors.extend(devices.iter().map(AsFd::as_fd));
        frame::send(self.socket, &done, &descriptors).step("report")?;
        let from_tree = matches!(spec.root, RootSpec::Fuse { .. });
        Ok(Unfinished {
            base,
            last_pid,
            clocks,
            aimed: spec.first_pid,
            from_tree,
            attach,
            view,
            spawner,
            init,
            reserves_init: false,
        })
    }

    /// Makes pid 1 and waits until it has furnished the root. Returns it, `ns_last_pid` and
    /// warnings.
    fn make_init(&self, base: &Base) -> Result<(Init, File, Vec<String>), BuildError> {
        let (ours, theirs) = descriptor::socket_pair(SocketKind::Stream).step("make a socket")?;
        let child = process::fork(self.alone, CloneOptions::default(), |forked| {
            // The launcher's end of the socket must be closed here, or pid 1 would keep its own
            // connection alive.
            forked.close(ours.as_raw_fd());
            be_init(forked, base, self.spec, self.has_cgroups, &theirs)
        })
        .step("make pid 1")?;
        drop(theirs);
        let (message, descriptors) = frame::receive::<FromInit>(ours.as_fd())
            .step("pid 1 has gone while it furnished the stage")?;
        match (message, descriptors.into_iter().next()) {
            (FromInit::Done { warnings }, Some(last_pid)) => {
                // Only now may it forget this connection: until here its end was that of pid 1.
                frame::send(ours.as_fd(), &true, &[]).step("let pid 1 go on")?;
                frame::receive::<bool>(ours.as_fd())
                    .step("wait for pid 1 to close its descriptors")?;
                Ok((Init::new(child.pid, ours), File::from(last_pid), warnings))
            }
            (FromInit::Failed { step, errno }, _) => Err(BuildError { step, errno }),
            _ => Err(BuildError::new("pid 1 sent no descriptor", libc::EPROTO)),
        }
    }
}

/// Drops the capabilities that programs must not get, and installs the filter. `limit` is that of open files.
fn confine(
    spec: &ContainerSpec,
    traps: &[u32],
    cookie: u64,
    limit: (u64, u64),
) -> Result<(Base, seccomp::Listener), BuildError> {
    let mut groups = process::groups().step("read the groups")?;
    groups.sort_unstable();
    let base = Base {
        calls: Untrapped { cookie },
        capabilities: CAPABILITIES,
        open_files: limit,
        limits: dvs_sys::task::limits(0).step("read the limits")?,
        groups,
    };
    for signal in 1..=64 {
        // What the keeper ignored the guest's programs must not find ignored.
        let _ = base.calls.set_ignored(signal, false);
    }
    // Outside the bounding set, a capability survives exec only as an inheritable one. The
    // launcher passes this one to a process that restores a migrated program, and to no other.
    let inheritable = 1 << capability::CHECKPOINT_RESTORE;
    capability::get()
        .and_then(|sets| capability::set(capability::Sets { inheritable, ..sets }, 0))
        .step("keep the capability to restore processes")?;
    capability::limit_bounding_set(CAPABILITIES).step("drop capabilities")?;
    let filter = filter::build(traps, Cookies { ours: cookie, exec: spec.exec_cookie })
        .step("build the filter")?;
    let flags = if spec.wait_killable { seccomp::WAIT_KILLABLE_RECV } else { 0 };
    untrapped::carry(cookie);
    let listener = filter.install_with_listener(flags).step("install the filter")?;
    Ok((base, listener))
}

/// Pid 1: furnishes the stage, then goes on in [`crate::init`]. Children that die are reaped by the kernel, because
/// `SIGCHLD` is ignored, so that no pid stays taken.
fn be_init(
    forked: &process::Forked,
    base: &Base,
    spec: &ContainerSpec,
    has_cgroups: bool,
    launcher: &OwnedFd,
) -> i32 {
    let calls = base.calls;
    let ready = calls
        .set_parent_death_signal(libc::SIGKILL)
        .and_then(|()| calls.set_ignored(libc::SIGCHLD, true))
        .step("become pid 1")
        .and_then(|()| root::furnish(spec, has_cgroups));
    match ready {
        Ok((last_pid, warnings)) => {
            let done = FromInit::Done { warnings };
            if frame::send(launcher.as_fd(), &done, &[last_pid.as_fd()]).is_err() {
                return 1;
            }
        }
        Err(BuildError { step, errno }) => {
            let _ = frame::send(launcher.as_fd(), &FromInit::Failed { step, errno }, &[]);
            return 1;
        }
    }
    // The launcher was alive after the death signal was set, or this fails.
    if frame::receive::<bool>(launcher.as_fd()).is_err() {
        return 1;
    }
    let _ = process::set_name(c"init");
    // From where it goes into the new root together with the launcher.
    if std::env::set_current_dir("/").is_err()
        || init::close_all_but(forked, &[launcher.as_fd()]).is_err()
        || frame::send(launcher.as_fd(), &true, &[]).is_err()
    {
        return 1;
    }
    init::await_launch(forked, base, launcher.as_fd())
}

/// Looks into the root as often as the daemon wants that, until it wants the container.
/// `is_fuse`: the root is, and is served from the first message on.
fn next_finish(requests: &OwnedFd, mut is_fuse: bool) -> Option<Order> {
    let (mut options, mut host_mounts) = (SandboxOptions::default(), Vec::new());
    let mut reserves_init = false;
    loop {
        let (message, mut descriptors) = frame::receive::<ToPrepared>(requests.as_fd()).ok()?;
        if std::mem::take(&mut is_fuse) {
            root::take_second_root(root::ROOT);
        }
        match message {
            ToPrepared::Look { paths } => {
                let wanted = |patience| {
                    descriptor::wait_readable(requests.as_fd(), Some(patience)) != Ok(false)
                };
                root::look(&paths, &wanted);
            }
            ToPrepared::Options(wanted) => options = wanted,
            ToPrepared::HostMount(path) => host_mounts.push((path, descriptors.pop()?)),
            ToPrepared::ReserveInit => reserves_init = true,
            ToPrepared::Finish(wanted) => {
                return Some(Order { wanted, options, host_mounts, reserves_init });
            }
        }
    }
}

fn random_cookie() -> Result<u64, BuildError> {
    let mut bytes = [0; 8];
    File::open("/dev/urandom")
        .and_then(|mut file| file.read_exact(&mut bytes))
        .step("read /dev/urandom")?;
    // 0 would mean that there is none.
    Ok(u64::from_le_bytes(bytes) | 1)
}
