use super::sweep::MAX_ROUNDS;
use super::*;
use crate::{ClientOptions, FsTransport, Invalidator, TransportError};
use dvs_fs::messages::{ClientId, Entry, Lease, Outcome, Reply, Request};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

const FILE: InodeId = InodeId { number: 7, generation: 0 };
const TAKE: Operation = Operation::TakeToken { inode: FILE };
const GIVE: Operation = Operation::ReturnToken { inode: FILE };

/// A server that grants everything, and a kernel with two page caches for [`FILE`].
#[derive(Default)]
struct Mock {
    client: OnceLock<Weak<Client>>,
    requests: Mutex<Vec<Operation>>,
    /// The cache of each range that was dropped.
    dropped: Mutex<Vec<u64>>,
    /// Programs touch the file during every round of a sweep.
    is_restless: AtomicBool,
    /// The results of those faults.
    faults: Mutex<Vec<Result<(), i32>>>,
}

impl FsTransport for Mock {
    fn call(&self, request: Request) -> Result<Reply, TransportError> {
        if let Operation::Hello { .. } = request.operation {
            let (name_lease, attributes_lease) = (Lease::NONE, Lease::NONE);
            let root = Entry { attributes: None, name_lease, in_kernel: false, attributes_lease };
            let welcome = Outcome::Welcome { root, server_incarnation: 1 };
            return Ok(Reply::new(request.sequence, Ok(welcome)));
        }
        self.requests.lock().unwrap().push(request.operation);
        Ok(Reply::new(request.sequence, Ok(Outcome::Done)))
    }

    fn post(&self, _: Request) {}
}

impl Invalidator for Mock {
    fn attributes(&self, _: InodeId) {}

    fn name(&self, _: InodeId, _: &[u8]) {}

    fn content(&self, _: InodeId) {}

    fn page_caches(&self, _: InodeId) -> Vec<u64> {
        vec![1, 2]
    }

    fn drop_pages(&self, _: InodeId, cache: u64, _: Range<u64>) {
        self.dropped.lock().unwrap().push(cache);
        if !self.is_restless.load(Ordering::Relaxed) {
            return;
        }
        let client = self.client.get().and_then(Weak::upgrade).unwrap();
        if let Token::Sweeping(sweep) =
            &mut client.mapped.lock().files.get_mut(&FILE).unwrap().token
            && sweep.round == 2
        {
            // The pauses of the rounds in between would add up to 20 s.
            sweep.round = MAX_ROUNDS;
        }
        self.faults.lock().unwrap().push(fault(&client, cache));
    }
}

fn connect() -> (Arc<Client>, Arc<Mock>) {
    let (mock, id) = (Arc::<Mock>::default(), ClientId { node: 1, incarnation: 1 });
    let client = Client::connect(Arc::clone(&mock) as _, id, ClientOptions::default()).unwrap();
    mock.client.set(Arc::downgrade(&client)).unwrap();
    client.add_invalidator(Arc::clone(&mock) as _);
    (client, mock)
}

fn fault(client: &Client, node: u64) -> Result<(), i32> {
    let pages = Pages { cache: PageCache { mount: 0, node }, range: 0..4096 };
    client.fill_pages(FILE, (pages, Fill::Read), || Ok(()))
}

#[test]
fn faults_that_spoil_every_sweep_fail_in_the_end_and_the_token_goes() {
    let (client, mock) = connect();
    client.count_as_mapped(FILE, || false);
    fault(&client, 1).unwrap();
    mock.is_restless.store(true, Ordering::Relaxed);
    client.release_pages(FILE);
    assert_eq!(*mock.faults.lock().unwrap(), [Ok(()), Ok(()), Err(libc::EIO)]);
    assert_eq!(fault(&client, 1), Ok(()));
    assert_eq!(*mock.requests.lock().unwrap(), [TAKE, GIVE, TAKE]);
}

#[test]
fn clean_pages_need_no_token_and_are_dropped_before_a_writable_mapping() {
    let (client, mock) = connect();
    fault(&client, 1).unwrap();
    assert_eq!(*mock.requests.lock().unwrap(), []);
    client.count_as_mapped(FILE, || true);
    assert_eq!(*mock.dropped.lock().unwrap(), [1, 2]);
    fault(&client, 1).unwrap();
    assert_eq!(*mock.requests.lock().unwrap(), [GIVE, TAKE]);
}

#[test]
fn two_page_caches_of_one_node_take_turns() {
    let (client, mock) = connect();
    client.count_as_mapped(FILE, || false);
    fault(&client, 1).unwrap();
    fault(&client, 2).unwrap();
    drop(client.bypass_pages(FILE, PageCache { mount: 0, node: 2 }));
    assert_eq!(*mock.dropped.lock().unwrap(), [1]);
    assert_eq!(*mock.requests.lock().unwrap(), [TAKE, GIVE, TAKE]);
    drop(client.bypass_pages(FILE, PageCache { mount: 0, node: 1 }));
    assert_eq!(*mock.dropped.lock().unwrap(), [1, 2]);
}
