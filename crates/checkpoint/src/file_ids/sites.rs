//! Finds the places in machine code that make a system call which a [stub](dvs_sys::call_stub) corrects or announces.
//!
//! A search starts at an instruction that may load the call's number, and follows the code to a `syscall`.

use dvs_sys::call_stub::{CALLS, FLAG_CALLS, START_CALLS};
use iced_x86::{Code, Decoder, DecoderOptions, FlowControl, Instruction};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::collections::BTreeSet;
use std::ops::Range;

/// The length of the jump that replaces the start of a site.
pub(super) const JUMP_LENGTH: usize = 5;
/// The most code that is searched before and after a `syscall`, and the longest [`Site::code`].
pub(super) const REACH: usize = 160;
const MAX_INSTRUCTIONS: usize = 32;
const SYSCALL: [u8; 2] = [0x0f, 0x05];

/// How functions begin that take the call's number as an argument.
const WRAPPERS: [&[u8]; 2] = [
    // The C library's `syscall`: mov rax, rdi
    &[0x48, 0x89, 0xf8],
    // Go before 1.19: mov rax, [rsp + 8]
    &[0x48, 0x8b, 0x44, 0x24, 0x08],
];
/// Later versions of Go. Their instructions are shorter than a jump, but nothing branches between them.
const GO_WRAPPER: &[u8] = &[0x48, 0x89, 0xce, 0x48, 0x89, 0xdf, 0x0f, 0x05];

/// Instructions that lead to a `syscall` without a conditional branch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Site {
    /// The instructions before the `syscall`, without jumps.
    pub(super) code: ByteBuf,
    /// The address of each instruction and its offset in `code`, from the first to the `syscall`.
    pub(super) addresses: Vec<(u64, u8)>,
    /// The offset of the first instruction's displacement, if that is relative to its address.
    pub(super) displacement: Option<u8>,
    /// The search has seen that it makes one of the [`START_CALLS`].
    #[serde(skip)]
    pub(super) is_start_call: bool,
}

impl Site {
    pub(super) fn start(&self) -> u64 {
        self.addresses.first().map_or(0, |it| it.0)
    }

    /// The address of the `syscall`.
    pub(super) fn call(&self) -> u64 {
        self.addresses.last().map_or(0, |it| it.0)
    }
}

/// Machine code and its address.
pub(super) struct Text<'a> {
    pub(super) address: u64,
    pub(super) bytes: &'a [u8],
}

