//! Shared regions and copies between them.

use crate::cancel::covered;
use crate::errors::{Failure, INVALID};
use crate::{CAddress, borrow, bytes, free, put, put_handle, run_int, time};
use dvs_dvk::{Access, Endpoint, Region, RegionAddress};
use std::ffi::c_int;

/// A place in a region, `dvk_region_address`.
#[repr(C)]
#[derive(Debug, Clone, Copy)]
pub struct CRegionAddress {
    endpoint: CAddress,
    region: u64,
    offset: u64,
}

impl From<CRegionAddress> for RegionAddress {
    fn from(place: CRegionAddress) -> Self {
        let CRegionAddress { endpoint, region, offset } = place;
        RegionAddress { endpoint: endpoint.into(), region, offset }
    }
}

/// Shares new memory of zeroes.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_share(
    endpoint: *const Endpoint,
    length: usize,
    region: *mut *mut Region,
) -> c_int {
    run_int(|| {
        // SAFETY: handed on.
        let endpoint = unsafe { borrow(endpoint, "the endpoint") }?;
        let shared = endpoint.share(length)?;
        // SAFETY: handed on.
        unsafe { put_handle(shared, region) }
    })
}

/// Shares a region no more.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_unshare(region: *mut Region) {
    // SAFETY: handed on.
    unsafe { free(region) }
}

/// The beginning of a region.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_region_address_of(
    region: *const Region,
    place: *mut CRegionAddress,
) -> c_int {
    run_int(|| {
        // SAFETY: handed on.
        let RegionAddress { endpoint, region, offset } =
            unsafe { borrow(region, "the region") }?.address();
        // SAFETY: handed on.
        unsafe { put(CRegionAddress { endpoint: endpoint.into(), region, offset }, place) }
    })
}

/// Grants a region to an endpoint: 0 nothing, 1 to read, 2 to write, 3 both, 7 also to map it.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_grant(
    region: *const Region,
    to: *const CAddress,
    access: u32,
) -> c_int {
    run_int(|| {
        // SAFETY: handed on.
        let (region, to) = unsafe { (borrow(region, "the region")?, borrow(to, "the address")?) };
        let access = match access {
            0 => Access::NONE,
            1 => Access::READ,
            2 => Access::WRITE,
            3 => Access::BOTH,
            7 => Access::MAPPED,
            _ => return Err(Failure::new(INVALID, "access is 0 to 3, or 7")),
        };
        Ok(region.grant(&(*to).into(), access)?)
    })
}

fn inside(region: &Region, at: usize, length: usize) -> Result<(), Failure> {
    let end = at.checked_add(length).filter(|end| *end <= region.len());
    end.map(|_| ()).ok_or_else(|| Failure::new(INVALID, "that is not inside the region"))
}

/// Copies bytes out of an own region.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_read(
    region: *const Region,
    at: usize,
    data: *mut u8,
    length: usize,
) -> c_int {
    run_int(|| {
        // SAFETY: handed on.
        let region = unsafe { borrow(region, "the region") }?;
        inside(region, at, length)?;
        if length == 0 {
            return Ok(());
        }
        if data.is_null() {
            return Err(Failure::new(INVALID, "the buffer is a null pointer"));
        }
        // SAFETY: by the caller's promise there is room for as many bytes, which are set to zero
        // first: a slice must not be of uninitialised ones.
        let data = unsafe {
            std::ptr::write_bytes(data, 0, length);
            std::slice::from_raw_parts_mut(data, length)
        };
        region.read(at, data);
        Ok(())
    })
}

/// Copies bytes into an own region.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_write(
    region: *const Region,
    at: usize,
    data: *const u8,
    length: usize,
) -> c_int {
    run_int(|| {
        // SAFETY: handed on.
        let (region, data) = unsafe { (borrow(region, "the region")?, bytes(data, length)?) };
        inside(region, at, length)?;
        region.write(at, data);
        Ok(())
    })
}

/// Copies from one region to another, wherever they are.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_copy(
    endpoint: *const Endpoint,
    from: *const CRegionAddress,
    to: *const CRegionAddress,
    length: usize,
    timeout: i64,
) -> c_int {
    run_int(|| {
        // SAFETY: handed on.
        let (endpoint, from, to) = unsafe {
            (borrow(endpoint, "the endpoint")?, borrow(from, "from")?, borrow(to, "to")?)
        };
        covered(|| endpoint.copy(&(*from).into(), &(*to).into(), length, time(timeout)))
    })
}
