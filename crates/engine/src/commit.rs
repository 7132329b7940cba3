//! Snapshots of a detached container, and images made from them.

use crate::Engine;
use crate::containers::ask;
use dvs_api::Failure;
use dvs_api::manage::ManageRequest;
use dvs_api::protocol::{ImageOption, ProgramOptions, Text};
use dvs_api::settings::Settings;
use dvs_image::Name;
use dvs_image::config::Defaults;
use dvs_image::store::Image;
use dvs_store::folders::fresh_number;
use dvs_store::snapshots;

/// What a commit adds to the container's files.
#[derive(Debug, Default)]
pub struct CommitOptions {
    /// Dockerfile instructions that change no files.
    pub changes: Vec<String>,
    /// The entry in the image's history.
    pub message: String,
    /// The image's author.
    pub author: Option<String>,
    /// Keys of the image's `config` that are replaced before the changes.
    pub settings: serde_json::Map<String, serde_json::Value>,
    /// The image's names.
    pub names: Vec<Name>,
}

impl Engine {
    /// Stores a container's files under a name. The container is paused meanwhile.
    pub fn create_snapshot(&self, container: &str, name: &str) -> Result<(), Failure> {
        let (client, found) = self.find(container)?;
        client.be_patient()?;
        let request = ManageRequest::Snapshot { container: found.info.name, name: name.to_owned() };
        ask(&client, request).map(drop)
    }

    /// Makes an image from a container of this host, by way of a temporary snapshot.
    pub fn commit(&self, container: &str, options: &CommitOptions) -> Result<Image, Failure> {
        let (store, (_, container)) = (self.images(), self.find(container)?);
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
        let mut config = serde_json::json!(base.configuration.config);
        options.settings.iter().for_each(|(key, value)| config[key] = value.clone());
        base.configuration.config = serde_json::from_value(config)
            .map_err(|error| Failure::new(format!("the image's settings: {error}")))?;
        base.configuration
            .other
            .extend(options.author.clone().map(|it| ("author".into(), it.into())));
        let (transaction, state) = (store.begin()?, &self.folders.state);
        let snapshot = format!("commit-{:x}", fresh_number(0));
        self.create_snapshot(&container.info.name, &snapshot)?;
        let tree = snapshots::folder_of(
            state,
            &ImageOption::new(None, Vec::new(), Some(snapshot.clone())),
        )
        .unwrap_or_default();
        let image = dvs_image::build::commit(
            &transaction,
            base,
            &tree,
            (&options.changes, &options.message),
            &options.names,
        );
        snapshots::remove(state, &snapshot)?;
        image
    }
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
