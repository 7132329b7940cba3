//! One virtual machine: booted, told what to do through a serial port, and ended by cutting its power.

use super::Hub;
use anyhow::{Context, bail, ensure};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Memory of a machine in MiB.
const MEMORY: u32 = 768;
/// Time to boot, on a busy computer.
const BOOT: Duration = Duration::from_secs(900);
/// Most lines of one answer.
const MAX_LINES: usize = 100_000;
/// Lines of the console that are shown of a machine that does not boot.
const CONSOLE_LINES: usize = 30;

/// What machines boot: made by `tests/vm/prepare`, and the disk with the programs that are tested.
#[derive(Debug, Clone)]
pub struct Images {
    /// `kernels/NAME/{vmlinuz,initrd}` and `debian.img`.
    pub folder: PathBuf,
    /// A file system with `dvs.deb`, `agent` and what else the tests need; seen as `/dvs`.
    pub programs: PathBuf,
}

/// How one machine differs from the others.
#[derive(Debug, Clone)]
pub struct Spec {
    /// Its number, counted from 1, which determines its host name and address.
    pub number: usize,
    /// A kernel of `tests/vm/prepare`.
    pub kernel: String,
    /// A CPU model of QEMU.
    pub cpu: String,
    /// How far its clock is behind this computer's.
    pub behind: Duration,
}

/// What a command in a machine came to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// Its status.
    pub status: i32,
    /// Its output and errors.
    pub text: String,
}

impl Answer {
    /// The output of a command that succeeded.
    ///
    /// # Errors
    /// When it did not.
    pub fn good(self) -> anyhow::Result<String> {
        ensure!(self.status == 0, "status {}: {}", self.status, self.text);
        Ok(self.text)
    }
}

/// See the module. Its power is cut when it is dropped.
#[derive(Debug)]
pub struct Guest {
    number: usize,
    machine: Child,
    line: BufReader<UnixStream>,
    console: PathBuf,
    commands: u64,
}

impl Guest {
    /// Starts a machine; [`Guest::ready`] waits until it has booted.
    ///
    /// # Errors
    /// When its kernel is missing, or QEMU cannot be started.
    pub fn start(images: &Images, spec: &Spec, hub: &Hub, folder: &Path) -> anyhow::Result<Guest> {
        let Spec { number, ref kernel, ref cpu, behind } = *spec;
        let files = images.folder.join("kernels").join(kernel);
        ensure!(
            files.join("initrd").exists(),
            "kernel {kernel} is missing; run: tests/vm/prepare {} {kernel}",
            images.folder.display()
        );
        let line = folder.join(format!("line{number}"));
        let console = folder.join(format!("console{number}"));
        let disk = |file: &Path, more: &str| {
            format!("file={},format=raw,if=virtio,{more}", file.display())
        };
        // Its own disk, which it finds again after a power cut.
        let root = folder.join(format!("disk{number}"));
        if !root.exists() {
            let copied =
                Command::new("cp").arg(images.folder.join("debian.img")).arg(&root).status()?;
            ensure!(copied.success(), "no disk for machine {number}");
        }
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?;
        let clock = Command::new("date")
            .args(["-u", "+%Y-%m-%dT%H:%M:%S", "-d"])
            .arg(format!("@{}", now.saturating_sub(behind).as_secs()))
            .output()?;
        let mut machine = Command::new("setpriv")
            .args(["--pdeathsig", "KILL", "qemu-system-x86_64"])
            // Kernels that use cmpxchg16b crash in QEMU 7.2, which emulates it wrongly. MPX without
            // XSAVEC exists in no real CPU.
            .args(["-cpu", &format!("{cpu},-cx16,-la57,-mpx,check=off")])
            .args(["-accel", "tcg", "-smp", "1", "-m", &MEMORY.to_string()])
            .args(["-nodefaults", "-no-reboot", "-display", "none"])
            .args(["-rtc", &format!("base={}", String::from_utf8_lossy(&clock.stdout).trim())])
            .arg("-serial")
            .arg(format!("file:{}", console.display()))
            .arg("-kernel")
            .arg(files.join("vmlinuz"))
            .arg("-initrd")
            .arg(files.join("initrd"))
            // With random addresses QEMU translates every program anew each time it runs. The
            // kernel's check of its timer fails when QEMU gets little CPU time.
            .args([
                "-append",
                &format!(
                    "console=ttyS0 quiet norandmaps no_timer_check mitigations=off panic=-1 dvs.number={number}"
                ),
            ])
            .args(["-drive", &disk(&root, "cache=unsafe")])
            .args(["-drive", &disk(&images.programs, "readonly=on")])
            .args(["-device", "virtio-serial", "-chardev"])
            .arg(format!("socket,id=line,path={},server=on,wait=off", line.display()))
            .args(["-device", "virtserialport,chardev=line"])
            .args(hub.card(number))
            .stdin(Stdio::null())
            .spawn()
            .context("cannot start qemu-system-x86_64")?;
        let end = Instant::now() + BOOT;
        let stream = loop {
            if let Some(status) = machine.try_wait()? {
                bail!("QEMU did not start machine {number}: {status}");
            }
            match UnixStream::connect(&line) {
                Ok(stream) => break stream,
                Err(error) if Instant::now() > end => bail!("no line to machine {number}: {error}"),
                Err(_) => std::thread::sleep(Duration::from_millis(20)),
            }
        };
        Ok(Guest { number, machine, line: BufReader::new(stream), console, commands: 0 })
    }

