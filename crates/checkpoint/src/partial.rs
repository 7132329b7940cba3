//! Completes a blocking transfer that a ptrace stop has cut short.
//!
//! A call that has moved some bytes returns their number when it is interrupted, and cannot be restarted. The thread
//! therefore resumes in a small mapping of its own. The code there transfers the rest, adds both counts, and returns to
//! the program with the registers of the first call. It uses no stack and changes no flags.

use crate::error::{Result, busy};
use crate::proc;
use crate::restart::{RESTART_UNLESS_HANDLED, is_restarting};
use crate::tracee::{Tracee, syscall};
use dvs_sys::guest_file::current_call;
use dvs_sys::inet::{self, SocketInfo};
use dvs_sys::listener;
use dvs_sys::ptrace::Registers;

/// `UIO_MAXIOV`.
const MAX_BUFFERS: u64 = 1024;
/// Offsets in the mapping, behind the code.
const HEADER: u64 = 0x40;
const VECTOR: u64 = 0x80;

/// Prepares every thread that was stopped after a part of its transfer.
pub(crate) fn complete_transfers(tracee: &mut Tracee) -> Result<()> {
    for index in 0..tracee.threads.len() {
        let registers = tracee.threads[index].registers;
        if let Some(rest) = remainder(tracee, &registers) {
            tracee.threads[index].registers = continuation(tracee, &registers, &rest)?;
        }
    }
    Ok(())
}

/// Ends each interrupted `connect` whose connection exists by now. Repeated on a copy of the socket, it would fail
/// with `EISCONN`.
pub(crate) fn complete_connects(tracee: &mut Tracee) -> Result<()> {
    for index in 0..tracee.threads.len() {
        let call = tracee.threads[index].registers;
        if !is_restarting(&call) || call.orig_rax.cast_signed() != libc::SYS_connect {
            continue;
        }
        let Ok(socket) = tracee.duplicate(call.rdi as i32) else { continue };
        if listener::is_connecting(&socket) {
            return busy(format!("descriptor {} is a TCP socket that is connecting", call.rdi));
        }
        let is_tcp = SocketInfo::of(&socket).is_ok_and(|it| it.protocol == libc::IPPROTO_TCP);
        if is_tcp && inet::peer_address(&socket).is_ok() {
            let result = syscall!(in index; tracee, SYS_connect, call.rdi, call.rsi, call.rdx);
            let rax = result.unwrap_or_else(|error| (-i64::from(error.errno)).cast_unsigned());
            tracee.threads[index].registers = Registers { rax, orig_rax: u64::MAX, ..call };
        }
    }
    Ok(())
}

/// Whether a thread was stopped after a part of its transfer.
pub(crate) fn has_partial_transfer(tracee: &Tracee) -> bool {
    tracee.threads.iter().any(|thread| remainder(tracee, &thread.registers).is_some())
}

/// Whether a thread of a running process waits in a call that a stop could cut short.
pub(crate) fn is_transferring(process: u32) -> bool {
    const CALLS: [i64; 4] =
        [libc::SYS_write, libc::SYS_writev, libc::SYS_sendto, libc::SYS_sendmsg];
    dvs_sys::task::threads(process).filter_map(current_call).any(|(number, arguments)| {
        let waits_for_all = arguments.get(3).is_some_and(|it| *it as i32 & libc::MSG_WAITALL != 0);
        CALLS.contains(&number) || number == libc::SYS_recvfrom && waits_for_all
    })
}

