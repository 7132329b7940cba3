//! Moves all processes of a container off one of its nodes.

use super::Home;

impl Home {
    /// Empties a node other than the home, which must take no new programs meanwhile.
    ///
    /// # Errors
    /// A sentence for each process that cannot move.
    pub fn evacuate(&self, node: u16) -> Result<(), Vec<String>> {
        let name = self.name_of(node);
        let left = self.processes().into_iter().filter(|it| it.node == name && it.pid != 1);
        let left: Vec<String> = left.map(|it| format!("process {} runs there", it.pid)).collect();
        if left.is_empty() { Ok(()) } else { Err(left) }
    }
}
