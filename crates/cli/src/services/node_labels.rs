//! `dvs node update`: the labels that the constraints of services refer to.

use crate::arguments::ListArguments;
use crate::caller::engine;
use crate::failure::Failure;
use crate::output;
use dvs_api::service::Edit;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  dvs node update --label-add disk=ssd n2\n  dvs node update n2"
)]
pub(crate) struct Arguments {
    /// Add or change a label.
    #[arg(long, value_name = "NAME[=VALUE]")]
    label_add: Vec<String>,
    /// Remove a label.
    #[arg(long, value_name = "NAME")]
    label_rm: Vec<String>,
    /// The node.
    node: String,
    #[command(flatten)]
    list: ListArguments,
}

/// Changes the labels, and prints all of them.
pub(crate) fn update(
    Arguments { label_add, label_rm, node, list }: Arguments,
) -> Result<u8, Failure> {
    let added = label_add
        .iter()
        .map(|word| word.split_once('=').unwrap_or((word, "")))
        .map(|(name, value)| (name.into(), value.into()));
    let mut overview =
        engine().first_daemon()?.edit_service(&node, Edit::LabelNode(added.collect(), label_rm))?;
    let labels = overview.node_labels.remove(&node).unwrap_or_default();
    labels
        .iter()
        .filter(|_| !list.json)
        .try_for_each(|(name, value)| output::print_line(&format!("{name}={value}")))?;
    output::done(list.json, &serde_json::json!({ "node": node, "labels": labels }))
}
