//! Making a caller its ghost: ptrace for the moment of conversion only.
//!
//! The caller waits in its trapped execve. It is seized and asked to stop, and the answer to its call puts
//! the ghost's binary into its descriptor table. At the stop that follows its registers are changed to an
//! `execveat` of the ghost with the caller's own argument vector. Nothing is written to its memory, which a `vfork`
//! parent may share. The kernel's own exec then ends the other threads, releases a `vfork` parent, closes what is
//! to be closed and keeps the arguments for `ps`.

use super::Personality;
use super::interruption::let_go;
use crate::image::ExecArguments;
use dvs_sys::error::SysError;
use dvs_sys::process::{self, WaitState};
use dvs_sys::ptrace::{self, EVENT_EXEC, EVENT_STOP, SyscallInfo};
use std::os::fd::AsFd;
use std::sync::Arc;

/// Most stops of one caller before it is given up.
const MAX_STOPS: usize = 10_000;

/// How a conversion went.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Conversion {
    /// The ghost's program has been executed; its first report follows.
    Ghost,
    /// Nothing was changed, or the caller executes the program itself.
    Own,
    /// The caller is gone.
    Gone,
}

/// A caller about to be converted.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Caller {
    /// Its process in the DC.
    pub(crate) pid: u32,
    /// Thread that called, outside.
    pub(crate) thread: u32,
    /// Notification of its call.
    pub(crate) call: u64,
    /// Addresses of its call's arguments.
    pub(crate) exec: ExecArguments,
    /// Address of an empty string in its memory.
    pub(crate) empty_string: u64,
}

impl Personality {
    /// Converts a caller. Must run to its end on one thread, whose only tracee this is.
    pub(crate) fn convert(self: &Arc<Self>, caller: &Caller) -> Conversion {
        match self.prepare_caller(caller) {
            Ok(descriptor) => self.carry_through(caller, descriptor),
            Err(_) => Conversion::Own,
        }
    }

    fn prepare_caller(&self, caller: &Caller) -> Result<i32, SysError> {
        // Should this process die before the registers are changed, the caller must not see what its call returns.
        let options = ptrace::OPTION_EXIT_KILL | ptrace::OPTION_EXEC | ptrace::OPTION_SYSCALL_GOOD;
        ptrace::seize(caller.thread, options)?;
        let prepared = ptrace::interrupt(caller.thread).and_then(|()| {
            self.listener.answer_with_descriptor(caller.call, self.ghost.as_fd(), true)
        });
        if prepared.is_err() {
            // The call goes on natively.
            let _ = ptrace::interrupt(caller.thread);
            let _ = self.listener.proceed(caller.call);
            let_go();
        }
        prepared
    }

