//! `dvs volume backup`: takes a snapshot of a volume on the host that has it, and writes that as an archive.

use super::destination::Destination;
use super::is_standard;
use super::meter::{self, Meter};
use super::workspace::{self, Workspace};
use crate::caller::engine;
use crate::cluster::forward;
use crate::failure::{Failure, of_file, print_warning};
use crate::output;
use dvs_api::client::Client;
use dvs_api::error::reason;
use dvs_api::replication::Kind;
use dvs_api::volume::VolumeRequest;
use dvs_engine::daemons::Daemon;
use dvs_engine::syntax::times;
use dvs_replica::snapshot::{self, Coverage, Places, Progress};
use dvs_store::folders::fresh_number;
use dvs_store::{replicas, volumes};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Error};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The snapshot leaves this much of its disk to the containers, or a twentieth of a small disk.
const RESERVE: u64 = 256 << 20;
/// Longer than the kernel keeps a page dirty by default, so a file that is written through a mapping is verified.
const LOOKBACK: Duration = Duration::from_secs(60);

/// Arguments of `dvs volume backup`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dvs volume backup data -o data.tar
  dvs volume backup n2/data -o - | zstd >data.tar.zst
  restic backup --stdin-filename data.tar --stdin-from-command -- dvs volume backup data -o -   # restic 0.17 or later

The archive holds the volume as a power cut at one instant would have left it. The volume's host needs
free space for a temporary copy.")]
pub(crate) struct BackupArguments {
    /// The volume. NODE/ selects among hosts that have unreplicated volumes of one name.
    #[arg(value_name = "[NODE/]NAME")]
    name: String,
    /// The archive; - is standard output. An existing file is replaced only by a complete archive.
    #[arg(short, long, value_name = "FILE")]
    output: PathBuf,
    /// Keep the temporary copy in this folder of the volume's host [default: the state folder].
    #[arg(long, value_name = "FOLDER")]
    temp_dir: Option<PathBuf>,
    /// How long containers may be paused if their writes cannot be tracked, as with a bind mount.
    #[arg(long, value_name = "DURATION", default_value = "10s")]
    max_pause: String,
    /// Show no progress.
    #[arg(short, long)]
    quiet: bool,
    /// With -o FILE: print the result as JSON, and no progress.
    #[arg(long)]
    json: bool,
}

impl BackupArguments {
    /// Has another machine write the archive to this one. `run` gets the arguments and the output for its `dvs`.
    pub(crate) fn run_on(
        &self,
        run: impl FnOnce(&[OsString], OwnedFd) -> Result<u8, Failure>,
    ) -> Result<u8, Failure> {
        self.run_as(&self.name, run)
    }

    fn run_as(
        &self,
        name: &str,
        run: impl FnOnce(&[OsString], OwnedFd) -> Result<u8, Failure>,
    ) -> Result<u8, Failure> {
        let mut words = Vec::from(["volume", "backup", "--output=-"].map(OsString::from));
        words.push(format!("--max-pause={}", self.max_pause).into());
        words.extend(self.temp_dir.iter().flat_map(|it| ["--temp-dir".into(), it.into()]));
        words.extend(self.is_quiet().then(|| "--quiet".into()));
        words.extend(["--".into(), name.into()]);
        let destination = self.open()?;
        match run(&words, destination.file.try_clone().map_err(of_file(&self.output))?.into())? {
            0 => self.finish(destination),
            code => Ok(code),
        }
    }

    fn is_quiet(&self) -> bool {
        self.quiet || self.json
    }

    fn open(&self) -> Result<Destination, Failure> {
        if self.json && is_standard(&self.output) {
            return Err(Failure::new(
                "--json and the archive cannot share standard output; give -o FILE",
            ));
        }
        Destination::open(&self.output).map_err(of_file(&self.output))
    }

    fn finish(&self, destination: Destination) -> Result<u8, Failure> {
        let bytes =
            destination.file.metadata().ok().filter(std::fs::Metadata::is_file).map(|it| it.len());
        destination.finish().map_err(of_file(&self.output))?;
        let file = self.output.to_string_lossy();
        output::done(
            self.json,
            &serde_json::json!({ "volume": self.name, "file": file, "bytes": bytes }),
        )
    }
}

