//! Which processes the balancer must leave alone.
//!
//! A migration itself refuses state that cannot move. These are the further reasons for which placement keeps a
//! program on its node. They are checked anew, because placement looks only at programs that it wants to move.

use super::Refusal;
use crate::observers::{looks_at_processes, starts_daemons};
use crate::output_sync::shares_output_lock;
use crate::quirks::Quirk;
use crate::{Personality, Reason};
use dvs_sys::error::SysError;
use dvs_sys::guest_file::descriptor_numbers;
use dvs_sys::task::{self, TaskStat, TaskStatus};
use dvs_sys::words::Words;

/// `tar --one-file-system`, `du -x` and `find -xdev` would skip the rest of their tree.
const WALKS_TREE: &str =
    "it has a directory open and may compare device numbers, which differ between nodes";

fn has_open_directory(process: u32) -> bool {
    descriptor_numbers(process).into_iter().any(|number| {
        let info = task::text(process, &format!("fdinfo/{number}")).ok();
        let flags = info
            .and_then(|info| task::parse_fdinfo(&info))
            .map_or(0, |(_, flags)| flags.cast_signed());
        // `O_TMPFILE` includes `O_DIRECTORY`.
        flags & libc::O_TMPFILE == libc::O_DIRECTORY
    })
}

/// The arguments or the environment of a running process.
fn words(process: u32, file: &str) -> Result<Words, SysError> {
    let mut words = Words::default();
    let text = task::text(process, file)?;
    text.split(|byte| *byte == 0).filter(|word| !word.is_empty()).for_each(|word| words.push(word));
    Ok(words)
}

impl Personality {
    /// Refuses a process that has left this node or is pinned to it.
    pub(super) fn check_balanceable(&self, pid: u32) -> Result<(), Refusal> {
        let process = self.process_of(pid).map_err(|_| Refusal::NoProcess)?;
        if self.is_being_migrated(process) || self.home.lock().unwrap().ghost(pid).is_some() {
            return Err(Refusal::Failed("it is already being migrated".into()));
        }
        // A file may be created there at any time.
        self.check_tmpfs(process)?;
        let reason = match self.pin_of(process).map_err(|_| Refusal::NoProcess)? {
            Some(reason) => reason.to_string(),
            None if has_open_directory(process) => WALKS_TREE.into(),
            None => return Ok(()),
        };
        self.migrations.note_result(process, Err(reason.clone()));
        Err(Refusal::Unsupported(reason))
    }

    fn pin_of(&self, process: u32) -> Result<Option<Reason>, SysError> {
        use Reason::{Descriptors, Observer, Privileged, Settings, Sharing, Terminal};
        let at_exec = self.counters.reason(process);
        let (status, path) = (TaskStatus::read(process)?, task::link(process, "exe")?);
        let has_terminal = TaskStat::read(process)?.terminal != 0;
        let needs_terminal = Quirk::Shell.applies_to(&path) || Quirk::Prompter.applies_to(&path);
        let is_confined = self.baseline().is_some_and(|it| !it.has_all_cpus(&status));
        Ok(if matches!(at_exec, Some(Observer | Privileged | Terminal)) {
            at_exec
        } else if self.sharing.lock().unwrap().together().is_some() {
            Some(Sharing)
        } else if looks_at_processes(&path, &words(process, "cmdline")?)
            || starts_daemons(&status.name)
        {
            Some(Observer)
        } else if has_terminal && needs_terminal {
            Some(Terminal)
        } else if status.uids[0] != status.uids[1] || status.gids[0] != status.gids[1] {
            Some(Privileged)
        } else if is_confined {
            Some(Settings)
        } else {
            shares_output_lock(process, &words(process, "environ")?).then_some(Descriptors)
        })
    }
}