/// The buffers that a blocking call has left, as addresses and lengths.
fn remainder(tracee: &Tracee, call: &Registers) -> Option<Vec<[u64; 2]>> {
    let done = u64::try_from(call.rax.cast_signed()).ok().filter(|done| *done > 0)?;
    let vector = |[address, count]: [u64; 2]| {
        (0..count.min(MAX_BUFFERS))
            .map(|at| tracee.words(address.wrapping_add(16 * at)).ok())
            .collect::<Option<Vec<_>>>()
    };
    let waits_for_all = call.r10 as i32 & (libc::MSG_WAITALL | libc::MSG_PEEK) == libc::MSG_WAITALL;
    let (buffers, flags) = match call.orig_rax.cast_signed() {
        libc::SYS_write => (vec![[call.rsi, call.rdx]], 0),
        libc::SYS_sendto => (vec![[call.rsi, call.rdx]], call.r10),
        libc::SYS_recvfrom if waits_for_all => (vec![[call.rsi, call.rdx]], call.r10),
        libc::SYS_writev => (vector([call.rsi, call.rdx])?, 0),
        libc::SYS_sendmsg => (vector(tracee.words(call.rsi.wrapping_add(16)).ok()?)?, call.rdx),
        _ => return None,
    };
    let rest = skip(buffers, done);
    if rest.is_empty() || flags as i32 & libc::MSG_DONTWAIT != 0 {
        return None;
    }
    let number = call.rdi as i32;
    let info = proc::text(tracee.pid, &format!("fdinfo/{number}")).ok()?;
    let blocks = proc::number(&info, "flags:", 8).ok()? as i32 & libc::O_NONBLOCK == 0;
    let has_messages = SocketInfo::of(&tracee.duplicate(number).ok()?)
        .is_ok_and(|it| it.kind != libc::SOCK_STREAM);
    (blocks && !has_messages).then_some(rest)
}

/// The non-empty buffers that remain after the first `done` bytes.
fn skip(buffers: Vec<[u64; 2]>, mut done: u64) -> Vec<[u64; 2]> {
    let cut = |[address, length]: [u64; 2]| {
        let used = length.min(done);
        done -= used;
        (used < length).then_some([address.wrapping_add(used), length - used])
    };
    buffers.into_iter().filter_map(cut).collect()
}

/// Maps the code, and returns the registers with which the kernel restarts the call in it.
fn continuation(tracee: &Tracee, call: &Registers, rest: &[[u64; 2]]) -> Result<Registers> {
    let (protection, flags) =
        (libc::PROT_READ | libc::PROT_EXEC, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
    let count = rest.len() as u64;
    let start = syscall!(tracee, SYS_mmap, 0, VECTOR + 16 * count, protection, flags, -1_i64, 0)?;
    let code: [&[u8]; 13] = [
        &[0x0f, 0x05],                                           // syscall
        &[0x48, 0x89, 0xc1, 0x48, 0x0f, 0xc9, 0x0f, 0xb6, 0xc9], // rcx = the highest byte of rax
        &[0xe3, 0x05],                                           // jrcxz, over the next instruction
        &[0xb8, 0, 0, 0, 0],                                     // an error counts as no bytes
        &[0x48, 0x8d, 0x80],                                     // lea rax, [rax + done]
        &(call.rax as u32).to_le_bytes(),
        &[0x48, 0xbe], // mov rsi
        &call.rsi.to_le_bytes(),
        &[0x48, 0xba], // mov rdx
        &call.rdx.to_le_bytes(),
        &[0x48, 0xb9], // mov rcx
        &call.rip.to_le_bytes(),
        &[0xff, 0xe1], // jmp rcx
    ];
    let bytes = |words: &[u64]| Vec::from_iter(words.iter().flat_map(|it| it.to_le_bytes()));
    tracee.write(start, &code.concat())?;
    // A `struct msghdr` without the control messages, which went with the first bytes.
    tracee.write(start + HEADER, &bytes(&[0, 0, start + VECTOR, count]))?;
    tracee.write(start + VECTOR, &bytes(rest.as_flattened()))?;
    let [rsi, rdx] = match call.orig_rax.cast_signed() {
        libc::SYS_writev => [start + VECTOR, count],
        libc::SYS_sendmsg => [start + HEADER, call.rdx],
        _ => rest[0],
    };
    // If a handler runs first, the call fails with `EINTR`, and the program gets the short count that it would natively.
    Ok(Registers { rip: start + 2, rax: RESTART_UNLESS_HANDLED as u64, rsi, rdx, ..*call })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rest_begins_inside_the_right_buffer() {
        let buffers = || vec![[100, 4], [200, 0], [300, 6], [400, 0]];
        assert_eq!(skip(buffers(), 3), [[103, 1], [300, 6]]);
        assert_eq!(skip(buffers(), 4), [[300, 6]]);
        assert!(skip(buffers(), 10).is_empty());
    }
}