    /// The ghost's exec is the caller's next instruction, and a step over it stops once, whether it
    /// succeeds or not. If a signal comes before it, the calls that its handler makes are looked at instead.
    fn carry_through(self: &Arc<Self>, caller: &Caller, descriptor: i32) -> Conversion {
        let mut changed = false;
        let mut stepping = false;
        let mut entered = false;
        for _ in 0..MAX_STOPS {
            // Of this thread's tracees alone: the kernel renames a thread that executes to its process.
            let stop = match process::wait(-1, libc::__WALL | libc::__WNOTHREAD, 0) {
                Ok(Some(stop)) => stop,
                Ok(None) => continue,
                Err(_) => return Conversion::Gone,
            };
            let task = stop.pid;
            let next = match stop.state {
                WaitState::Exited(_) | WaitState::Killed(..) => return Conversion::Gone,
                WaitState::Continued => continue,
                // The handler of a signal has executed another program in place of the caller's.
                WaitState::Stopped(libc::SIGTRAP, EVENT_EXEC) if !stepping && !entered => {
                    let done = ptrace::detach(task, 0);
                    if done.is_ok() {
                        return Conversion::Own;
                    }
                    done
                }
                WaitState::Stopped(libc::SIGTRAP, EVENT_EXEC) => {
                    // It goes on before all else, since its parent may look at it from now on. One that is being
                    // killed cannot be detached, and its parent does not see its end before its tracer has:
                    // the next wait does.
                    if self.begin_ghost(task, caller.pid).is_ok()
                        && self.commit(caller.pid, || ptrace::detach(task, 0).is_ok())
                    {
                        return Conversion::Ghost;
                    }
                    // Nor may it stay as it is, whatever else went wrong.
                    process::kill(task as i32, libc::SIGKILL)
                }
                WaitState::Stopped(libc::SIGTRAP, EVENT_STOP) if !changed => {
                    changed = true;
                    stepping = true;
                    self.execute(task, caller, Some(descriptor)).and_then(|()| ptrace::step(task))
                }
                WaitState::Stopped(libc::SIGTRAP, 0) if stepping && has_executed(task) => {
                    let done = self.execute_own(task, caller);
                    if done.is_ok() {
                        return Conversion::Own;
                    }
                    done
                }
                WaitState::Stopped(libc::SIGTRAP, EVENT_STOP) => ptrace::cont_to_syscall(task, 0),
                // Stopped as its whole group is: it stays so until it is continued.
                WaitState::Stopped(_, EVENT_STOP) => ptrace::listen(task),
                WaitState::Stopped(signal, _) if signal == libc::SIGTRAP | 0x80 => {
                    match ptrace::syscall_info(task) {
                        Ok(SyscallInfo::Entry { number, arguments }) => {
                            entered = self.is_ghosts_exec(number, arguments);
                            ptrace::cont_to_syscall(task, 0)
                        }
                        Ok(SyscallInfo::Exit { .. }) if entered => {
                            let done = self.execute_own(task, caller);
                            if done.is_ok() {
                                return Conversion::Own;
                            }
                            done
                        }
                        Ok(_) => ptrace::cont_to_syscall(task, 0),
                        Err(error) => Err(error),
                    }
                }
                WaitState::Stopped(_, event) if event != 0 => ptrace::cont_to_syscall(task, 0),
                // A signal is about to be delivered: as it would be natively, just before the exec.
                WaitState::Stopped(signal, _) => {
                    stepping = false;
                    ptrace::cont_to_syscall(task, signal)
                }
            };
            if next.is_err() {
                // It died meanwhile; the next wait says so.
                continue;
            }
        }
        let _ = ptrace::detach(caller.thread, 0);
        Conversion::Own
    }

    /// Blocks all signals of a ghost that is held at its exec, so that it takes orders from now on, and tells it
    /// what it must know.
    fn begin_ghost(&self, task: u32, pid: u32) -> Result<(), SysError> {
        ptrace::set_signal_mask(task, u64::MAX)?;
        let mut registers = ptrace::registers(task)?;
        let first = self.ghosts_registers(pid).ok_or(SysError::new("ptrace", libc::ESRCH))?;
        [registers.rdi, registers.rsi, registers.rdx] = first;
        ptrace::set_registers(task, &registers)
    }

    /// The kernel could not execute the ghost (memory, limits): the caller executes its program itself and
    /// sees what it would have seen.
    fn execute_own(&self, task: u32, caller: &Caller) -> Result<(), SysError> {
        self.execute(task, caller, None)?;
        ptrace::detach(task, 0)
    }

    fn is_ghosts_exec(&self, number: u64, arguments: [u64; 6]) -> bool {
        number == libc::SYS_execveat as u64 && arguments[4] == self.exec_flags(true)
    }

    /// `execveat`'s flags with the cookie that the filter lets pass.
    fn exec_flags(&self, empty_path: bool) -> u64 {
        let flags = if empty_path { libc::AT_EMPTY_PATH as u64 } else { 0 };
        flags | u64::from(self.config.exec_cookie) << 32
    }

    /// Changes a stopped thread's next call: the ghost's exec, or without a descriptor its own one
    /// past the trap. The thread stands behind its `syscall` instruction, of two bytes.
    fn execute(&self, task: u32, caller: &Caller, ghost: Option<i32>) -> Result<(), SysError> {
        let mut registers = ptrace::registers(task)?;
        // No call to restart: the kernel must not touch what is set here.
        registers.orig_rax = u64::MAX;
        registers.rax = libc::SYS_execveat as u64;
        registers.rdi = ghost.unwrap_or(libc::AT_FDCWD) as u32 as u64;
        registers.rsi = if ghost.is_some() { caller.empty_string } else { caller.exec.path };
        registers.rdx = caller.exec.arguments;
        registers.r10 = caller.exec.environment;
        registers.r8 = self.exec_flags(ghost.is_some());
        registers.rip = registers.rip.wrapping_sub(2);
        ptrace::set_registers(task, &registers)
    }
}

/// Whether a thread that has been stepped has made the call that it was to make; else it has got a
/// `SIGTRAP` from somebody.
fn has_executed(task: u32) -> bool {
    ptrace::registers(task).is_ok_and(|registers| registers.orig_rax == libc::SYS_execveat as u64)
}
