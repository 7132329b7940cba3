//! Messages of unix sockets without connections: with the name of who sends them, and who that is.

use crate::descriptor::{MAX_DESCRIPTORS, own};
use crate::error::{Result, SysError, check};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

/// Most bytes of one message, where `net.core.wmem_max` allows as many.
pub const MAX_LENGTH: usize = 1 << 20;
/// Room for the control messages of descriptors and credentials.
const CONTROL: usize = 16 + 4 * MAX_DESCRIPTORS + 12 + 32;

/// Aligned as `cmsghdr` needs it.
#[repr(C, align(8))]
struct ControlBuffer([u8; CONTROL]);

/// Who sends a message (`SCM_CREDENTIALS`), in the numbers of the process that asks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sender {
    /// Process; 0 where it is not visible.
    pub pid: u32,
    /// User.
    pub uid: u32,
    /// Group.
    pub gid: u32,
}

/// A message that came.
#[derive(Debug)]
pub struct Message {
    /// Its length, which may be more than fitted into the buffer.
    pub length: usize,
    /// The name of the sender's socket: a path, or a NUL and an abstract name; empty if it has none.
    pub name: Vec<u8>,
    /// Who sent it, if the socket is told so ([`want_senders`]).
    pub sender: Option<Sender>,
    /// What came with it, close-on-exec.
    pub descriptors: Vec<OwnedFd>,
    /// Descriptors were lost.
    pub cut: bool,
}

/// Has a socket be told who sends what it receives (`SO_PASSCRED`).
///
/// # Errors
/// `ENOTSOCK`.
pub fn want_senders(socket: impl AsFd) -> Result<()> {
    set(socket, libc::SO_PASSCRED, 1)
}

/// Lets messages of [`MAX_LENGTH`] be sent by a socket.
///
/// # Errors
/// `ENOTSOCK`.
pub fn make_room(socket: impl AsFd) -> Result<()> {
    set(socket, libc::SO_SNDBUF, i32::try_from(MAX_LENGTH).unwrap_or(i32::MAX))
}

fn set(socket: impl AsFd, option: i32, value: i32) -> Result<()> {
    // SAFETY: the option's value lives across the call.
    let done = unsafe {
        libc::setsockopt(
            socket.as_fd().as_raw_fd(),
            libc::SOL_SOCKET,
            option,
            (&raw const value).cast(),
            size_of::<i32>() as libc::socklen_t,
        )
    };
    check("setsockopt", i64::from(done))?;
    Ok(())
}

/// Receives the next message, if there is one; with `look` it stays where it is and brings no descriptors.
///
/// # Errors
/// `EAGAIN` when there is none.
pub fn receive(socket: impl AsFd, buffer: &mut [u8], look: bool) -> Result<Message> {
    let mut control = ControlBuffer([0; CONTROL]);
    let mut address = [0_u8; 128];
    let mut part = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
    // SAFETY: an all-zero msghdr is a valid one without parts.
    let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
    message.msg_name = address.as_mut_ptr().cast();
    message.msg_namelen = address.len() as libc::socklen_t;
    message.msg_iov = &raw mut part;
    message.msg_iovlen = 1;
    message.msg_control = control.0.as_mut_ptr().cast();
    // Credentials come first; without room for more no descriptors are made.
    // SAFETY: pure arithmetic.
    let credentials = unsafe { libc::CMSG_SPACE(size_of::<libc::ucred>() as u32) } as usize;
    message.msg_controllen = if look { credentials } else { control.0.len() };
    let flags = libc::MSG_DONTWAIT | libc::MSG_TRUNC | libc::MSG_CMSG_CLOEXEC;
    let flags = if look { flags | libc::MSG_PEEK } else { flags };
    let socket = socket.as_fd().as_raw_fd();
    // SAFETY: the parts point to live, exclusively borrowed memory of the lengths given.
    let got = unsafe { libc::recvmsg(socket, &raw mut message, flags) };
    let length = check("recvmsg", got as i64)?;
    let (mut descriptors, mut sender) = (Vec::new(), None);
    // SAFETY: the kernel has filled msg_control up to msg_controllen with well-formed headers; CMSG_* stay
    // inside that; each number is a new descriptor that only this message names.
    unsafe {
        let mut header = libc::CMSG_FIRSTHDR(&raw const message);
        while !header.is_null() {
            let data = libc::CMSG_DATA(header);
            let size = (*header).cmsg_len - libc::CMSG_LEN(0) as usize;
            match ((*header).cmsg_level, (*header).cmsg_type) {
                (libc::SOL_SOCKET, libc::SCM_RIGHTS) => {
                    for index in 0..size / size_of::<RawFd>() {
                        let number = data.cast::<RawFd>().add(index).read_unaligned();
                        descriptors.push(own(i64::from(number)));
                    }
                }
                (libc::SOL_SOCKET, libc::SCM_CREDENTIALS) if size >= size_of::<libc::ucred>() => {
                    let libc::ucred { pid, uid, gid } = data.cast::<libc::ucred>().read_unaligned();
                    sender = Some(Sender { pid: u32::try_from(pid).unwrap_or(0), uid, gid });
                }
                _ => {}
            }
            header = libc::CMSG_NXTHDR(&raw const message, header);
        }
    }
    let name = address.get(..message.msg_namelen as usize).and_then(crate::inet::unix_name);
    Ok(Message {
        length: usize::try_from(length).unwrap_or(0),
        name: name.unwrap_or_default(),
        sender,
        descriptors,
        cut: !look && message.msg_flags & libc::MSG_CTRUNC != 0,
    })
}

