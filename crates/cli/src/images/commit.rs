//! `dvs commit`: an image from a detached container.

use super::print_result;
use crate::arguments::ListArguments;
use crate::caller::engine;
use crate::failure::Failure;
use dvs_engine::commit::CommitOptions;
use dvs_image::Name;

/// Arguments of `dvs commit`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dvs commit web web:patched
  dvs commit -c 'CMD [\"nginx\"]' -m 'Add the site' web site

The container is paused meanwhile. Volumes and shared folders are not included.")]
pub(crate) struct CommitArguments {
    /// A Dockerfile instruction that changes no files, such as CMD or ENV.
    #[arg(short, long, value_name = "INSTRUCTION")]
    change: Vec<String>,
    /// The entry in the image's history.
    #[arg(short, long, default_value = "dvs commit")]
    message: String,
    /// The image's author.
    #[arg(short, long)]
    author: Option<String>,
    /// The container.
    #[arg(value_name = "CONTAINER")]
    pub(crate) container: String,
    /// The image's name.
    #[arg(value_name = "NAME[:TAG]")]
    name: Option<String>,
    #[command(flatten)]
    list: ListArguments,
}

pub(crate) fn commit(arguments: &CommitArguments) -> Result<u8, Failure> {
    let names = Vec::from_iter(arguments.name.as_deref().map(Name::parse_tag).transpose()?);
    let options = CommitOptions {
        changes: arguments.change.clone(),
        message: arguments.message.clone(),
        author: arguments.author.clone(),
        names,
        ..CommitOptions::default()
    };
    let id = engine().commit(&arguments.container, &options)?.id().to_string();
    print_result(arguments.list.json, &id, &serde_json::json!({ "id": id }))
}
