//! The measuring programs: each prints one number a line.

use clap::Subcommand;
use dvs_sys::flock::flock;
use dvs_sys::mount;
use std::ffi::CString;
use std::hint::black_box;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

#[derive(Debug, Subcommand)]
pub(crate) enum Inner {
    /// Puts keys through a daemon, after killing the victims.
    Puts { node: std::path::PathBuf, outstanding: u64, victims: Vec<i32> },
    /// Starts and awaits a program so many times; prints the microseconds of each.
    Spawn {
        /// How often.
        times: u32,
        /// Which.
        program: String,
    },
    /// Nanoseconds of system calls: the name and the least of some batches.
    Calls {
        /// Under a seccomp filter that allows everything.
        #[arg(long)]
        filtered: bool,
    },
    /// Connections to a server that it starts, or that listens there.
    Connections {
        /// Where.
        to: Option<std::net::SocketAddr>,
    },
    /// That server.
    Answers {
        /// Where it listens.
        at: std::net::SocketAddr,
    },
    /// Passes frames from one network device to another, late.
    Cable {
        /// Index of the first.
        from: u32,
        /// Index of the second.
        to: u32,
        /// Microseconds.
        delay: u64,
    },
    /// The other process of `dvs-bench link`.
    LinkPeer {
        /// Where its certificate is.
        folder: std::path::PathBuf,
    },
    /// The process that is attached to its first node, and calls.
    LinkClient {
        /// Where to attach.
        socket: std::path::PathBuf,
    },
    /// The one that is attached to the other node, and answers.
    LinkServer {
        /// Where to attach.
        socket: std::path::PathBuf,
    },
    /// Measures messages to a server that it starts, for `dvs-bench ipc`.
    IpcClient {
        /// Where to attach.
        socket: std::path::PathBuf,
        /// `all`, `trips` or `crowd`.
        what: String,
        /// Its CPU, or `any`.
        cpu: String,
        /// The server's.
        servers_cpu: String,
    },
    /// That server.
    IpcServer {
        /// Where to attach.
        socket: std::path::PathBuf,
        /// Where the client waits for it.
        path: std::path::PathBuf,
        /// Name of its endpoint.
        name: String,
        /// Its CPU, or `any`.
        cpu: String,
    },
    /// Microseconds of calls on files in the working directory: the name and the least of some batches.
    Files,
    /// The same of making and removing one file.
    Transient {
        /// Its path.
        path: std::path::PathBuf,
    },
    /// The same of asking for a file's attributes.
    Stat {
        /// Its path.
        path: std::path::PathBuf,
    },
    /// Microseconds of a block that is written and synced.
    Store {
        /// Made, and removed.
        folder: std::path::PathBuf,
        /// `new` or `rewrite`.
        load: String,
        /// Threads.
        writers: u32,
        /// Blocks of all of them.
        count: u32,
    },
    /// Runs a bundle once with crun, the host's root as its `rootfs`, in a mount namespace where only one
    /// version of control groups is mounted, for it refuses both at once; prints the milliseconds.
    Crun {
        /// The bundle.
        bundle: std::path::PathBuf,
        /// Time `crun exec` of /bin/true in the running bundle instead.
        #[arg(long)]
        exec: bool,
    },
    /// Times a shell line beside a FUSE server that stores nothing; prints the milliseconds.
    Floor {
        /// Timed.
        command: String,
        /// How often; a line for each time.
        runs: u32,
        /// The server never sleeps.
        #[arg(long)]
        polls: bool,
    },
    /// Runs a shell line, then times another one; prints the milliseconds.
    Timed {
        /// Not timed.
        prepare: String,
        /// Timed.
        command: String,
        /// How often; a line for each time.
        runs: u32,
    },
}

/// Batches of each call; the least counts, so that a disturbance does not.
const BATCHES: u32 = 40;
/// Calls in a batch.
const BATCH: u32 = 2000;