pub(crate) fn command(state: &Path, arguments: &BackupArguments) -> Result<u8, Failure> {
    let (node, name) = match arguments.name.split_once('/') {
        Some((node, name)) => (Some(node.to_owned()), name),
        None => (None, arguments.name.as_str()),
    };
    dvs_api::names::check("volume", name)?;
    let max_pause = times::duration("--max-pause", &arguments.max_pause)?;
    workspace::override_own_modes()?;
    if let Some(Daemon::Member(node)) =
        node.or(host_of(state, name, &arguments.name)?).map(|it| engine().daemon(&it))
    {
        return arguments.run_as(&format!("{node}/{name}"), |words, output| {
            forward::run_piped(&node, words, None, Some(output))
        });
    }
    let destination = arguments.open()?;
    let plain = Some(volumes::folder(state, name)).filter(|it| it.exists());
    let replicated = engine().replicated_volume(name).filter(|_| plain.is_none());
    let source = plain
        .or(replicated.map(|id| replicas::root(state, id)))
        .ok_or_else(|| unknown(&arguments.name))?;
    let backup = Backup { state, name, source, replicated, max_pause, arguments };
    backup.write(&destination.file).map_err(|error| {
        Failure::new(format!("volume {name} was not backed up: {}", reason(&error)))
    })?;
    arguments.finish(destination)
}

fn unknown(name: &str) -> Failure {
    Failure::new(format!("no volume is called {name}; see: dvs volume ls"))
}

/// The node that has the volume which a bare name means, unless this host has an unreplicated one.
fn host_of(state: &Path, name: &str, argument: &str) -> Result<Option<String>, Failure> {
    if name != argument || volumes::folder(state, name).exists() {
        return Ok(None);
    }
    let catalog = engine().catalog();
    if let Some(placement) = catalog.named(Kind::Volume, name) {
        return dvs_engine::copies::home(&catalog, placement).map(Some);
    }
    let (found, mut failures) = engine().collect(&engine().other_members(), |client| {
        let request = dvs_api::replication::ReplicationRequest::HasLocal(Kind::Volume, name.into());
        Ok(Vec::from_iter(client.replication::<bool>(request)?.then_some(())))
    });
    match (&found[..], failures.pop()) {
        ([], None) => Err(unknown(name)),
        ([(node, ())], None) => Ok(Some(node.clone())),
        (_, Some(failure)) => Err(Failure::new(format!(
            "volume {name} is not on this host, and {failure}; name its host: NODE/{name}"
        ))),
        _ => Err(Failure::new(format!(
            "several hosts have a volume {name}; choose one: {}",
            Vec::from_iter(found.iter().map(|(node, ())| format!("{node}/{name}"))).join(", ")
        ))),
    }
}

/// A backup of a volume that is on this host.
struct Backup<'a> {
    state: &'a Path,
    name: &'a str,
    source: PathBuf,
    replicated: Option<u64>,
    max_pause: Duration,
    arguments: &'a BackupArguments,
}

