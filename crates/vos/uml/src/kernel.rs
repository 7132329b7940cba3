//! Starts the kernel, and finds out from its log why it ended.

use crate::line::SPOOL_VARIABLE;
use crate::net::MTU;
use dvs_sys::descriptor::{self, SocketKind};
use dvs_sys::process;
use dvs_sys::runner::{self, Session};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Stdio};
use std::thread::JoinHandle;

/// The name of the image in a disk's folder.
const IMAGE: &str = "disk.img";
/// Longer lines of the kernel's log are split.
const MAX_LINE: u64 = 400;

/// What is booted.
#[derive(Debug, Clone)]
pub struct Machine {
    /// A User-Mode Linux executable.
    pub kernel: PathBuf,
    /// The command that calls [`crate::init`]. Its words must not contain white space.
    pub init: Vec<OsString>,
    /// Bytes of memory.
    pub memory: u64,
    /// A tmpfs that allows execution, for that memory.
    pub memory_folder: PathBuf,
    /// The block devices, from `/dev/ubda` on.
    pub disks: Vec<Disk>,
    /// Every write to a disk is synchronous. Some kernels, such as 6.1, ignore the flushes of their guests.
    pub sync_disks: bool,
    /// Whether the guest gets a network device.
    pub has_network: bool,
}

/// A block device.
#[derive(Debug, Clone)]
pub struct Disk {
    /// The folder of its image. The last component is the disk's name.
    pub folder: PathBuf,
    /// Its size.
    pub bytes: u64,
}

impl Disk {
    /// Creates the sparse image, or grows it.
    pub(crate) fn prepare(&self) -> Result<(), String> {
        let name = self.folder.file_name().unwrap_or_default().display();
        let failed = |error: io::Error| format!("--disk {name}: {error}");
        let mut options = File::options();
        let image =
            options.write(true).create(true).open(self.folder.join(IMAGE)).map_err(failed)?;
        match image.metadata().map_err(failed)?.len() {
            bytes if bytes > self.bytes => Err(format!(
                "--disk {name} has {} KiB and cannot shrink; give that size, or discard it: dvs volume rm {name}",
                bytes >> 10
            )),
            bytes if bytes == self.bytes => Ok(()),
            _ => image
                .set_len(self.bytes)
                .and_then(|()| File::open(&self.folder)?.sync_all())
                .map_err(failed),
        }
    }
}

/// The runner's ends of a kernel's devices.
pub(crate) struct Devices {
    pub(crate) from_guest: File,
    pub(crate) to_guest: File,
    /// See [`crate::line`].
    pub(crate) spool: PathBuf,
    pub(crate) network: Option<OwnedFd>,
}

/// A running kernel.
pub(crate) struct Kernel {
    group: i32,
    status: JoinHandle<io::Result<ExitStatus>>,
    log: JoinHandle<Log>,
}

