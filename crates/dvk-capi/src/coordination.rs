//! Keys, leases, locks, elections and groups.

use crate::cancel::covered;
use crate::errors::{Failure, NOT_FOUND};
use crate::{borrow, bytes, free, null, run, run_int, text, time};
use dvs_dvk::Attached;
use dvs_dvk::coordination::{Client, Delivery, EventKind, Group, Lease, Lock, PutOptions, Watch};
use std::ffi::{c_char, c_int, c_void};
use std::mem::MaybeUninit;
use std::sync::{Mutex, PoisonError};

const VALUE: u32 = 0;
const DELETED: u32 = 1;
const VIEW: u32 = 2;
const MULTICAST: u32 = 3;

/// `dvk_item`.
#[repr(C)]
pub struct CItem {
    kind: u32,
    reserved: u32,
    revision: u64,
    sender: u64,
    key: *const u8,
    data: *const u8,
    length: usize,
    members: *const u64,
    member_count: usize,
    owner: Option<Box<Content>>,
}

/// What an item points to.
#[derive(Default)]
struct Content {
    key: String,
    data: Vec<u8>,
    members: Vec<u64>,
}

impl CItem {
    fn new(kind: u32, revision: u64, mut content: Content) -> CItem {
        content.key.push('\0');
        content.data.push(0);
        CItem {
            kind,
            reserved: 0,
            revision,
            sender: 0,
            key: content.key.as_ptr(),
            data: content.data.as_ptr(),
            length: content.data.len() - 1,
            members: content.members.as_ptr(),
            member_count: content.members.len(),
            owner: Some(Box::new(content)),
        }
    }

    fn value(revision: u64, key: String, data: Vec<u8>) -> CItem {
        CItem::new(VALUE, revision, Content { key, data, members: Vec::new() })
    }
}

/// The place for a result. It is checked before the operation, whose result would otherwise be lost.
///
/// # Safety
/// The crate's promise about pointers.
unsafe fn place<'a, T>(pointer: *mut T) -> Result<&'a mut MaybeUninit<T>, Failure> {
    // SAFETY: null, or room for one value that nobody else uses during the call.
    unsafe { pointer.cast::<MaybeUninit<T>>().as_mut() }
        .ok_or_else(|| null("the place of the result"))
}

fn missing(key: &str) -> Failure {
    Failure::new(NOT_FOUND, format!("there is no key {key}"))
}

/// Frees an item's content. A second call does nothing.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_item_free(item: *mut CItem) {
    // SAFETY: the caller guarantees the pointers.
    if let Some(item) = unsafe { item.as_mut() } {
        item.owner = None;
    }
}

/// Connects to the container's key space.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_kv_open(dc: *const Attached, kv: *mut Box<Client>) -> c_int {
    run_int(|| {
        // SAFETY: the caller guarantees the pointers.
        let (dc, kv) = unsafe { (borrow(dc, "the container")?, place(kv)?) };
        kv.write(Box::new(covered(|| Client::new(dc))?));
        Ok(())
    })
}

/// Frees the connection.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_kv_close(kv: *mut Client) {
    // SAFETY: the caller guarantees the pointers.
    unsafe { free(kv) }
}

/// Reads a key.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_kv_get(
    kv: *const Client,
    key: *const c_char,
    item: *mut CItem,
) -> c_int {
    run_int(|| {
        // SAFETY: the caller guarantees the pointers.
        let (kv, key, item) =
            unsafe { (borrow(kv, "the store")?, text(key, "the key")?, place(item)?) };
        let entry = covered(|| kv.get(key))?.ok_or_else(|| missing(key))?;
        item.write(CItem::value(entry.revision, entry.key, entry.value));
        Ok(())
    })
}

