//! Makes a stopped process call `execve` as its own next instruction, so that the sandbox traps the call as usual.

use crate::error::Result;
use crate::tracee::{SCRATCH, Tracee, syscall};
use dvs_sys::ptrace::Registers;
use dvs_sys::words::Words;
use std::os::fd::OwnedFd;

/// `syscall`, then `exit_group(127)` as in a shell whose `execve` fails.
const CODE: [u8; 14] = [0x0f, 0x05, 0xbf, 127, 0, 0, 0, 0xb8, 231, 0, 0, 0, 0x0f, 0x05];

/// An `execve` call, and the signal mask that the program starts with.
#[derive(Debug, Clone)]
pub struct ExecCall {
    /// The program's path.
    pub path: Vec<u8>,
    /// Its arguments.
    pub arguments: Words,
    /// Its environment.
    pub environment: Words,
    /// Bit n-1 stands for signal n.
    pub blocked_signals: u64,
}

impl ExecCall {
    /// The memory at `base`: two null-terminated vectors, the path, and the vectors' strings.
    fn memory(&self, base: u64) -> Vec<u8> {
        let mut strings = [&self.path[..], b"\0"].concat();
        let mut vectors = Vec::new();
        for words in [&self.arguments, &self.environment] {
            for word in words.iter() {
                vectors.extend((base + self.path_offset() + strings.len() as u64).to_ne_bytes());
                strings.extend(word.iter().chain(b"\0"));
            }
            vectors.extend(0_u64.to_ne_bytes());
        }
        [vectors, strings].concat()
    }

    fn environment_offset(&self) -> u64 {
        8 * (self.arguments.len() as u64 + 1)
    }

    fn path_offset(&self) -> u64 {
        self.environment_offset() + 8 * (self.environment.len() as u64 + 1)
    }
}

impl Tracee {
    /// Adds `files` to the descriptors of a single-threaded process, and resumes it in `call`.
    ///
    /// # Errors
    /// The call could not be set up, and the process has been killed.
    pub fn resume_in(mut self, call: &ExecCall, files: &[(i32, OwnedFd)]) -> Result<()> {
        self.condemn();
        self.install(files)?;
        self.close_channel()?;
        let (length, protection) = (call.memory(0).len(), libc::PROT_READ | libc::PROT_WRITE);
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        let base = syscall!(self, SYS_mmap, 0, length, protection, flags, -1_i64, 0)?;
        self.write(base, &call.memory(base))?;
        self.write(SCRATCH.start, &CODE)?;
        let thread = &mut self.threads[0];
        thread.blocked = call.blocked_signals;
        thread.registers = Registers {
            rip: SCRATCH.start,
            rax: libc::SYS_execve as u64,
            orig_rax: u64::MAX,
            rdi: base + call.path_offset(),
            rsi: base,
            rdx: base + call.environment_offset(),
            ..thread.registers
        };
        self.has_scratch = false;
        self.release()
    }
}