pub(crate) fn run(what: &Inner) -> ExitCode {
    match what {
        Inner::Puts { node, outstanding, victims } => {
            said(crate::consensus::load(node, *outstanding, victims))
        }
        Inner::Spawn { times, program } => {
            for _ in 0..*times {
                let started = Instant::now();
                let status = Command::new(program).stdin(Stdio::null()).status();
                let took = started.elapsed();
                match status {
                    Ok(status) if status.success() => {
                        println!("{:.1}", took.as_secs_f64() * 1e6);
                    }
                    Ok(status) => return failed(&format!("{program}: {status}")),
                    Err(error) => return failed(&format!("{program}: {error}")),
                }
            }
            ExitCode::SUCCESS
        }
        Inner::LinkPeer { folder } => said(crate::link::peer(folder)),
        Inner::LinkClient { socket } => said(crate::link::ours::attached_client(socket)),
        Inner::LinkServer { socket } => said(crate::link::ours::attached_server(socket)),
        Inner::IpcClient { socket, what, cpu, servers_cpu } => {
            said(crate::ipc::client(socket, what, cpu, servers_cpu))
        }
        Inner::IpcServer { socket, path, name, cpu } => {
            said(crate::ipc::server(socket, path, name, cpu))
        }
        Inner::Floor { command, runs, polls } => said(crate::floor::timed(command, *runs, *polls)),
        Inner::Store { folder, load, writers, count } => {
            said(crate::store::timed(folder, load == "rewrite", *writers, *count))
        }
        Inner::Calls { filtered } => ended(calls(*filtered)),
        Inner::Connections { to } => ended(crate::network::client(*to)),
        Inner::Answers { at } => ended(crate::network::server(*at)),
        Inner::Cable { from, to, delay } => {
            ended(crate::cable::run(*from, *to, Duration::from_micros(*delay)))
        }
        Inner::Files => ended(files()),
        Inner::Transient { path } => ended(transient("create and unlink", path)),
        Inner::Stat { path } => ended(least_of_files("stat", || path.metadata().map(|_| ()))),
        Inner::Crun { bundle, exec } => ended(crun(bundle, *exec)),
        Inner::Timed { prepare, command, runs } => {
            ended((0..*runs).try_for_each(|_| timed(prepare, command)))
        }
    }
}

fn said(result: anyhow::Result<()>) -> ExitCode {
    result.map_or_else(|error| failed(&format!("{error:#}")), |()| ExitCode::SUCCESS)
}

fn ended(result: std::io::Result<()>) -> ExitCode {
    result.map_or_else(|error| failed(&error.to_string()), |()| ExitCode::SUCCESS)
}

fn failed(reason: &str) -> ExitCode {
    eprintln!("dvs-bench: {reason}");
    ExitCode::FAILURE
}

fn calls(filtered: bool) -> std::io::Result<()> {
    if filtered {
        let mut program = dvs_sys::seccomp::Program::new();
        program.answer(dvs_sys::seccomp::Action::Allow);
        program.assemble()?.install()?;
    }
    let mut zero = std::fs::File::open("/dev/zero")?;
    let null = std::fs::File::open("/dev/null")?;
    let mut byte = [0u8; 1];
    least("effective ids, two calls", || {
        black_box(dvs_sys::process::effective_ids());
        Ok(())
    })?;
    least("read 1 B of /dev/zero", || zero.read_exact(&mut byte))?;
    least("lseek", || (&null).seek(SeekFrom::Start(0)).map(|_| ()))?;
    least("fstat", || null.metadata().map(|_| ()))?;
    least("stat /", || std::fs::symlink_metadata("/").map(|_| ()))?;
    Ok(())
}

/// Batches of each call on files.
const FILE_BATCHES: u32 = 20;
/// Calls in a batch; few enough that a batch is shorter than a lease.
const FILE_BATCH: u32 = 200;