impl Kernel {
    pub(crate) fn boot(machine: &Machine) -> io::Result<(Kernel, Devices)> {
        let ((guest_input, to_guest), (from_guest, guest_output)) =
            (descriptor::pipe()?, descriptor::pipe()?);
        let network = machine
            .has_network
            .then(|| descriptor::socket_pair(SocketKind::Sequenced))
            .transpose()?;
        let (network, guest_network) = network.unzip();
        for inherited in [&guest_input, &guest_output].into_iter().chain(&guest_network) {
            descriptor::set_close_on_exec(inherited.as_fd(), false)?;
        }
        let (log, log_writer) = io::pipe()?;
        let mut command = Command::new(&machine.kernel);
        command.env_clear().env("TMPDIR", &machine.memory_folder);
        if let Some(library) = dvs_sys::xsave::uml_library() {
            let path = machine.memory_folder.join(format!("xstate-{}.so", process::id()));
            std::fs::write(&path, library)?;
            command.env("LD_PRELOAD", path);
        }
        command.stdin(Stdio::null()).stdout(log_writer.try_clone()?).stderr(log_writer);
        command.arg(format!("ssl0=fd:{},fd:{}", guest_input.as_raw_fd(), guest_output.as_raw_fd()));
        command.args(
            guest_network
                .iter()
                .map(|it| format!("vec0:transport=fd,fd={},mtu={MTU}", it.as_raw_fd())),
        );
        let spool = machine.memory_folder.join(format!("spool-{}", process::id()));
        std::fs::create_dir_all(&spool)?;
        command.arg(format!("{SPOOL_VARIABLE}={}", spool.display()));
        command.args(arguments(machine));
        runner::set_up_child(&mut command, Session::New);
        // The kernel counts the random gap before its heap as memory, and spends real memory to describe it.
        runner::disable_address_randomization()?;
        // A panic would dump the guest's whole memory.
        process::prlimit(0, libc::RLIMIT_CORE, Some((0, 0)))?;
        let mut child = command.spawn()?;
        let group = -child.id().cast_signed();
        let status = std::thread::spawn(move || {
            let status = child.wait();
            // The guest's processes are the host's too, and hold the devices open.
            let _ = process::kill(group, libc::SIGKILL);
            status
        });
        let log = std::thread::spawn(move || Log::read(log));
        let devices =
            Devices { from_guest: from_guest.into(), to_guest: to_guest.into(), spool, network };
        Ok((Kernel { group, status, log }, devices))
    }

    /// Kills the kernel if it still runs. Returns its status and what it logged.
    pub(crate) fn end(self) -> (Option<ExitStatus>, Log) {
        if !self.status.is_finished() {
            let _ = process::kill(self.group, libc::SIGKILL);
        }
        (self.status.join().ok().and_then(Result::ok), self.log.join().unwrap_or_default())
    }
}

fn arguments(machine: &Machine) -> Vec<OsString> {
    // `lpj` skips the calibration of the delay loop, and `pty.legacy_count` the creation of 512 devices.
    const FIXED: &str = "quiet con=null con0=null,fd:1 ssl=null console=tty0 root=/dev/root rootfstype=hostfs rw \
                         lpj=20000000 pty.legacy_count=0";
    let pair = |name: &str, value: &std::ffi::OsStr| {
        OsString::from_iter([name.as_ref(), "=".as_ref(), value])
    };
    let mut words: Vec<OsString> = FIXED.split_whitespace().map(OsString::from).collect();
    words.push(format!("mem={}K", machine.memory >> 12 << 2).into());
    words.push(pair("uml_dir", machine.memory_folder.as_os_str()));
    for (index, disk) in machine.disks.iter().enumerate() {
        words.push(pair(
            &format!(
                "ubd{}{}",
                crate::init::disk_letter(index),
                if machine.sync_disks { "s" } else { "" }
            ),
            disk.folder.join(IMAGE).as_os_str(),
        ));
    }
    if let Some((program, arguments)) = machine.init.split_first() {
        words.extend(
            [pair("init", program), "--".into()].into_iter().chain(arguments.iter().cloned()),
        );
    }
    words
}

/// What matters of the kernel's log.
#[derive(Debug, Default)]
pub(crate) struct Log {
    /// The reason of its first panic.
    pub(crate) panic: Option<String>,
    /// The guest asked it to halt.
    pub(crate) has_halted: bool,
    /// Its last line that is not empty.
    pub(crate) last: Option<String>,
}

impl Log {
    fn read(log: impl Read) -> Log {
        let (mut log, mut line, mut found) = (BufReader::new(log), Vec::new(), Log::default());
        while let Ok(1..) = log.by_ref().take(MAX_LINE).read_until(b'\n', &mut line) {
            let text = String::from_utf8_lossy(&line);
            if let Some((_, reason)) = text.split_once("Kernel panic - not syncing:") {
                found.panic.get_or_insert_with(|| reason.trim().to_owned());
            }
            found.has_halted |= text.contains("reboot: ");
            found.last = Some(text.trim().to_owned()).filter(|it| !it.is_empty()).or(found.last);
            line.clear();
        }
        found
    }
}
