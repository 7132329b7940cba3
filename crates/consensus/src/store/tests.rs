use super::*;
use crate::machine::StateMachine;
use crate::{Proposal, RequestId};
use openraft::storage::RaftLogStorageExt;
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{Entry, StorageError};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use redb::{BackendError, StorageBackend};
use tempfile::TempDir;

const SECTOR: usize = 512;

/// Concatenates the commands.
#[derive(Default)]
struct Tape(Mutex<Vec<u8>>);

impl Machine for Tape {
    fn apply(&self, command: &[u8]) -> io::Result<Vec<u8>> {
        lock(&self.0).extend(command);
        Ok(self.save())
    }

    fn save(&self) -> Vec<u8> {
        lock(&self.0).clone()
    }

    fn load(&self, saved: &[u8]) -> io::Result<()> {
        *lock(&self.0) = saved.to_vec();
        Ok(())
    }
}

fn entry(index: u64, id: Option<RequestId>, term: Option<u64>, command: &[u8]) -> EntryOf<Types> {
    let log_id = LogId::new(VoteOf::<Types>::new(2, 1).leader_id, index);
    Entry { log_id, payload: EntryPayload::Normal(Proposal { id, term, command: command.into() }) }
}

struct InFile;

impl StoreBuilder<Types, Store, StateMachine, TempDir> for InFile {
    async fn build(&self) -> Result<(TempDir, Store, StateMachine), StorageError<Types>> {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(Some(&folder.path().join("log"))).unwrap();
        Ok((
            folder,
            store.clone(),
            StateMachine::open(store, Arc::new(Tape::default())).await.unwrap(),
        ))
    }
}

#[tokio::test]
async fn the_store_passes_openrafts_suite() {
    Box::pin(Suite::test_all(InFile)).await.unwrap();
}

#[test]
fn a_request_takes_effect_once_and_only_in_its_term() {
    let id = |sequence, oldest_pending| Some(RequestId { session: 7, sequence, oldest_pending });
    let (tape, mut applied) = (Tape::default(), Applied::default());
    for (id, term, command, result) in [
        (id(1, 1), None, "a", Some("a")),
        (id(2, 1), Some(1), "x", None),
        (id(2, 1), Some(2), "b", Some("ab")),
        (id(1, 1), None, "a", Some("a")),
        (id(3, 3), None, "c", Some("abc")),
        (id(2, 1), None, "b", None),
        (None, None, "d", Some("abcd")),
    ] {
        assert_eq!(
            applied.apply(entry(1, id, term, command.as_bytes()), &tape).unwrap(),
            result.map(Vec::from)
        );
        applied = Applied::load(&applied.snapshot(&tape.save()), &tape).unwrap();
    }
}

/// A disk that fails after some writes, and distinguishes synced sectors from cached ones.
#[derive(Debug, Clone, Default)]
struct Disk(Arc<Mutex<Sectors>>);

#[derive(Debug, Default)]
struct Sectors {
    cached: Vec<u8>,
    synced: Vec<u8>,
    writes_left: Option<u32>,
}

impl Disk {
    fn change(&self, change: impl FnOnce(&mut Sectors)) -> Result<(), BackendError> {
        let mut sectors = lock(&self.0);
        if let Some(left) = &mut sectors.writes_left {
            *left = left.checked_sub(1).ok_or(io::Error::from(io::ErrorKind::StorageFull))?;
        }
        change(&mut sectors);
        Ok(())
    }

    /// Each unsynced sector either reaches the disk or does not.
    fn cut_power(&self, random: &mut StdRng) {
        let Sectors { cached, synced, writes_left } = &mut *lock(&self.0);
        synced.resize(cached.len(), 0);
        for (old, new) in synced.chunks_mut(SECTOR).zip(cached.chunks(SECTOR)) {
            if random.random() {
                old.copy_from_slice(new);
            }
        }
        cached.clone_from(synced);
        *writes_left = None;
    }
}

impl StorageBackend for Disk {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(lock(&self.0).cached.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(io::Read::read_exact(
            &mut lock(&self.0).cached.get(offset as usize..).unwrap_or_default(),
            out,
        )?)
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        self.change(|sectors| sectors.cached.resize(length as usize, 0))
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.change(|sectors| sectors.synced = sectors.cached.clone())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.change(|sectors| sectors.cached[offset as usize..][..data.len()].copy_from_slice(data))
    }
}

#[tokio::test]
async fn torn_writes_lose_no_acknowledged_entry() {
    for seed in 0..if std::env::var_os("DVS_TEST_FULL").is_some() { 200 } else { 8 } {
        let (mut random, disk) = (StdRng::seed_from_u64(seed), Disk::default());
        let open =
            || Store::open_with(|builder| builder.create_with_backend(disk.clone())).unwrap();
        let (mut store, mut acknowledged) = (open(), Vec::new());
        store.reset(1, 1, Some(&[])).await.unwrap();
        for _ in 0..5 {
            lock(&disk.0).writes_left = Some(random.random_range(0..60));
            let unacknowledged = loop {
                let command = vec![random.random(); random.random_range(1..3000)];
                let next = entry(store.position().unwrap().1 + 1, None, None, &command);
                match store.blocking_append([next]).await {
                    Ok(()) => acknowledged.extend(command),
                    Err(_) => break command,
                }
            };
            store.close();
            let reported = store.writes();
            disk.cut_power(&mut random);
            store = open();
            assert!(reported > 0 && store.writes() >= reported, "seed {seed}");
            let tape = Tape::default();
            assert_eq!(store.replay(&tape).unwrap(), [store.replica()]);
            let found = tape.save();
            assert!(
                found == acknowledged || found == [acknowledged, unacknowledged].concat(),
                "seed {seed}"
            );
            acknowledged = found;
        }
    }
}

/// The log stores openraft's types, so a new version of openraft must not change their encoding.
#[test]
fn the_encoding_is_that_of_format_1() {
    let id = RequestId { session: 7, sequence: 8, oldest_pending: 6 };
    let voters = Membership::new_with_defaults(vec![[1].into()], [4]);
    let command = entry(5, Some(id), Some(2), &[9]);
    let entries = [Entry { payload: EntryPayload::Membership(voters), ..command }, command];
    let (tape, mut applied) = (Tape::default(), Applied::default());
    entries.iter().for_each(|entry| drop(applied.apply(entry.clone(), &tape)));
    let stored = [
        encode(&VoteOf::<Types>::new_committed(2, 1)),
        encode(&entries),
        applied.snapshot(&tape.save()),
    ];
    let hex = |bytes: Vec<u8>| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    assert_eq!(
        stored.map(hex),
        [
            "020101",
            "02010502010101020104020105010107080601020109",
            "010201050102010501010102010401070506010801090109"
        ]
    );
}