impl Text<'_> {
    /// The sites around each `syscall` at these offsets. A site can be listed twice.
    pub(super) fn sites(&self, offsets: Range<usize>) -> Vec<Site> {
        let calls =
            memchr::memmem::find_iter(self.bytes, &SYSCALL).filter(|at| offsets.contains(at));
        let mut candidates = BTreeSet::new();
        for call in calls {
            let near = call.saturating_sub(REACH)..self.bytes.len().min(call + REACH);
            let first_bytes = memchr::memchr3_iter(0xb8, 0x48, 0x31, &self.bytes[near.clone()]);
            candidates
                .extend(first_bytes.map(|at| near.start + at).filter(|at| self.loads_number(*at)));
        }
        let site = |at| self.site(at).filter(|_| self.begins_instruction(at));
        candidates.into_iter().filter_map(site).collect()
    }

    fn loads_number(&self, at: usize) -> bool {
        match self.constant(at) {
            Some(number) => {
                [&CALLS[..], &FLAG_CALLS, &START_CALLS].iter().any(|it| it.contains(&number))
            }
            None => WRAPPERS.iter().chain([&GO_WRAPPER]).any(|it| self.bytes[at..].starts_with(it)),
        }
    }

    /// The number that the code at this offset loads into `eax`.
    fn constant(&self, at: usize) -> Option<i64> {
        match self.bytes[at..] {
            // mov eax, number
            [0xb8, a, b, 0, 0, ..] => Some(u16::from_le_bytes([a, b]).into()),
            // The `clone` of musl: xor eax, eax; mov al, number
            [0x31, 0xc0, 0xb0, number, ..] => Some(number.into()),
            _ => None,
        }
    }

    fn decoder(&self, at: usize) -> Option<Decoder<'_>> {
        Some(Decoder::with_ip(
            64,
            self.bytes.get(at..)?,
            self.address + at as u64,
            DecoderOptions::NONE,
        ))
    }

    fn offset(&self, address: u64) -> usize {
        address.wrapping_sub(self.address) as usize
    }

    /// Decoding x86 code from any byte finds the true boundaries after a few instructions.
    fn begins_instruction(&self, at: usize) -> bool {
        let starts = self.decoder(at.saturating_sub(REACH)).into_iter().flatten();
        starts.map(|it| self.offset(it.ip())).find(|start| *start >= at) == Some(at)
    }

    /// The instructions from `at` up to and including the next `syscall`.
    fn path(&self, mut at: usize) -> Option<Vec<Instruction>> {
        let mut path = Vec::new();
        while path.len() < MAX_INSTRUCTIONS {
            let instruction = self.decoder(at)?.decode();
            path.push(instruction);
            at = self.offset(match instruction.flow_control() {
                _ if instruction.code() == Code::Syscall && instruction.len() == SYSCALL.len() => {
                    return Some(path);
                }
                FlowControl::Next => instruction.next_ip(),
                FlowControl::UnconditionalBranch => instruction.near_branch_target(),
                _ => return None,
            });
        }
        None
    }

    /// The jump replaces the last instruction that is long enough, so no branch can lead into the middle of it.
    fn site(&self, at: usize) -> Option<Site> {
        let path = self.path(at)?;
        let is_copied = |it: &Instruction| it.flow_control() == FlowControl::Next;
        let first = path.iter().rposition(|it| is_copied(it) && it.len() >= JUMP_LENGTH);
        let path = &path[first.or(self.bytes[at..].starts_with(GO_WRAPPER).then_some(0))?..];
        let (mut code, mut addresses) = (Vec::new(), Vec::new());
        for instruction in path {
            addresses.push((instruction.ip(), code.len() as u8));
            if is_copied(instruction) {
                code.extend(&self.bytes[self.offset(instruction.ip())..][..instruction.len()]);
            }
        }
        // Such an operand takes four bytes, so only the first instruction can have one.
        let mut decoder = self.decoder(self.offset(path[0].ip()))?;
        let first = decoder.decode();
        let displacement = decoder.get_constant_offsets(&first).displacement_offset() as u8;
        let displacement = first.is_ip_rel_memory_operand().then_some(displacement);
        let is_start_call = self.constant(at).is_some_and(|it| START_CALLS.contains(&it));
        Some(Site { code: code.into(), addresses, displacement, is_start_call })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{Rng, SeedableRng, rngs::StdRng};

    fn sites(pieces: &[&[u8]]) -> Vec<Site> {
        let bytes = pieces.concat();
        Text { address: 0x1000, bytes: &bytes }.sites(0..bytes.len())
    }

    const LOAD_STAT: &[u8] = &[0xb8, 4, 0, 0, 0];
    const MOVE: &[u8] = &[0x48, 0x89, 0xef];

    #[test]
    fn calls_that_share_a_syscall_through_a_jump_are_both_found() {
        let found = sites(&[&[0xb8, 6, 0, 0, 0], &[0xeb, 5], LOAD_STAT, MOVE, &SYSCALL]);
        assert_eq!(found[0].addresses, [(0x1000, 0), (0x1005, 5), (0x100c, 5), (0x100f, 8)]);
        assert_eq!((found.len(), &found[1].code[..]), (2, &[LOAD_STAT, MOVE].concat()[..]));
    }

    #[test]
    fn other_calls_and_parts_of_other_instructions_are_left_alone() {
        assert_eq!(sites(&[&[0xb8, 3, 0, 0, 0], &SYSCALL]), []);
        // mov r8d, 4, and a store of 4 to the stack
        assert_eq!(sites(&[&[0x41], LOAD_STAT, &SYSCALL]), []);
        assert_eq!(sites(&[&[0xc7, 0x45], LOAD_STAT, &SYSCALL]), []);
        // The number is returned.
        assert_eq!(sites(&[LOAD_STAT, &[0xc3], &SYSCALL]), []);
    }

    #[test]
    fn a_relative_operand_and_the_wrapper_of_go_are_found() {
        let found = sites(&[LOAD_STAT, &[0x48, 0x8d, 0x3d, 9, 0, 0, 0], &SYSCALL]);
        assert_eq!((found[0].start(), found[0].displacement), (0x1005, Some(3)));
        assert_eq!(sites(&[&[0x48, 0x89, 0xfa], GO_WRAPPER])[0].code.len(), 6);
    }

    #[test]
    fn any_bytes_give_sites_that_end_in_a_syscall_and_hold_a_jump() {
        let mut random = StdRng::seed_from_u64(1);
        let parts = [LOAD_STAT, MOVE, &SYSCALL, GO_WRAPPER, WRAPPERS[0], &[0xeb]];
        for _ in 0..2000 {
            let mut bytes = Vec::new();
            for _ in 0..random.random_range(0..24) {
                let byte = [random.random()];
                bytes.extend(*parts.get(random.random_range(0..8)).unwrap_or(&&byte[..]));
            }
            for site in sites(&[&bytes]) {
                assert!((JUMP_LENGTH..=REACH).contains(&site.code.len()));
                assert_eq!(
                    site.code[..JUMP_LENGTH],
                    bytes[site.start() as usize - 0x1000..][..JUMP_LENGTH]
                );
                assert_eq!(bytes[site.call() as usize - 0x1000..][..2], SYSCALL);
            }
        }
    }
}