/// Sends a message to an address (as [`crate::inet::unix_address`] writes it), or to whom the socket is connected
/// to, as `sender`. Never waits.
///
/// # Errors
/// `EAGAIN` when the receiver's queue is full; `ESRCH`: there is no such process; `EPERM`: the caller may not speak
/// for others; and what else sendmsg(2) says.
pub fn send(
    socket: impl AsFd,
    address: Option<&[u8]>,
    bytes: &[u8],
    descriptors: &[BorrowedFd<'_>],
    sender: Option<Sender>,
) -> Result<()> {
    if descriptors.len() > MAX_DESCRIPTORS {
        return Err(SysError::new("sendmsg", libc::EINVAL));
    }
    let mut control = ControlBuffer([0; CONTROL]);
    let mut part = libc::iovec { iov_base: bytes.as_ptr() as *mut _, iov_len: bytes.len() };
    // SAFETY: an all-zero msghdr is a valid one without parts.
    let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
    if let Some(address) = address {
        message.msg_name = address.as_ptr().cast_mut().cast();
        message.msg_namelen = address.len() as libc::socklen_t;
    }
    message.msg_iov = &raw mut part;
    message.msg_iovlen = 1;
    let numbers: Vec<RawFd> = descriptors.iter().map(AsRawFd::as_raw_fd).collect();
    let who = sender.map(|sender| libc::ucred {
        pid: sender.pid.cast_signed(),
        uid: sender.uid,
        gid: sender.gid,
    });
    let rights = std::mem::size_of_val(numbers.as_slice()) as u32;
    let credentials = size_of::<libc::ucred>() as u32;
    // SAFETY: pure arithmetic.
    let space = |size: u32| unsafe { libc::CMSG_SPACE(size) } as usize;
    let space_of_rights = if numbers.is_empty() { 0 } else { space(rights) };
    message.msg_control = control.0.as_mut_ptr().cast();
    message.msg_controllen = space_of_rights + if who.is_some() { space(credentials) } else { 0 };
    // SAFETY: the control buffer is aligned, zeroed, and has room for both messages: a header of 16 bytes with
    // MAX_DESCRIPTORS numbers, filled up to 8, and one of 32 bytes; so headers and data lie inside it. The second
    // header begins where the space of the first one ends.
    unsafe {
        let mut at = control.0.as_mut_ptr();
        if !numbers.is_empty() {
            let header = at.cast::<libc::cmsghdr>();
            (*header).cmsg_level = libc::SOL_SOCKET;
            (*header).cmsg_type = libc::SCM_RIGHTS;
            (*header).cmsg_len = libc::CMSG_LEN(rights) as usize;
            let data = libc::CMSG_DATA(header).cast::<RawFd>();
            std::ptr::copy_nonoverlapping(numbers.as_ptr(), data, numbers.len());
            at = at.add(space_of_rights);
        }
        if let Some(who) = who {
            let header = at.cast::<libc::cmsghdr>();
            (*header).cmsg_level = libc::SOL_SOCKET;
            (*header).cmsg_type = libc::SCM_CREDENTIALS;
            (*header).cmsg_len = libc::CMSG_LEN(credentials) as usize;
            libc::CMSG_DATA(header).cast::<libc::ucred>().write_unaligned(who);
        }
    }
    let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
    // SAFETY: the message points to the parts above, which live through the call; the kernel only reads them.
    let sent = unsafe { libc::sendmsg(socket.as_fd().as_raw_fd(), &raw const message, flags) };
    check("sendmsg", sent as i64)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixDatagram;

    #[test]
    fn messages_come_with_name_sender_and_descriptors() {
        let name =
            |name: &str| format!("\0dvs-datagram-{}-{name}", std::process::id()).into_bytes();
        let [one, two] = [name("one"), name("two")];
        let [receiver, sender] = [&one, &two].map(|name| {
            let socket = UnixDatagram::unbound().unwrap();
            crate::inet::bind(&socket, &crate::inet::unix_address(name)).unwrap();
            socket
        });
        want_senders(&receiver).unwrap();
        make_room(&sender).unwrap();
        let mut buffer = vec![0; MAX_LENGTH];
        assert_eq!(receive(&receiver, &mut buffer, false).unwrap_err().errno, libc::EAGAIN);
        let (uid, gid) = crate::process::effective_ids();
        let own = Sender { pid: std::process::id(), uid, gid };
        let address = crate::inet::unix_address(&one);
        let with = [receiver.as_fd(), sender.as_fd(), receiver.as_fd()];
        send(&sender, Some(&address), b"hello", &with, Some(own)).unwrap();
        send(&sender, Some(&address), &[7; 300_000], &[], None).unwrap();
        for look in [true, true, false] {
            let message = receive(&receiver, &mut buffer[..3], look).unwrap();
            assert_eq!((message.length, &buffer[..3]), (5, &b"hel"[..]));
            assert_eq!(message.name, two);
            assert_eq!(message.sender, Some(own));
            assert_eq!(message.descriptors.len(), if look { 0 } else { 3 });
            assert!(!message.cut);
        }
        let message = receive(&receiver, &mut buffer, false).unwrap();
        assert_eq!((message.length, message.sender), (300_000, Some(own)));
        assert!(buffer[..300_000].iter().all(|byte| *byte == 7));
        let nobody = crate::inet::unix_address(&name("nobody"));
        let refused = send(&sender, Some(&nobody), b"x", &[], None).unwrap_err();
        assert_eq!(refused.errno, libc::ECONNREFUSED);
    }
}
