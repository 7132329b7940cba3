//! A FUSE server that stores nothing and answers at once: what a load costs before any work is done. It has
//! one file, `large`, which is all zeros, and the folders `calls` and `below`.

use anyhow::{Context, Result, ensure};
use dvs_sys::descriptor::set_nonblocking;
use dvs_sys::fuse::abi::{MAX_MINOR, init, open};
use dvs_sys::fuse::reply::{Attr, Body, Entry, Init};
use dvs_sys::fuse::{Device, Operation, Request, device};
use std::ffi::CString;
use std::os::fd::{AsFd, AsRawFd};
use std::process::Command;
use std::time::{Duration, Instant};

const KEPT: Duration = Duration::from_secs(3600);
const MAX_WRITE: u32 = 128 << 10;
/// The node of `large`.
const LARGE: u64 = 1 << 40;

/// Mounts one on `unpacked`, which takes a mount namespace of its own, and prints the milliseconds of each run of a line
/// of shell.
pub(crate) fn timed(command: &str, runs: u32, polls: bool) -> Result<()> {
    let device = Device::open()?;
    set_nonblocking(device.as_fd(), polls)?;
    let fd = device.as_fd().as_raw_fd();
    let options = format!("fd={fd},rootmode=40000,user_id=0,group_id=0,default_permissions");
    std::fs::create_dir_all("unpacked")?;
    dvs_sys::mount::mount(c"fuse", c"floor", c"unpacked", 0, &CString::new(options)?)?;
    std::thread::spawn(move || serve(&device));
    for _ in 0..runs {
        let started = Instant::now();
        let status = Command::new("sh").args(["-c", command]).status().context("sh")?;
        ensure!(status.success(), "{command}: {status}");
        println!("{:.2}", started.elapsed().as_secs_f64() * 1e3);
    }
    Ok(())
}

/// Nodes with odd numbers are directories.
fn attr(node: u64) -> Attr {
    let mode = if node % 2 == 1 { libc::S_IFDIR | 0o755 } else { libc::S_IFREG | 0o644 };
    let size = if node == LARGE { crate::files::LARGE } else { 0 };
    Attr { ino: node, mode, links: 1, size, ..Attr::default() }
}

fn entry(node: u64) -> Entry {
    Entry { node, generation: 0, name_valid: KEPT, attr_valid: KEPT, attr: attr(node) }
}

fn serve(device: &Device) {
    let (mut buffer, mut body, mut next) = (vec![0; 2 * MAX_WRITE as usize], Body::new(), 0);
    let zeros = vec![0; MAX_WRITE as usize];
    loop {
        let length = match device.read(&mut buffer) {
            Ok(length) => length,
            Err(error) if device::is_over(&error) => return,
            Err(_) => continue,
        };
        let Some(Request { header, operation }) = Request::decode(&buffer[..length], false) else {
            return;
        };
        body.clear();
        next += 2;
        let answer = match operation {
            Some(Operation::Init { minor, .. }) => Ok(body.init(&Init {
                minor: minor.min(MAX_MINOR),
                flags: init::BIG_WRITES | init::HANDLE_KILLPRIV_V2,
                max_write: MAX_WRITE,
                max_readahead: MAX_WRITE,
                ..Init::default()
            })),
            Some(Operation::Forget { .. } | Operation::BatchForget { .. }) => continue,
            Some(Operation::Lookup { name: b"large" }) => Ok(body.entry(&entry(LARGE))),
            Some(Operation::Lookup { name: b"calls" }) => Ok(body.entry(&entry(LARGE + 1))),
            Some(Operation::Lookup { name: b"below" }) => Ok(body.entry(&entry(LARGE + 3))),
            Some(Operation::Open { .. }) => Ok(body.open(0, open::KEEP_CACHE)),
            Some(Operation::Read(read)) => {
                let _ =
                    device.reply(header.unique, 0, &zeros[..zeros.len().min(read.size as usize)]);
                continue;
            }
            Some(Operation::Lookup { .. }) => Err(libc::ENOENT),
            Some(Operation::GetAttr { .. } | Operation::SetAttr(_)) => {
                Ok(body.attr_out(KEPT, &attr(header.node)))
            }
            Some(Operation::MkDir { .. }) => Ok(body.entry(&entry(next + 1))),
            Some(Operation::Create { .. }) => Ok(body.entry(&entry(next)).open(0, open::DIRECT_IO)),
            Some(Operation::Write { data, .. }) => Ok(body.size(data.len() as u32)),
            Some(
                Operation::Flush { .. } | Operation::Release { .. } | Operation::Unlink { .. },
            ) => Ok(&mut body),
            // After ENOSYS a kernel would not ask again, which no server that has such attributes can afford.
            Some(Operation::GetXattr { .. }) => Err(libc::ENODATA),
            _ => Err(libc::ENOSYS),
        };
        // If the mount is gone, the next read says so.
        let _ = match answer {
            Ok(body) => device.reply(header.unique, 0, body.bytes()),
            Err(errno) => device.reply(header.unique, errno, &[]),
        };
    }
}
