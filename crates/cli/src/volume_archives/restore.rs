//! `dvs volume restore`: unpacks and verifies an archive in a scratch folder, then gives that the volume's name.

use super::is_standard;
use super::meter::Meter;
use super::workspace::{self, Workspace};
use crate::caller::engine;
use crate::failure::{Failure, of_file, print_warning};
use crate::output;
use dvs_api::error::reason;
use dvs_api::volume::VolumeRequest;
use dvs_store::folders::fresh_number;
use dvs_store::{replicas, volumes};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

/// Arguments of `dvs volume restore`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dvs volume restore data -i data.tar
  dvs volume restore orders --copies 3 -i orders.tar.zst
  restic dump latest data.tar | dvs volume restore data -i -

The volume appears only after the whole archive has passed its checksum.")]
pub(crate) struct RestoreArguments {
    /// The new volume. It must not exist.
    name: String,
    /// The archive, plain or compressed with gzip or zstd; - is standard input.
    #[arg(short, long, value_name = "FILE")]
    input: PathBuf,
    /// Store the volume on this many hosts of the cluster.
    #[arg(long, value_name = "N", value_parser = dvs_engine::syntax::copies)]
    copies: Option<u8>,
    /// Show no progress.
    #[arg(short, long)]
    quiet: bool,
    /// Print the result as JSON, and no progress.
    #[arg(long)]
    json: bool,
}

impl RestoreArguments {
    /// Has another machine restore this machine's archive. `run` gets the arguments and the input for its `dvs`.
    pub(crate) fn run_on(
        &self,
        run: impl FnOnce(&[OsString], File) -> Result<u8, Failure>,
    ) -> Result<u8, Failure> {
        let mut words = Vec::from(["volume", "restore", "--input=-"].map(OsString::from));
        words.extend(self.copies.map(|it| format!("--copies={it}").into()));
        words.extend(self.quiet.then(|| "--quiet".into()));
        words.extend(self.json.then(|| "--json".into()));
        words.extend(["--".into(), self.name.as_str().into()]);
        run(&words, self.open()?)
    }

    fn open(&self) -> Result<File, Failure> {
        let opened = if is_standard(&self.input) {
            io::stdin().as_fd().try_clone_to_owned().map(File::from)
        } else {
            File::open(&self.input)
        };
        match opened.map_err(of_file(&self.input))? {
            file if file.is_terminal() => {
                Err(Failure::new("no archive was given; give -i FILE, or pipe one in"))
            }
            file => Ok(file),
        }
    }
}

pub(crate) fn command(state: &Path, arguments: &RestoreArguments) -> Result<u8, Failure> {
    let RestoreArguments { name, input, quiet, json, .. } = arguments;
    dvs_api::names::check("volume", name)?;
    workspace::override_own_modes()?;
    let check_free = || match engine().has_volume(name) {
        true => Err(Failure::new(format!(
            "volume {name} exists already; choose another name, or remove it: dvs volume rm {name}"
        ))),
        false => Ok(()),
    };
    let copies = arguments.copies.filter(|it| *it > 1);
    check_free()?;
    engine().check_room(copies)?;
    copies.map(|_| engine().member()).transpose()?;
    let archive = arguments.open()?;
    let parent = match copies {
        Some(_) => replicas::folder(state, 0).with_file_name(""),
        None => volumes::folder(state, ""),
    };
    let workspace = Workspace::in_state(&parent, &format!("restore-{:x}", fresh_number(0)))
        .map_err(of_file(&parent))?;
    let root = workspace.path().join("root");
    let size = archive.metadata().ok().filter(std::fs::Metadata::is_file).map(|it| it.len());
    let mut meter = Meter::new(format!("Restoring {name}"), size, *quiet || *json);
    let source = if is_standard(input) { Path::new("standard input") } else { input }.display();
    let summary =
        dvs_image::backup::unpack(archive, &root, copies.is_some(), &mut |bytes| meter.set(bytes))
            .map_err(|error| {
                Failure::new(format!("{source}: {}; volume {name} was not created", reason(&error)))
            })?;
    drop(meter);
    summary.warnings.iter().for_each(|it| print_warning(it));
    check_free()?;
    match copies {
        Some(copies) => {
            let client = engine().member()?;
            client.be_patient()?;
            client.volume::<()>(VolumeRequest::Adopt {
                name: name.clone(),
                copies,
                folder: root,
            })?;
        }
        None => volumes::adopt(state, name, &root)?,
    }
    if !json {
        output::print_line(name)?;
    }
    output::done(*json, &serde_json::json!({ "volume": name, "entries": summary.entries }))
}
