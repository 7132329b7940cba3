//! Attached descriptions without an offset: pipes that programs of several nodes read.
//!
//! The kernel asks for each read when a program really reads, with its length, and for each `poll`;
//! so such a file can be read by many, on all nodes, as natively.

use super::attached::AttachedFile;
use super::serve::{Answer, Served, Session};
use crate::attach::Wake;
use dvs_sys::fuse::abi::{flag, open};
use dvs_sys::fuse::reply::Body;
use dvs_sys::fuse::request::PollArguments;
use dvs_sys::fuse::{Device, Header};
use std::sync::Arc;

/// What files without streams answer: always ready.
const READY: u32 = (libc::POLLIN | libc::POLLOUT | libc::POLLRDNORM | libc::POLLWRNORM) as u32;

impl AttachedFile {
    /// How the kernel treats it.
    pub(super) fn open_flags(&self) -> u32 {
        if self.is_for_mapping_only() {
            open::KEEP_CACHE | open::STREAM | open::NONSEEKABLE
        } else if self.description.is_stream() || self.is_unseekable() {
            open::DIRECT_IO | open::STREAM | open::NONSEEKABLE
        } else {
            open::DIRECT_IO
        }
    }
}

impl Session {
    /// `read` of a stream.
    pub(super) fn receive_attached(
        self: &Arc<Self>,
        device: &Arc<Device>,
        h: &Header,
        file: Arc<AttachedFile>,
        length: u32,
        flags: u32,
    ) -> Served {
        let wait = flags & libc::O_NONBLOCK.cast_unsigned() == 0;
        self.on_description(device, h, file, wait, move |file, call, wait| {
            let mut data = file.description.receive(call, length, wait)?;
            data.truncate(length as usize);
            Ok(data)
        })
    }

    /// `write` of a stream.
    pub(super) fn send_attached(
        self: &Arc<Self>,
        device: &Arc<Device>,
        h: &Header,
        file: Arc<AttachedFile>,
        data: &[u8],
        flags: u32,
    ) -> Served {
        let (data, wait) = (data.to_vec(), flags & libc::O_NONBLOCK.cast_unsigned() == 0);
        let (session, thread) = (Arc::clone(self), h.pid);
        self.hooks.changing(thread);
        self.on_description(device, h, file, wait, move |file, call, wait| {
            let sent = file.description.send(call, &data, wait);
            if sent == Err(libc::EPIPE) {
                session.hooks.broken_pipe(thread);
            }
            let mut body = Body::new();
            body.size(sent?);
            Ok(body.bytes().to_vec())
        })
    }

    /// `poll`, `select`, `epoll`. Never `ENOSYS`: the kernel would not ask again for any file.
    pub(super) fn poll(
        self: &Arc<Self>,
        device: &Arc<Device>,
        h: &Header,
        asked: PollArguments,
        body: &mut Body,
    ) -> Served {
        let file = self.attached.get(asked.handle).filter(|file| file.description.is_stream());
        let Some(file) = file else {
            body.size(READY & asked.events);
            return Ok(Answer::Body);
        };
        let wake = (asked.flags & flag::POLL_SCHEDULE_NOTIFY != 0).then(|| {
            let (device, number) = (Arc::clone(device), asked.kernel_handle);
            let wake = Box::new(move || {
                // Fails only with the mount.
                let _ = device.wake_pollers(number);
            });
            Wake { number, wake }
        });
        self.on_description(device, h, file, false, move |file, _, _| {
            let mut body = Body::new();
            body.size(file.description.poll(asked.events, wake)?);
            Ok(body.bytes().to_vec())
        })
    }
}
