//! Splits the output of containers into lines.

use dvs_api::manage::OutputPiece;

/// Assembles the pieces of both streams into lines, without their line ends.
#[derive(Default)]
pub struct Lines([Option<OutputPiece>; 2]);

impl Lines {
    /// A line is split when it has reached this length.
    const MAX: usize = 64 << 10;

    /// The lines that a piece completes.
    pub fn push(&mut self, piece: &OutputPiece) -> Vec<OutputPiece> {
        let begun = &mut self.0[usize::from(piece.stream == 2)];
        let add = |part| {
            begun
                .get_or_insert(OutputPiece { bytes: Vec::new(), ..*piece })
                .bytes
                .extend_from_slice(part);
            begun.take_if(|line| {
                line.bytes.pop_if(|byte| *byte == b'\n').is_some() || line.bytes.len() >= Self::MAX
            })
        };
        piece.bytes.split_inclusive(|byte| *byte == b'\n').filter_map(add).collect()
    }

    /// The lines that have no end.
    pub fn rest(self) -> impl Iterator<Item = OutputPiece> {
        self.0.into_iter().flatten()
    }
}
