//! The caller's terminal while a program has a terminal of its own (`-t`): raw with `-i`, its size
//! followed, and put back however this command ends.

use crate::failure::Failure;
use dvs_api::protocol::WindowSize;
use dvs_sys::descriptor::Poll;
use dvs_sys::terminal::{self, Attributes};
use std::io::IsTerminal;
use std::os::fd::{AsFd, OwnedFd};

/// The caller's terminal in raw mode; put back when dropped.
#[derive(Debug)]
pub(crate) struct Raw {
    before: Attributes,
}

impl Raw {
    /// Switches standard input to raw mode.
    ///
    /// # Errors
    /// When it is no terminal.
    pub(crate) fn enter() -> Result<Raw, Failure> {
        let input = std::io::stdin();
        if !input.is_terminal() {
            return Err(Failure::new(
                "-i with -t needs a terminal as standard input; omit -t for a pipe or file",
            ));
        }
        let failed =
            |error: dvs_sys::error::SysError| Failure::new(format!("the terminal: {error}"));
        let before = terminal::attributes(input.as_fd()).map_err(failed)?;
        let raw = Raw { before };
        terminal::set_attributes(input.as_fd(), &terminal::raw(&raw.before)).map_err(failed)?;
        Ok(raw)
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        // A terminal that has hung up has nothing to be put back.
        let _ = terminal::set_attributes(std::io::stdin().as_fd(), &self.before);
    }
}

/// Waits for nothing but a terminal's hang-up. SIGHUP does not tell it: that goes to the session's leader, who
/// need not pass it on.
pub(crate) fn hang_up(terminal: &impl AsFd) -> Poll<'_> {
    Poll { fd: terminal.as_fd(), wanted: 0, ready: 0 }
}

/// Size of the caller's terminal, wherever it is one.
pub(crate) fn size() -> Option<WindowSize> {
    let (input, output, error) = (std::io::stdin(), std::io::stdout(), std::io::stderr());
    let fds = [output.as_fd(), input.as_fd(), error.as_fd()];
    let found = fds.into_iter().find_map(|fd| terminal::window_size(fd).ok())?;
    Some(WindowSize { rows: found.rows, columns: found.columns })
}

/// Gives the program's terminal the size of the caller's.
pub(crate) fn follow_size(master: &OwnedFd) {
    let Some(size) = size() else { return };
    let size = terminal::WindowSize { rows: size.rows, columns: size.columns, width: 0, height: 0 };
    if let Err(error) = terminal::set_window_size(master.as_fd(), size) {
        log::debug!("window size: {error}");
    }
}