impl Backup<'_> {
    fn write(&self, to: &File) -> io::Result<()> {
        let (name, is_quiet) = (self.name, self.arguments.is_quiet());
        let own =
            Workspace::in_state(&volumes::folder(self.state, ""), &volumes::backup_scratch(name));
        let own = own.map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => Error::other("another backup of it is running"),
            _ => error,
        })?;
        let elsewhere =
            self.arguments.temp_dir.as_ref().map(|it| self.workspace_in(it)).transpose()?;
        let folder = elsewhere.as_ref().unwrap_or(&own).path();
        let (target, staging) = (folder.join("root"), folder.join("staging"));
        let socket = volumes::backup_socket(self.state, name);
        let size = self.snapshot(Places {
            source: &self.source,
            socket: &socket,
            target: &target,
            staging: &staging,
            lookback: LOOKBACK,
            unchanged: None,
        })?;
        let mut meter = Meter::new(format!("Writing {name}"), Some(size), is_quiet);
        let summary = dvs_image::backup::pack(&target, to, &mut |bytes| meter.set(bytes))?;
        drop(meter);
        summary.warnings.iter().for_each(|it| print_warning(it));
        if !is_quiet {
            let (entries, bytes) = (summary.entries, output::bytes(summary.bytes));
            meter::note(&format!("Backed up {name}: {entries} entries, {bytes}"));
        }
        Ok(())
    }

    fn workspace_in(&self, folder: &Path) -> io::Result<Workspace> {
        let create = || {
            if folder.canonicalize()?.starts_with(self.source.canonicalize()?) {
                return Err(Error::other("it is inside the volume; choose another folder"));
            }
            Workspace::create(folder, &format!("{:x}", fresh_number(0)))
        };
        create().map_err(|error| {
            Error::other(format!("--temp-dir {}: {}", folder.display(), reason(&error)))
        })
    }

    /// Returns the volume's approximate size.
    fn snapshot(&self, places: Places<'_>) -> io::Result<u64> {
        if let Some(id) = self.replicated {
            let client = engine().member().map_err(Error::other)?;
            let checked = client
                .be_patient()
                .and_then(|()| client.volume::<()>(VolumeRequest::CheckHome(id)));
            checked.map_err(Error::other)?;
        }
        let (size, disk) =
            (snapshot::disk_usage(places.source)?, File::open(places.target.with_file_name(""))?);
        check_space(&disk, size)?;
        let mut meter =
            Meter::new(format!("Copying {}", self.name), Some(size), self.arguments.is_quiet());
        let mut unreported = self.unreported_writers()?;
        let unchanged = (!unreported.is_empty()).then(std::sync::Arc::default);
        let places = Places { unchanged: unchanged.as_ref(), ..places };
        let mut coverage = snapshot::take(places, |Progress { bytes, is_cut }| {
            meter.set(bytes);
            if is_cut { Ok(()) } else { check_space(&disk, 0) }
        })?;
        unreported.extend(self.unreported_writers()?);
        if coverage.has_passthrough || !unreported.is_empty() {
            let places = Places { lookback: Duration::ZERO, ..places };
            let pause;
            (coverage, pause) = self.correct_in_a_pause(places, unreported.first())?;
            drop(meter);
            if !self.arguments.is_quiet() {
                meter::note(&format!(
                    "Paused the containers that write to {} for {} ms",
                    self.name,
                    pause.as_millis()
                ));
            }
        }
        if let Some(path) = coverage.unreported {
            return Err(Error::other(format!(
                "a program outside its containers changed {} during the copy; stop it, or run it in a container with -v {}:FOLDER",
                places.source.join(OsStr::from_bytes(&path)).to_string_lossy().escape_debug(),
                self.name
            )));
        }
        self.check_still_here().map(|()| size)
    }

    fn unreported_writers(&self) -> io::Result<Vec<String>> {
        let request = VolumeRequest::UnreportedWriters(self.name.into());
        let (writers, mut failures) =
            engine().collect(&engine().local_daemons(), |it| it.volume(request.clone()));
        failures
            .pop()
            .map_or(Ok(writers.into_iter().map(|it| it.1).collect()), |it| Err(Error::other(it)))
    }

    /// Compares the copy again while the volume's writers are paused. Also returns for how long they were.
    fn correct_in_a_pause(
        &self,
        places: Places<'_>,
        unreported: Option<&String>,
    ) -> io::Result<(Coverage, Duration)> {
        let too_slow = || {
            let who = unreported
                .map_or("a foreground container".into(), |name| format!("container {name}"));
            Error::other(format!(
                "the writes of {who} cannot be tracked, and a pause of {} was too short to compare the volume; raise --max-pause, or run it with -d, --file-server and the volume mounted by name",
                self.arguments.max_pause
            ))
        };
        let (began, request) =
            (Instant::now(), VolumeRequest::Pause(self.name.into(), self.max_pause));
        let pause = |daemon: &Daemon| {
            engine().ask_daemon(daemon, |it| it.volume::<()>(request.clone())).map(|it| it.0)
        };
        let mut paused: Vec<Client> = engine()
            .local_daemons()
            .iter()
            .map(pause)
            .collect::<Result<_, _>>()
            .map_err(Error::other)?;
        let mut pause_length = Duration::ZERO;
        let progress = |Progress { is_cut, .. }| {
            if !is_cut {
                return if began.elapsed() > self.max_pause { Err(too_slow()) } else { Ok(()) };
            }
            if !paused.is_empty() {
                pause_length = began.elapsed();
            }
            paused.drain(..).try_for_each(|client| match client.volume(VolumeRequest::Resume) {
                Ok(true) => Ok(()),
                Ok(false) if began.elapsed() > self.max_pause => Err(too_slow()),
                _ => Err(Error::other("a container or its node was stopped, restarted or resumed during the pause; try again")),
            })
        };
        snapshot::take(places, progress).map(|coverage| (coverage, pause_length))
    }

    /// A copy that is no longer the home's may have been deleted while it was read.
    fn check_still_here(&self) -> io::Result<()> {
        let Some(id) = self.replicated else { return Ok(()) };
        let catalog = engine().catalog();
        let home = catalog.get(id).map(|it| engine().daemon(&catalog.name_of(it.home)));
        match home.map_err(Error::other)? {
            Daemon::Local(_) => Ok(()),
            Daemon::Member(node) => {
                Err(Error::other(format!("it has moved to node {node}; try again")))
            }
        }
    }
}

/// Checks that a disk has room for so many more bytes, beyond its reserve.
fn check_space(disk: &File, needed: u64) -> io::Result<()> {
    let disk = dvs_sys::hostfile::file_system(disk.as_fd())?;
    let (free, reserve) =
        (disk.available * disk.block_size, RESERVE.min(disk.blocks * disk.block_size / 20));
    if free >= needed + reserve {
        return Ok(());
    }
    Err(Error::other(format!(
        "its temporary copy needs {} of free space, and there are {}; free some, or give another disk: --temp-dir FOLDER",
        output::bytes(needed + reserve),
        output::bytes(free)
    )))
}