/// Stores a value.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_kv_put(
    kv: *const Client,
    key: *const c_char,
    data: *const u8,
    length: usize,
    if_revision: i64,
    lease: *const Lease,
) -> i64 {
    run(|| {
        // SAFETY: the caller guarantees the pointers.
        let (kv, key, data, lease) = unsafe {
            (borrow(kv, "the store")?, text(key, "the key")?, bytes(data, length)?, lease.as_ref())
        };
        let options =
            PutOptions { if_revision: if_revision.try_into().ok(), lease: lease.map(Lease::id) };
        Ok(covered(|| kv.put_with(key, data, options))?.cast_signed())
    })
}

/// Deletes a key.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_kv_delete(
    kv: *const Client,
    key: *const c_char,
    if_revision: i64,
) -> c_int {
    run_int(|| {
        // SAFETY: the caller guarantees the pointers.
        let (kv, key) = unsafe { (borrow(kv, "the store")?, text(key, "the key")?) };
        covered(|| kv.delete(key, if_revision.try_into().ok()))?
            .then_some(())
            .ok_or_else(|| missing(key))
    })
}

/// Visits the keys with a prefix.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_kv_list(
    kv: *const Client,
    prefix: *const c_char,
    visit: Option<extern "C" fn(&CItem, *mut c_void)>,
    context: *mut c_void,
) -> i64 {
    run(|| {
        // SAFETY: the caller guarantees the pointers.
        let (kv, prefix) = unsafe { (borrow(kv, "the store")?, text(prefix, "the prefix")?) };
        let (entries, revision) = covered(|| kv.list(prefix))?;
        if let Some(visit) = visit {
            for entry in entries {
                visit(&CItem::value(entry.revision, entry.key, entry.value), context);
            }
        }
        Ok(revision.cast_signed())
    })
}

/// Starts a watch.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_watch_open(
    kv: *const Client,
    prefix: *const c_char,
    after: u64,
    watch: *mut Box<Mutex<Watch>>,
) -> c_int {
    run_int(|| {
        // SAFETY: the caller guarantees the pointers.
        let (kv, prefix, watch) =
            unsafe { (borrow(kv, "the store")?, text(prefix, "the prefix")?, place(watch)?) };
        watch.write(Box::new(Mutex::new(kv.watch(prefix, after))));
        Ok(())
    })
}

/// Waits for the next change.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_watch_next(
    watch: *const Mutex<Watch>,
    item: *mut CItem,
    timeout: i64,
) -> c_int {
    run_int(|| {
        // SAFETY: the caller guarantees the pointers.
        let (watch, item) = unsafe { (borrow(watch, "the watch")?, place(item)?) };
        let event =
            covered(|| watch.lock().unwrap_or_else(PoisonError::into_inner).next(time(timeout)))?;
        let kind = if event.kind == EventKind::Deleted { DELETED } else { VALUE };
        item.write(CItem { kind, ..CItem::value(event.revision, event.key, event.value) });
        Ok(())
    })
}

/// Ends a watch.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_watch_close(watch: *mut Mutex<Watch>) {
    // SAFETY: the caller guarantees the pointers.
    unsafe { free(watch) }
}

/// Creates a lease.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_lease_grant(
    kv: *const Client,
    ttl: i64,
    lease: *mut Box<Lease>,
) -> c_int {
    run_int(|| {
        // SAFETY: the caller guarantees the pointers.
        let (kv, lease) = unsafe { (borrow(kv, "the store")?, place(lease)?) };
        lease.write(Box::new(covered(|| kv.lease(time(ttl)))?));
        Ok(())
    })
}

/// The milliseconds for which a lease is certain to last.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_lease_remaining(lease: *const Lease) -> i64 {
    run(|| {
        // SAFETY: the caller guarantees the pointers.
        let lease = unsafe { borrow(lease, "the lease")? };
        Ok(lease.remaining().as_millis() as i64)
    })
}

/// Ends a lease.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_lease_revoke(lease: *mut Lease) {
    // SAFETY: the caller guarantees the pointers.
    unsafe { free(lease) }
}

