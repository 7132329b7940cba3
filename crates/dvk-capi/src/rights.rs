//! Who may do what with an endpoint, and as what it has a name.

use crate::errors::{Failure, INVALID};
use crate::{CAddress, borrow, null, put, put_handle, run_int, text};
use dvs_dvk::{Attached, Endpoint, Manage, Permit, Rights, Role};
use std::ffi::{c_char, c_int};

/// The bits of `enum dvk_rights`.
const RIGHTS: [(u32, Rights); 3] = [(1, Rights::CALL), (2, Rights::COPY), (4, Rights::MANAGE)];

fn rights(bits: u32) -> Result<Rights, Failure> {
    if bits > 7 {
        return Err(Failure::new(INVALID, "rights are 0 to 7"));
    }
    let given = RIGHTS.iter().filter(|(bit, _)| bits & bit != 0);
    Ok(given.fold(Rights::NONE, |all, (_, right)| all.and(*right)))
}

/// An endpoint does something to another one, or (null) to itself.
///
/// # Safety
/// The crate's promise about pointers.
unsafe fn manage(
    endpoint: *const Endpoint,
    of: *const CAddress,
    what: Manage,
) -> Result<(), Failure> {
    // SAFETY: handed on; `of` may be null.
    let (endpoint, of) = unsafe { (borrow(endpoint, "the endpoint")?, of.as_ref()) };
    Ok(endpoint.manage(&of.map_or_else(|| endpoint.address(), |of| (*of).into()), what)?)
}

/// Says what one endpoint, or (null) everybody who is not named, may do with an endpoint.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_permit(
    endpoint: *const Endpoint,
    of: *const CAddress,
    who: *const CAddress,
    bits: u32,
) -> c_int {
    run_int(|| {
        // SAFETY: by the caller's promise null or an address.
        let permit = match unsafe { who.as_ref() } {
            Some(who) => Permit::One((*who).into(), rights(bits)?),
            None => Permit::Everybody(rights(bits)?),
        };
        // SAFETY: handed on.
        unsafe { manage(endpoint, of, Manage::Permit(permit)) }
    })
}

/// One that was named may do what everybody may again.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_forget(
    endpoint: *const Endpoint,
    of: *const CAddress,
    who: *const CAddress,
) -> c_int {
    run_int(|| {
        // SAFETY: handed on.
        let who = unsafe { borrow(who, "the address") }?;
        // SAFETY: handed on.
        unsafe { manage(endpoint, of, Manage::Permit(Permit::Forget((*who).into()))) }
    })
}

/// Ends an endpoint; its handle is still to be closed.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_end(endpoint: *const Endpoint, of: *const CAddress) -> c_int {
    // SAFETY: handed on.
    run_int(|| unsafe { manage(endpoint, of, Manage::Close) })
}

/// Makes an endpoint that has a name or stands by for it; `holder`, if not null, is who has it now.
///
/// # Safety
/// The crate's promise about pointers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dvk_open_as(
    dc: *const Attached,
    name: *const c_char,
    role: u32,
    endpoint: *mut *mut Endpoint,
    holder: *mut CAddress,
) -> c_int {
    run_int(|| {
        // SAFETY: handed on.
        let (dc, name) = unsafe { (borrow(dc, "the container")?, text(name, "the name")?) };
        let role = match role {
            0 => Role::Primary,
            1 => Role::Backup,
            2 => Role::Replica,
            _ => return Err(Failure::new(INVALID, "a role is 0 to 2")),
        };
        // Before anybody can find it by the name.
        if endpoint.is_null() {
            return Err(null("the place of the result"));
        }
        let (made, has_it) = dc.bind_as(name, role)?;
        if !holder.is_null() {
            // SAFETY: handed on.
            unsafe { put(has_it.into(), holder) }?;
        }
        // SAFETY: handed on.
        unsafe { put_handle(made, endpoint) }
    })
}
