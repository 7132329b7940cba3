//! Converts the XSAVE area of a thread between the layouts of two CPUs.

use crate::error::{Result, failed, unsupported};

/// The legacy area and the header, which are the same on every CPU.
const COMMON: usize = 576;
/// The offset of the bitmap of the components that are not in their initial state.
const IN_USE: usize = 512;
/// The component of the protection keys, and the value that Linux gives a process that has none.
const PKRU: u32 = 9;
const DEFAULT_PKRU: u32 = 0x5555_5554;

/// Returns `length` bytes in the layout `to`. Layouts are as [`dvs_sys::xsave::components`] gives them.
pub(crate) fn convert(
    state: &[u8],
    from: &[[u32; 3]],
    to: &[[u32; 3]],
    length: usize,
) -> Result<Vec<u8>> {
    let damaged = || failed("the process image has incomplete registers");
    let mut converted = state.get(..COMMON).ok_or_else(damaged)?.to_vec();
    let in_use = u64::from_le_bytes(std::array::from_fn(|at| converted[IN_USE + at]));
    converted.resize(length, 0);
    for number in (2..64).filter(|number| in_use >> number & 1 == 1) {
        let place = |layout: &[[u32; 3]]| {
            let [_, offset, size] = layout.iter().find(|it| it[0] == number)?.map(|it| it as usize);
            Some(offset..offset + size)
        };
        let source = place(from).and_then(|range| state.get(range)).ok_or_else(damaged)?;
        match place(to).and_then(|range| converted.get_mut(range)) {
            Some(target) if target.len() == source.len() => target.copy_from_slice(source),
            None if number == PKRU && source.starts_with(&DEFAULT_PKRU.to_le_bytes()) => {
                converted[IN_USE..][..8].copy_from_slice(&(in_use & !(1 << PKRU)).to_le_bytes());
            }
            _ => {
                return unsupported(format!(
                    "the destination's CPU lacks registers that it uses (XSAVE component {number})"
                ));
            }
        }
    }
    // Without a value the kernel sets 0, which no CPU without the register could take back.
    let offset =
        |layout: &[[u32; 3]]| layout.iter().find(|it| it[0] == PKRU).map(|it| it[1] as usize);
    if let (None, Some(at)) = (offset(from), offset(to))
        && let Some(target) = converted.get_mut(at..at + size_of_val(&DEFAULT_PKRU))
    {
        target.copy_from_slice(&DEFAULT_PKRU.to_le_bytes());
        converted[IN_USE..][..8].copy_from_slice(&(in_use | 1 << PKRU).to_le_bytes());
    }
    Ok(converted)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// AVX, the AVX-512 masks and PKRU.
    const INTEL: [[u32; 3]; 3] = [[2, 576, 256], [5, 1088, 64], [9, 2688, 8]];
    const AMD: [[u32; 3]; 3] = [[2, 576, 256], [5, 832, 64], [9, 2432, 8]];

    fn state(layout: &[[u32; 3]], length: usize) -> Vec<u8> {
        let (mut bytes, mut in_use) = (vec![0; length], 3_u64);
        bytes[..IN_USE].fill(1);
        for &[number, offset, size] in layout {
            bytes[offset as usize..][..size as usize].fill(number as u8);
            in_use |= 1 << number;
        }
        bytes[IN_USE..][..8].copy_from_slice(&in_use.to_le_bytes());
        bytes
    }

    #[test]
    fn components_move_to_the_offsets_of_the_destination() {
        assert_eq!(convert(&state(&INTEL, 2696), &INTEL, &AMD, 2440), Ok(state(&AMD, 2440)));
        assert_eq!(convert(&state(&AMD, 2440), &AMD, &INTEL, 2696), Ok(state(&INTEL, 2696)));
    }

    #[test]
    fn unused_protection_keys_need_no_register() {
        let (new, old) = ([INTEL[0], INTEL[2]], &INTEL[..1]);
        let mut with_keys = state(&new, 2696);
        assert!(convert(&with_keys, &new, old, 832).is_err());
        with_keys[2688..2692].copy_from_slice(&DEFAULT_PKRU.to_le_bytes());
        assert_eq!(convert(&with_keys, &new, old, 832), Ok(state(old, 832)));
        with_keys[2692..].fill(0);
        assert_eq!(convert(&state(old, 832), old, &new, 2696), Ok(with_keys));
    }

    #[test]
    fn only_a_component_in_use_must_exist_on_the_destination() {
        let old = &INTEL[..1];
        assert_eq!(convert(&state(old, 2696), &INTEL, old, 832), Ok(state(old, 832)));
        assert!(convert(&state(&INTEL, 2696), &INTEL, old, 832).is_err());
        assert!(convert(&state(&INTEL, 2696)[..900], &INTEL, &AMD, 2440).is_err());
    }
}
