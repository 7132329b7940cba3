//! Moves all processes of a container off one of its nodes.

use super::Home;
use dvs_linux::migration::Evacuated;

impl Home {
    /// Empties a node other than the home, which must take no new programs meanwhile.
    ///
    /// # Errors
    /// A sentence for each process that cannot move.
    pub fn evacuate(&self, node: u16) -> Result<(), Vec<String>> {
        if self.is_frozen() {
            return Err(vec![format!("it is paused; first: dvs unpause {}", self.name())]);
        }
        let silent = || vec![format!("node {} does not answer", self.name_of(node))];
        let mut left = Vec::new();
        for Evacuated { pid, name, result } in
            self.part.personality.evacuate(node).ok_or_else(silent)?
        {
            match result {
                Ok(to) => self.report_migration(pid, (node, to), "node leaves"),
                Err(reason) => left.push(format!("process {pid} ({name}) cannot move: {reason}")),
            }
        }
        if left.is_empty() { Ok(()) } else { Err(left) }
    }
}
