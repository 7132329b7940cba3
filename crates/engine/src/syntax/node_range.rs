//! The value of `--nodes`: a count, or a range within which a container follows its load.

/// Most nodes that can be asked for.
const MAX_NODES: u16 = 64;

/// `N` or `MIN:MAX`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct NodeRange {
    /// The number of nodes at the start.
    pub min: u16,
    /// The most nodes, if the container may grow beyond `min`.
    pub max: Option<u16>,
}

impl std::str::FromStr for NodeRange {
    type Err = String;

    fn from_str(text: &str) -> Result<NodeRange, String> {
        let count = |word: &str| {
            let count = word.parse().ok().filter(|count| (1..=MAX_NODES).contains(count));
            count.ok_or_else(|| format!("give N or MIN:MAX, each in 1..={MAX_NODES}"))
        };
        let (min, max) = text.split_once(':').unwrap_or((text, text));
        let (min, max) = (count(min)?, count(max)?);
        if min > max {
            return Err(format!("the minimum comes first: {max}:{min}"));
        }
        Ok(NodeRange { min, max: (max > min).then_some(max) })
    }
}
