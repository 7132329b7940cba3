//! The steps by which an end of a TCP connection moves to another node, as a helper asks them of the daemons.
//!
//! The helper has the socket, and carries the connection's image (`dvs_sys::repair`); the daemons do what needs their
//! members ([`dvs_net::Member::begin_move`] and the following). Shims are not reached. `dvs migrate` takes the same
//! steps inside the container's own parts (`dvs_net::member::migration`).

use crate::part::Part;
use dvs_api::protocol::{Failure, MoveStep, Response};
use dvs_net::MoveError;
use dvs_sys::error::SysError;
use std::os::fd::OwnedFd;

/// Does one step; the answer, and the socket that goes with it.
///
/// # Errors
/// A sentence.
pub fn step(
    part: &Part,
    step: MoveStep,
    sockets: &[OwnedFd],
) -> Result<(Response, Option<OwnedFd>), Failure> {
    let network = part.network.as_ref();
    let member = &network.ok_or_else(|| Failure::new("it has no network of its own"))?.member;
    let done = || {
        let socket = || sockets.first().ok_or(SysError::new("recvmsg", libc::EBADF));
        match step {
            MoveStep::Begin(to) => {
                return Ok((Response::Moving(member.begin_move(socket()?, to)?), None));
            }
            MoveStep::Hold(it, family) => {
                let made = member.socket(family).map_err(|errno| SysError::new("socket", errno))?;
                member.hold(&it, &made)?;
                return Ok((Response::Done, Some(made)));
            }
            MoveStep::Redirect(it) => member.redirect(&it, socket()?)?,
            MoveStep::Release(it) => member.release(&it, socket()?)?,
            MoveStep::Cancel(it) => member.cancel_move(&it, socket()?)?,
        }
        Ok((Response::Done, None))
    };
    done().map_err(|error: MoveError| Failure::new(error.to_string()))
}
