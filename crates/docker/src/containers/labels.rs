//! The labels that select features of DVS.

use crate::http::{Problem, Result};
use dvs_api::guest::Vos;
use dvs_api::service::Labels;
use dvs_engine::syntax::Choice;
use dvs_engine::syntax::node_range::NodeRange;

/// Begins the names of the labels that DVS reads.
pub(crate) const PREFIX: &str = "dvs.";

/// What the labels of a container ask for.
#[derive(Debug, Default)]
pub(crate) struct Features {
    pub(crate) nodes: Option<NodeRange>,
    pub(crate) copies: Option<u8>,
    pub(crate) vos: Vos,
}

impl Features {
    /// Refuses labels with the prefix that are not `known`, so that a typo is not ignored.
    fn parse(labels: &Labels, known: &[&str]) -> Result<Features> {
        let mut features = Features::default();
        for (name, value) in labels {
            let invalid = |why: String| {
                Problem::invalid(format!("the label {name:.100}={value:.100}: {why}"))
            };
            match name.as_str() {
                _ if name.is_empty() || name.contains('=') => {
                    return Err(invalid("its name is empty or contains =".into()));
                }
                _ if !name.starts_with(PREFIX) => {}
                _ if !known.contains(&name.as_str()) => {
                    return Err(invalid(format!("write one of {}", known.join(", "))));
                }
                "dvs.nodes" => features.nodes = Some(value.parse().map_err(invalid)?),
                "dvs.vos" => features.vos = Vos::named(value).map_err(invalid)?,
                _ => {
                    let copies = value
                        .parse()
                        .ok()
                        .filter(|it| (1..=dvs_api::replication::MAX_COPIES).contains(it));
                    features.copies = Some(copies.ok_or_else(|| {
                        invalid(format!("give 1 to {}", dvs_api::replication::MAX_COPIES))
                    })?);
                }
            }
        }
        Ok(features)
    }

    pub(crate) fn of_container(labels: &Labels) -> Result<Features> {
        Features::parse(labels, &["dvs.nodes", "dvs.copies", "dvs.vos"])
    }

    /// No label selects anything for a network.
    pub(crate) fn check_network(labels: &Labels) -> Result<()> {
        let found = labels.keys().find(|it| it.starts_with(PREFIX));
        found.map_or(Ok(()), |name| {
            Err(Problem::unsupported(format!("the label {name} on a network")))
        })
    }

    /// The number of copies.
    pub(crate) fn of_volume(labels: &Labels) -> Result<Option<u8>> {
        Ok(Features::parse(labels, &["dvs.copies"])?.copies)
    }

    /// The number of nodes of the `RUN` steps.
    pub(crate) fn of_build(labels: &Labels) -> Result<u16> {
        Ok(Features::parse(labels, &["dvs.nodes"])?.nodes.map_or(1, |it| it.min))
    }
}
