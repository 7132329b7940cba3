//! The runner of the native guest: it starts the gateway, confines itself and executes the guest.
//!
//! The gateway is an ordinary process of the sandbox with the credentials of the container's user. It reaches the file
//! and port servers through the kernel, which checks permissions, so neither it nor the guest has a server's endpoint.

mod filter;
mod folders;
mod gateway;
mod program;

use crate::protocol::{DVK_DESCRIPTOR, GATEWAY_VARIABLE};
use dvs_sys::descriptor;
use dvs_sys::runner::{self, Session};
use std::convert::Infallible;
use std::ffi::{CString, OsString};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const DVK_SOCKET: &str = "/dev/dvk";

/// Why a guest did not start.
#[derive(Debug)]
#[non_exhaustive]
pub struct StartError {
    /// The exit code, as a shell would choose it.
    pub exit: u8,
    /// One line for the user.
    pub message: String,
}

/// Becomes the guest. `gateway` is a command that calls [`serve`]; the endpoint's name and `folders` are appended to it.
///
/// # Errors
/// The program is missing or not static, or the gateway did not start.
pub fn run(
    mut gateway: Command,
    folders: &[PathBuf],
    command: &[OsString],
) -> Result<Infallible, StartError> {
    let failed = |what: &str, error: io::Error| StartError {
        exit: 125,
        message: format!("{what}: {error}"),
    };
    // First, so that it gets the lowest free number.
    let dvk = UnixStream::connect(DVK_SOCKET).map_err(|error| failed(DVK_SOCKET, error))?;
    if dvk.as_raw_fd() != DVK_DESCRIPTOR {
        return Err(failed(DVK_SOCKET, io::Error::other("the guest's descriptor is taken")));
    }
    let path = Path::new(command.first().map_or(Default::default(), OsString::as_os_str));
    let program = program::open(path)?;
    let name = format!("gateway.{}", std::process::id());
    gateway.arg(&name).args(folders);
    let lifeline = start_gateway(gateway).map_err(|error| failed("the guest's gateway", error))?;

    let variables = std::env::vars_os().filter(|(name, _)| name != GATEWAY_VARIABLE);
    let variables = variables.chain([(GATEWAY_VARIABLE.into(), name.into())]);
    let entry =
        |(name, value): (OsString, OsString)| [name.as_bytes(), b"=", value.as_bytes()].concat();
    let environment: Vec<_> = variables.filter_map(|it| CString::new(entry(it)).ok()).collect();
    let arguments: Vec<_> =
        command.iter().filter_map(|it| CString::new(it.clone().into_vec()).ok()).collect();
    let confine = || {
        descriptor::set_close_on_exec(dvk.as_fd(), false)?;
        descriptor::set_close_on_exec(lifeline.as_fd(), false)?;
        dvs_sys::signals::set_default(libc::SIGPIPE)?;
        filter::install()
    };
    let cookie = confine().map_err(|error| failed("confining the guest", error))?;
    let error = io::Error::from(runner::execute(program.as_fd(), &arguments, &environment, cookie));
    Err(StartError { exit: 126, message: format!("{}: {error}", path.display()) })
}

/// Starts the gateway and waits until it serves. It ends when the returned socket is closed.
fn start_gateway(mut command: Command) -> io::Result<UnixStream> {
    let (mut ours, theirs) = UnixStream::pair()?;
    // In its own session it outlives the signals that ask the guest to finish.
    runner::set_up_child(&mut command, Session::New);
    command.env_clear().stdin(std::os::fd::OwnedFd::from(theirs)).stdout(Stdio::null()).spawn()?;
    drop(command);
    let mut problem = String::new();
    ours.read_to_string(&mut problem)?;
    match problem.as_str() {
        READY => Ok(ours),
        "" => Err(io::Error::other("it ended at its start")),
        _ => Err(io::Error::other(problem)),
    }
}

/// What the gateway writes to its runner instead of an error.
const READY: &str = "ready";

/// Runs the gateway, whose standard input is a socket to the guest, until the guest ends.
///
/// # Errors
/// The socket fails. Errors of the start go to the runner.
pub fn serve(name: &str, folders: &[PathBuf]) -> io::Result<()> {
    let mut guest = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let serving = folders::Folders::open(folders).and_then(|folders| {
        let dc = dvs_dvk::attach(DVK_SOCKET).map_err(io::Error::other)?;
        let endpoint = dc.bind(name).map_err(io::Error::other)?;
        gateway::serve(&endpoint, folders);
        Ok((endpoint, dc))
    });
    let report = serving.as_ref().map_or_else(ToString::to_string, |_| READY.into());
    guest.write_all(report.as_bytes())?;
    guest.shutdown(std::net::Shutdown::Write)?;
    io::copy(&mut guest, &mut io::sink()).map(drop)
}