/// Waits for a lock.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_lock_acquire(
    kv: *const Client,
    name: *const c_char,
    ttl: i64,
    timeout: i64,
    lock: *mut Box<Lock>,
) -> i64 {
    run(|| {
        // SAFETY: the caller guarantees the pointers.
        let (kv, name, lock) =
            unsafe { (borrow(kv, "the store")?, text(name, "the name")?, place(lock)?) };
        let held = covered(|| kv.lock(name, time(ttl), time(timeout)))?;
        Ok(lock.write(Box::new(held)).token().cast_signed())
    })
}

/// Waits to lead an election.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_campaign(
    kv: *const Client,
    name: *const c_char,
    data: *const u8,
    length: usize,
    ttl: i64,
    timeout: i64,
    lock: *mut Box<Lock>,
) -> i64 {
    run(|| {
        // SAFETY: the caller guarantees the pointers.
        let (kv, name, data, lock) = unsafe {
            (borrow(kv, "the store")?, text(name, "the name")?, bytes(data, length)?, place(lock)?)
        };
        let held = covered(|| kv.campaign(name, data, time(ttl), time(timeout)))?;
        Ok(lock.write(Box::new(held)).token().cast_signed())
    })
}

/// Reads an election's leader.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_leader(
    kv: *const Client,
    name: *const c_char,
    item: *mut CItem,
) -> c_int {
    run_int(|| {
        // SAFETY: the caller guarantees the pointers.
        let (kv, name, item) =
            unsafe { (borrow(kv, "the store")?, text(name, "the name")?, place(item)?) };
        let leader = covered(|| kv.leader(name))?
            .ok_or_else(|| Failure::new(NOT_FOUND, format!("election {name} has no candidate")))?;
        item.write(CItem::value(leader.token, name.into(), leader.value));
        Ok(())
    })
}

/// The milliseconds for which a lock is certain to be held.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_lock_remaining(lock: *const Lock) -> i64 {
    run(|| {
        // SAFETY: the caller guarantees the pointers.
        let lock = unsafe { borrow(lock, "the lock")? };
        Ok(lock.remaining().as_millis() as i64)
    })
}

/// Releases a lock, or resigns from an election.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_lock_release(lock: *mut Lock) {
    // SAFETY: the caller guarantees the pointers.
    unsafe { free(lock) }
}

/// Joins a group.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_group_join(
    kv: *const Client,
    name: *const c_char,
    ttl: i64,
    group: *mut Box<Group>,
) -> i64 {
    run(|| {
        // SAFETY: the caller guarantees the pointers.
        let (kv, name, group) =
            unsafe { (borrow(kv, "the store")?, text(name, "the name")?, place(group)?) };
        Ok(group.write(Box::new(covered(|| kv.join(name, time(ttl)))?)).id().cast_signed())
    })
}

/// Sends a message to all members.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_group_multicast(
    group: *const Group,
    data: *const u8,
    length: usize,
) -> i64 {
    run(|| {
        // SAFETY: the caller guarantees the pointers.
        let (group, data) = unsafe { (borrow(group, "the group")?, bytes(data, length)?) };
        Ok(covered(|| group.multicast(data))?.cast_signed())
    })
}

/// Waits for the next view or message.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_group_receive(
    group: *const Group,
    item: *mut CItem,
    timeout: i64,
) -> c_int {
    run_int(|| {
        // SAFETY: the caller guarantees the pointers.
        let (group, item) = unsafe { (borrow(group, "the group")?, place(item)?) };
        item.write(match covered(|| group.receive(time(timeout)))? {
            Delivery::View { revision, members } => {
                CItem::new(VIEW, revision, Content { members, ..Content::default() })
            }
            Delivery::Message { revision, sender, data } => {
                CItem { kind: MULTICAST, sender, ..CItem::value(revision, String::new(), data) }
            }
        });
        Ok(())
    })
}

/// Leaves a group.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_group_leave(group: *mut Group) {
    // SAFETY: the caller guarantees the pointers.
    unsafe { free(group) }
}