fn files() -> std::io::Result<()> {
    use std::os::unix::fs::FileExt;
    std::fs::create_dir_all("calls/below")?;
    std::fs::write("calls/below/file", vec![b'x'; 64 << 10])?;
    std::fs::copy("/bin/true", "calls/below/program")?;
    let file = std::fs::File::open("calls/below/file")?;
    let mut page = [0u8; 4096];
    least_of_files("stat", || std::fs::metadata("calls/below/file").map(|_| ()))?;
    least_of_files("stat of no file", || match std::fs::metadata("calls/below/none") {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        _ => Err(std::io::Error::other("a file that nobody made")),
    })?;
    least_of_files("read 4 KiB", || file.read_exact_at(&mut page, 8192))?;
    least_of_files("open and close", || std::fs::File::open("calls/below/file").map(|_| ()))?;
    least_of_files("open, read and close", || {
        std::fs::File::open("calls/below/file")?.read_exact_at(&mut page, 8192)
    })?;
    for (name, path) in [("a file", "calls/below/file"), ("a directory", "calls/below")] {
        let open = std::fs::File::open(path)?;
        least_of_files(&format!("flock and unlock {name}"), || {
            flock(&open, libc::LOCK_EX)?;
            Ok(flock(&open, libc::LOCK_UN)?)
        })?;
    }
    least_of_files("open and close in an image", || {
        std::fs::File::open("/usr/bin/env").map(|_| ())
    })?;
    let number = std::process::id();
    transient("create and unlink", format!("calls/below/new{number}").as_ref())?;
    let private = std::env::temp_dir().join(format!("calls{number}"));
    std::fs::create_dir(&private)?;
    transient("create and unlink in /tmp", &private.join("new"))?;
    std::fs::remove_dir(&private)?;
    let written = std::fs::File::create(format!("calls/below/written{number}"))?;
    least_of_files("write 4 KiB", || written.write_all_at(&page, 0))?;
    let mut least = f64::INFINITY;
    for _ in 0..100 {
        let started = Instant::now();
        let status = Command::new("calls/below/program").stdin(Stdio::null()).status()?;
        if !status.success() {
            return Err(std::io::Error::other(status.to_string()));
        }
        least = least.min(started.elapsed().as_secs_f64() * 1e6);
    }
    println!("exec\t{least:.1}");
    std::fs::remove_dir_all("calls")
}

fn transient(name: &str, path: &Path) -> std::io::Result<()> {
    least_of_files(name, || {
        std::fs::File::create(path)?;
        std::fs::remove_file(path)
    })
}

fn least_of_files(
    name: &str,
    mut call: impl FnMut() -> std::io::Result<()>,
) -> std::io::Result<()> {
    let mut least = f64::INFINITY;
    for _ in 0..FILE_BATCHES {
        let started = Instant::now();
        for _ in 0..FILE_BATCH {
            call()?;
        }
        least = least.min(started.elapsed().as_secs_f64() * 1e6 / f64::from(FILE_BATCH));
    }
    println!("{name}\t{least:.3}");
    Ok(())
}

fn crun(bundle: &Path, exec: bool) -> std::io::Result<()> {
    dvs_sys::namespace::unshare(libc::CLONE_NEWNS)?;
    mount::make_private(c"/")?;
    for entry in mount::parse_mountinfo(&std::fs::read_to_string("/proc/self/mountinfo")?) {
        if entry.kind == "cgroup2" {
            let target = CString::new(entry.target.into_os_string().into_vec())?;
            mount::unmount(&target, libc::MNT_DETACH)?;
        }
    }
    let root = CString::new(bundle.join("rootfs").into_os_string().into_vec())?;
    mount::bind(c"/", &root, true)?;
    let name = "dvs-bench-crun";
    let crun = |words: &[&str]| {
        let mut command = Command::new("crun");
        command.arg("--cgroup-manager=disabled").args(words).current_dir(bundle);
        command.stdin(Stdio::null()).stdout(Stdio::null()).status()
    };
    if exec {
        crun(&["run", "--detach", name])?;
    }
    let started = Instant::now();
    let status = if exec { crun(&["exec", name, "/bin/true"]) } else { crun(&["run", name]) }?;
    let took = started.elapsed();
    if exec {
        crun(&["delete", "--force", name])?;
    }
    if !status.success() {
        return Err(std::io::Error::other(status.to_string()));
    }
    println!("{:.3}", took.as_secs_f64() * 1e3);
    Ok(())
}

fn timed(prepare: &str, command: &str) -> std::io::Result<()> {
    let shell = |line: &str| {
        let status = Command::new("sh").args(["-c", line]).stdin(Stdio::null()).status()?;
        if status.success() {
            Ok(())
        } else {
            Err(std::io::Error::other(format!("{line}: {status}")))
        }
    };
    shell(prepare)?;
    let started = Instant::now();
    shell(command)?;
    println!("{:.2}", started.elapsed().as_secs_f64() * 1e3);
    Ok(())
}

fn least(name: &str, mut call: impl FnMut() -> std::io::Result<()>) -> std::io::Result<()> {
    let mut least = f64::INFINITY;
    for _ in 0..BATCHES {
        let started = Instant::now();
        for _ in 0..BATCH {
            call()?;
        }
        least = least.min(started.elapsed().as_secs_f64() * 1e9 / f64::from(BATCH));
    }
    println!("{name}\t{least:.1}");
    Ok(())
}
