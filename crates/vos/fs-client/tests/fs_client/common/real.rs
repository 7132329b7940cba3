//! The real server behind an in-process transport.

use dvs_fs::messages::{ClientId, Notice, Operation, Reply, Request};
use dvs_fs::tree::Tree;
use dvs_fs::tree::host::HostTree;
use dvs_fs::{FileServer, IdMap, Image, Notifier, Share, ShareMode, SystemClock, TreeConfig};
use dvs_fs_client::{Client, FsTransport, TransportError};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

/// The clients of a server, by their identity.
#[derive(Default)]
pub struct Clients {
    all: Mutex<HashMap<ClientId, Weak<Client>>>,
    /// Clients that did not obey in time; there must be none.
    pub fenced: AtomicU64,
}

impl Notifier for Clients {
    fn notify(&self, client: ClientId, notice: Notice) {
        let client = self.all.lock().unwrap().get(&client).and_then(Weak::upgrade);
        if let Some(client) = client {
            client.deliver(notice);
        }
    }

    fn fenced(&self, _: ClientId) {
        self.fenced.fetch_add(1, Ordering::Relaxed);
    }
}

/// The server.
pub struct Real {
    pub server: FileServer,
    pub clients: Arc<Clients>,
    /// Requests for locks so far.
    pub locks: AtomicU64,
    /// Requests that read or set an access control list so far.
    pub acls: AtomicU64,
    /// Requests that look a name up so far, and those that make a file or directory.
    pub lookups: AtomicU64,
    pub makes: AtomicU64,
    /// Round trips so far that a program has waited for.
    pub trips: AtomicU64,
    /// What clients have held back is refused with `EDQUOT`.
    pub over_quota: AtomicBool,
}

impl Real {
    pub fn new(tree: Arc<dyn Tree>) -> Arc<Real> {
        let clients = Arc::<Clients>::default();
        let clock = Arc::new(SystemClock);
        let server = FileServer::with_tree(tree, clock, Arc::clone(&clients) as _);
        let (locks, acls, lookups, makes, trips, over_quota) = Default::default();
        Arc::new(Real { server, clients, locks, acls, lookups, makes, trips, over_quota })
    }

    /// The tree that a configuration describes.
    pub fn host(config: &TreeConfig) -> Arc<Real> {
        Real::new(Arc::new(HostTree::open(config).unwrap()))
    }

    pub fn join(&self, client: &Arc<Client>) {
        self.clients.all.lock().unwrap().insert(client.id(), Arc::downgrade(client));
    }

    /// A tree with an empty image that shares `/mnt/share` as `share`.
    pub fn sharing() -> Arc<Real> {
        for folder in ["/mnt/image", "/mnt/upper", "/mnt/share"] {
            std::fs::create_dir(folder).unwrap();
        }
        let mode = ShareMode::ReadWrite;
        Real::host(&TreeConfig {
            kept: false,
            image: Image::Directory("/mnt/image".into()),
            layers: Vec::new(),
            upper: "/mnt/upper".into(),
            shares: vec![Share { host: "/mnt/share".into(), path: "/share".into(), mode }],
            ids: IdMap::Identity,
            hidden: Vec::new(),
            hostname: "dc".into(),
            name_server: None,
        })
    }

    fn send(&self, request: Request) -> Receiver<Reply> {
        if matches!(request.operation, Operation::SetLock { .. }) {
            self.locks.fetch_add(1, Ordering::Relaxed);
        }
        if let Operation::GetXattr { name, .. } | Operation::SetXattr { name, .. } =
            &request.operation
            && dvs_fs::acl::is_acl(name)
        {
            self.acls.fetch_add(1, Ordering::Relaxed);
        }
        if let Operation::Lookup { .. } = request.operation {
            self.lookups.fetch_add(1, Ordering::Relaxed);
        }
        if let Operation::Create { .. } | Operation::MakeDirectory { .. } = request.operation {
            self.makes.fetch_add(1, Ordering::Relaxed);
        }
        let (sender, receiver) = channel();
        if matches!(request.operation, Operation::WriteBack { .. })
            && self.over_quota.load(Ordering::Relaxed)
        {
            sender.send(Reply::new(request.sequence, Err(libc::EDQUOT))).unwrap();
            return receiver;
        }
        let sink = Box::new(move |reply| drop(sender.send(reply)));
        self.server.handle(request, sink);
        receiver
    }
}

impl FsTransport for Real {
    fn call(&self, request: Request) -> Result<Reply, TransportError> {
        self.call_all(vec![request]).remove(0)
    }

    fn call_all(&self, requests: Vec<Request>) -> Vec<Result<Reply, TransportError>> {
        use Operation::{Forget, RecallDone, Release};
        if !matches!(requests[0].operation, Forget { .. } | RecallDone { .. } | Release { .. }) {
            self.trips.fetch_add(1, Ordering::Relaxed);
        }
        let sent: Vec<_> = requests.into_iter().map(|request| self.send(request)).collect();
        // A session that ended answers nothing any more.
        let reply = |it: Receiver<_>| it.recv_timeout(Duration::from_secs(100));
        sent.into_iter().map(|it| reply(it).map_err(|_| TransportError::Gone)).collect()
    }

    fn post(&self, request: Request) {
        self.server.handle(request, Box::new(drop));
    }
}
