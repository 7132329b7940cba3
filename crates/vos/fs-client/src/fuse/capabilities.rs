//! Lets programs start whose file capabilities include `CAP_NET_RAW`, such as `ping`.
//!
//! No container has that capability, and `execve` fails if a file demands one that is outside the bounding set. So the
//! kernel does not see the capability at `execve`, while `getxattr` shows it and copies keep it.

/// The sizes of `struct vfs_cap_data` (revision 2) and `struct vfs_ns_cap_data` (revision 3).
const PLAIN: usize = 20;
const WITH_ROOT_ID: usize = 24;
/// `CAP_NET_RAW` in the permitted set: the byte, and its bit.
const NET_RAW: (usize, u8) = (5, 1 << 5);
/// The byte that holds the revision.
const REVISION: usize = 3;

/// The value of `security.capability` for a request with a buffer of `size` bytes.
///
/// `execve` offers room for revision 3. For `getxattr` the kernel first asks for the size and then offers exactly that.
pub(super) fn for_request(mut value: Vec<u8>, size: u32) -> Vec<u8> {
    // With root id 0 both revisions mean the same, and `getxattr` shows revision 2 anyway.
    if value.len() == WITH_ROOT_ID && value[REVISION] == 3 && value[PLAIN..] == [0; 4] {
        value.truncate(PLAIN);
        value[REVISION] = 2;
    }
    if value.len() == PLAIN && size as usize == WITH_ROOT_ID {
        value[NET_RAW.0] &= !NET_RAW.1;
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(words: &[u32]) -> Vec<u8> {
        words.iter().flat_map(|word| word.to_le_bytes()).collect()
    }

    #[test]
    fn only_execve_misses_raw_sockets() {
        let (raw, bind) = (1 << 13, 1 << 10);
        let plain = value(&[0x0200_0001, raw | bind, 0, 0, 0]);
        for stored in [plain.clone(), value(&[0x0300_0001, raw | bind, 0, 0, 0, 0])] {
            assert_eq!(for_request(stored.clone(), 0), plain);
            assert_eq!(for_request(stored.clone(), 20), plain);
            assert_eq!(for_request(stored, 24), value(&[0x0200_0001, bind, 0, 0, 0]));
        }
        for other in [value(&[0x0300_0001, raw, 0, 0, 0, 1000]), vec![1, 2], Vec::new()] {
            assert_eq!(for_request(other.clone(), 24), other);
        }
    }
}
