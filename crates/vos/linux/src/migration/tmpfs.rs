//! `--tmpfs` mounts, of which each node has its own. A process must not lose sight of their files by a move.

use super::Refusal;
use crate::Personality;
use dvs_sys::guest_file;

/// The mount points of the writable tmpfs mounts that the user has asked for.
pub(super) fn mount_points(mountinfo: &[u8]) -> Vec<Vec<u8>> {
    let of_line = |line: &[u8]| {
        let words = Vec::from_iter(line.split(|byte| *byte == b' '));
        let kind = words.iter().skip_while(|word| **word != b"-").nth(1)?;
        let (path, options) = (*words.get(4)?, words.get(5)?);
        let is_system = [&b"/dev"[..], b"/proc", b"/sys"].iter().any(|top| {
            path.strip_prefix(*top).is_some_and(|rest| rest.is_empty() || rest[0] == b'/')
        });
        (*kind == b"tmpfs" && options.starts_with(b"rw") && !is_system).then(|| unescape(path))
    };
    mountinfo.split(|byte| *byte == b'\n').filter_map(of_line).collect()
}

/// Decodes the octal escapes of a path in `mountinfo`.
fn unescape(path: &[u8]) -> Vec<u8> {
    let mut pieces = path.split(|byte| *byte == b'\\');
    let mut plain = pieces.next().unwrap_or_default().to_vec();
    for piece in pieces {
        let (digits, rest) = piece.split_at(piece.len().min(3));
        plain.push(
            digits.iter().fold(0, |byte: u8, digit| byte.wrapping_mul(8).wrapping_add(digit & 7)),
        );
        plain.extend(rest);
    }
    plain
}

impl Personality {
    /// Refuses a process that has a writable tmpfs. An empty one counts, since it may be filled on either node.
    pub(crate) fn check_tmpfs(&self, process: u32) -> Result<(), Refusal> {
        let mounts = mount_points(&guest_file::read(process, "mountinfo").unwrap_or_default());
        let Some(path) = mounts.first() else { return Ok(()) };
        let path = String::from_utf8_lossy(path);
        let reason = format!(
            "it may need the files in the tmpfs {}, which only its node has; move the whole container, or use a volume",
            path.escape_debug()
        );
        self.migrations.note_result(process, Err(reason.clone()));
        Err(Refusal::Unsupported(reason))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_users_writable_mounts_count() {
        let line =
            |path, options, kind| format!("9 8 0:5 / {path} {options} shared:1 - {kind} none rw\n");
        let table = [
            line("/", "rw", "fuse"),
            line("/dev", "rw", "tmpfs"),
            line("/proc/acpi", "rw", "tmpfs"),
            line("/empty", "ro", "tmpfs"),
            line("/devel\\040x", "rw,noexec", "tmpfs"),
        ];
        assert_eq!(mount_points(table.concat().as_bytes()), [b"/devel x"]);
    }
}
