//! The network between virtual machines: a frame goes to the machine that it addresses, or else to
//! all others, unless a cable is out. Frames are datagrams on unix sockets, as QEMU's `dgram` network sends them.

use anyhow::Context;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Longest frame that is passed on.
const MAX_FRAME: usize = 65_536;
/// A machine's MAC address is this prefix and its number.
const MAC_PREFIX: [u8; 5] = [0x52, 0x54, 0x00, 0x78, 0x00];
/// How often a port's thread looks whether the hub is gone.
const LOOK: Duration = Duration::from_millis(200);

/// One port of the hub.
#[derive(Debug)]
struct Port {
    socket: UnixDatagram,
    machine: PathBuf,
    connected: AtomicBool,
}

/// A hub with a port for each machine. It works until it is dropped.
#[derive(Debug)]
pub struct Hub {
    folder: PathBuf,
    ports: Arc<Vec<Port>>,
    over: Arc<AtomicBool>,
    threads: Vec<std::thread::JoinHandle<()>>,
}

impl Hub {
    /// A hub whose sockets lie in `folder`.
    ///
    /// # Errors
    /// When its sockets cannot be made.
    pub fn new(folder: &Path, machines: usize) -> anyhow::Result<Hub> {
        let ports = (1..=machines)
            .map(|number| {
                let socket = UnixDatagram::bind(folder.join(format!("hub{number}")))
                    .context("cannot make a port of the hub")?;
                socket.set_read_timeout(Some(LOOK))?;
                // A machine that does not read loses frames, as on a real network.
                let machine = folder.join(format!("nic{number}"));
                Ok(Port { socket, machine, connected: AtomicBool::new(true) })
            })
            .collect::<anyhow::Result<Vec<Port>>>()?;
        let (ports, over) = (Arc::new(ports), Arc::new(AtomicBool::new(false)));
        let threads = (0..machines)
            .map(|port| {
                let (ports, over) = (Arc::clone(&ports), Arc::clone(&over));
                std::thread::spawn(move || forward(&ports, port, &over))
            })
            .collect();
        Ok(Hub { folder: folder.to_owned(), ports, over, threads })
    }

    /// QEMU's words for the network card of a machine, counted from 1.
    #[must_use]
    pub fn card(&self, number: usize) -> [String; 4] {
        let socket = |name: &str| self.folder.join(format!("{name}{number}")).display().to_string();
        let network = format!(
            "dgram,id=net,local.type=unix,local.path={},remote.type=unix,remote.path={}",
            socket("nic"),
            socket("hub")
        );
        let prefix = MAC_PREFIX.map(|byte| format!("{byte:02x}")).join(":");
        let device = format!("virtio-net-pci,netdev=net,mac={prefix}:{number:02x}");
        ["-netdev".into(), network, "-device".into(), device]
    }

    /// Takes the cable of a machine out, or puts it in again.
    pub fn cable(&self, number: usize, connected: bool) {
        if let Some(port) = number.checked_sub(1).and_then(|index| self.ports.get(index)) {
            port.connected.store(connected, Ordering::Relaxed);
        }
    }
}

impl Drop for Hub {
    fn drop(&mut self) {
        self.over.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

fn forward(ports: &[Port], own: usize, over: &AtomicBool) {
    let Some(port) = ports.get(own) else { return };
    let mut frame = vec![0; MAX_FRAME];
    while !over.load(Ordering::Relaxed) {
        let Ok(length) = port.socket.recv(&mut frame) else { continue };
        if !port.connected.load(Ordering::Relaxed) {
            continue;
        }
        let frame = &frame[..length];
        let addressed = frame.strip_prefix(&MAC_PREFIX).and_then(<[u8]>::first);
        for (index, other) in ports.iter().enumerate() {
            let is_wanted = addressed.is_none_or(|number| usize::from(*number) == index + 1);
            if index != own && is_wanted && other.connected.load(Ordering::Relaxed) {
                let _ = other.socket.send_to(frame, &other.machine);
            }
        }
    }
}