    /// Waits until it has booted.
    ///
    /// # Errors
    /// When it does not come up.
    pub fn ready(&mut self) -> anyhow::Result<()> {
        let ready = self.run("true", BOOT).and_then(Answer::good);
        ready.map(drop).with_context(|| {
            format!("it did not boot; its console ends with:\n{}", self.console_tail())
        })
    }

    /// Its address on the machines' network.
    #[must_use]
    pub fn address(&self) -> String {
        format!("10.78.0.{}", self.number)
    }

    /// Runs a line of shell in it to its end.
    ///
    /// # Errors
    /// When it does not end in that time, or the machine is gone.
    pub fn run(&mut self, command: &str, limit: Duration) -> anyhow::Result<Answer> {
        ensure!(!command.contains('\n'), "a command is one line");
        self.commands += 1;
        let mark = format!("@@ {} ", self.commands);
        writeln!(self.line.get_mut(), "{} {command}", self.commands)?;
        let end = Instant::now() + limit;
        let mut text = String::new();
        for _ in 0..MAX_LINES {
            let left = end.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
            self.line.get_ref().set_read_timeout(Some(left))?;
            let mut bytes = Vec::new();
            let read = self.line.read_until(b'\n', &mut bytes);
            let number = self.number;
            let read = read.with_context(|| {
                format!("machine {number}, after {limit:?}, of `{command}`: no end; so far: {text}")
            })?;
            ensure!(read > 0, "machine {number} is gone");
            let line = String::from_utf8_lossy(&bytes);
            if let Some(status) = line.strip_prefix(&mark) {
                // The agent puts a line's end before its mark.
                text.truncate(text.strip_suffix('\n').map_or(text.len(), str::len));
                return Ok(Answer { status: status.trim().parse()?, text });
            }
            text.push_str(&line);
        }
        bail!("machine {}: more than {MAX_LINES} lines from `{command}`", self.number)
    }

    /// Runs a line of shell again and again until it succeeds; its output then.
    ///
    /// # Errors
    /// When it does not within the time.
    pub fn until(&mut self, command: &str, limit: Duration) -> anyhow::Result<String> {
        let end = Instant::now() + limit;
        loop {
            let answer = self.run(command, limit)?;
            if answer.status == 0 || Instant::now() > end {
                return answer
                    .good()
                    .with_context(|| format!("machine {}, `{command}`", self.number));
            }
            std::thread::sleep(Duration::from_secs(1));
        }
    }

    /// Asks systemd to reboot, and waits until QEMU exits in place of the reset.
    ///
    /// # Errors
    /// When the machine does not shut down in time, or its kernel panics.
    pub fn shut_down(&mut self) -> anyhow::Result<()> {
        // The agent may be killed before it answers.
        writeln!(self.line.get_mut(), "0 systemctl reboot")?;
        let end = Instant::now() + BOOT;
        while self.machine.try_wait()?.is_none() && Instant::now() < end {
            std::thread::sleep(Duration::from_millis(100));
        }
        let console = self.console_tail();
        ensure!(
            console.contains("reboot: Restarting system"),
            "machine {} did not shut down; its console ends with:\n{console}",
            self.number
        );
        Ok(())
    }

    fn console_tail(&self) -> String {
        let console = std::fs::read(&self.console).unwrap_or_default();
        let console = String::from_utf8_lossy(&console);
        let lines: Vec<&str> = console.lines().collect();
        lines[lines.len().saturating_sub(CONSOLE_LINES)..].join("\n")
    }

    /// Cuts its power.
    pub fn cut(&mut self) {
        let _ = self.machine.kill();
        let _ = self.machine.wait();
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.cut();
    }
}
