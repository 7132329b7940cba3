//! `dvs commit`: an image from a detached container, by way of a temporary snapshot.

use super::print_result;
use crate::arguments::ListArguments;
use crate::caller::engine;
use crate::containers;
use crate::failure::Failure;
use dvs_api::protocol::{ImageOption, ProgramOptions, Text};
use dvs_api::settings::Settings;
use dvs_image::Name;
use dvs_image::config::Defaults;
use dvs_store::folders::{Folders, fresh_number};
use dvs_store::snapshots;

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
    #[arg(value_name = "DC")]
    pub(crate) container: String,
    /// The image's name.
    #[arg(value_name = "NAME[:TAG]")]
    name: Option<String>,
    #[command(flatten)]
    list: ListArguments,
}

pub(crate) fn commit(arguments: &CommitArguments) -> Result<u8, Failure> {
    let names = Vec::from_iter(arguments.name.as_deref().map(Name::parse_tag).transpose()?);
    let (store, (_, container)) = (engine().images(), engine().find(&arguments.container)?);
    let base = Settings::of(&container.options)?
        .image
        .map(|it| store.get(&it.id.to_string()))
        .transpose()?;
    let Some(mut base) =
        base.filter(|it| it.manifest.layers.len() == container.options.image.layers().len())
    else {
        return Err(Failure::new(format!(
            "container {0} has the host's files, a folder or --layer below it, which an image cannot refer to; use: dvs snapshot create {0} NAME",
            container.info.name
        )));
    };
    container.program.inspect(|program| adopt(&mut base.configuration.config, program));
    base.configuration
        .other
        .extend(arguments.author.clone().map(|it| ("author".into(), it.into())));
    let (transaction, state) = (store.begin()?, Folders::of_process().state);
    let snapshot = format!("commit-{:x}", fresh_number(0));
    containers::snapshots::create(&container.info.name, &snapshot)?;
    let tree =
        snapshots::folder_of(&state, &ImageOption::new(None, Vec::new(), Some(snapshot.clone())))
            .unwrap_or_default();
    let image = dvs_image::build::commit(
        &transaction,
        base,
        &tree,
        (&arguments.change, &arguments.message),
        &names,
    );
    snapshots::remove(&state, &snapshot)?;
    let id = image?.id().to_string();
    print_result(arguments.list.json, &id, &serde_json::json!({ "id": id }))
}

/// Makes the container's command, variables, user and directory the image's, as Docker does.
fn adopt(defaults: &mut Defaults, program: &ProgramOptions) {
    let text = |text: &Text| String::from_utf8_lossy(&text.0).into_owned();
    let arguments = Vec::from_iter(program.arguments.iter().map(text));
    if !arguments.starts_with(&defaults.entrypoint) {
        defaults.entrypoint.clear();
    }
    defaults.cmd = arguments[defaults.entrypoint.len()..].to_vec();
    for variable in program.environment.iter().map(text) {
        if let Some((name, value)) =
            variable.split_once('=').filter(|it| !["PWD", "HOSTNAME", "TERM"].contains(&it.0))
        {
            defaults.set_variable(name, value);
        }
    }
    defaults.user = program.user.clone().unwrap_or_default();
    defaults.working_dir = program.directory.clone().unwrap_or_default().display().to_string();
}
