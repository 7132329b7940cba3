//! The commands about OCI images, which are spelled `dvs VERB` or `dvs image VERB`.

pub(crate) mod build;
pub(crate) mod commit;
mod docker_flags;
mod list;
pub(crate) mod login;
pub(crate) mod pull;
pub(crate) mod step;
mod transfer;

use crate::arguments::ListArguments;
use crate::arguments::volumes::UnreachableArguments;
use crate::caller::engine;
use crate::failure::{Failure, print_warning};
use crate::output;
use dvs_image::store::{Prune, Removed};
use dvs_image::{Name, Progress};
pub(crate) use list::{ImagesArguments, list};
use serde_json::json;
use std::path::PathBuf;

/// `dvs image ...`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum ImageCommand {
    #[command(flatten)]
    Verb(ImageVerb),
    /// List the images of this host.
    #[command(visible_alias = "list")]
    Ls(ImagesArguments),
    /// Remove images.
    #[command(visible_alias = "remove")]
    Rm(RemoveArguments),
    /// Print everything about images, as JSON with Docker's keys.
    #[command(after_help = "Examples:\n  dvs image inspect nginx | jq '.[0].Config.Cmd'")]
    Inspect {
        /// Names or ids.
        #[arg(required = true, value_name = "IMAGE")]
        images: Vec<String>,
        #[command(flatten)]
        list: ListArguments,
    },
    /// Remove unused images that have no tag.
    #[command(after_help = "Examples:\n  dvs image prune\n  dvs image prune --all --build-cache")]
    Prune {
        /// Also remove unused images with a tag. On a terminal, this asks first.
        #[arg(short, long)]
        all: bool,
        /// Also remove cached build steps and cache mounts.
        #[arg(long)]
        build_cache: bool,
        /// Do not ask for confirmation.
        #[arg(short, long)]
        force: bool,
        #[command(flatten)]
        unreachable: UnreachableArguments,
        #[command(flatten)]
        list: ListArguments,
    },
}

/// The commands that have both spellings.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum ImageVerb {
    /// Build an image from a Dockerfile; RUN steps use all nodes.
    Build(Box<build::BuildArguments>),
    /// Download an image from its registry.
    Pull(pull::PullArguments),
    /// Upload an image to the registry in its name.
    #[command(
        after_help = "Examples:\n  dvs tag app registry.example.com/app:1\n  dvs push registry.example.com/app:1"
    )]
    Push {
        /// The image.
        #[arg(value_name = "NAME[:TAG]")]
        image: String,
        #[command(flatten)]
        report: Report,
    },
    /// Give an image another name.
    #[command(after_help = "Examples:\n  dvs tag app registry.example.com/app:1")]
    Tag {
        /// A name or an id.
        image: String,
        /// The new name.
        #[arg(value_name = "NAME[:TAG]")]
        name: String,
        #[command(flatten)]
        list: ListArguments,
    },
    /// Read images from a Docker or OCI archive.
    #[command(after_help = "Examples:\n  dvs load -i app.tar.gz\n  docker save app | dvs load")]
    Load {
        /// The archive, or a folder with an OCI layout [default: standard input].
        #[arg(short, long, value_name = "FILE")]
        input: Option<PathBuf>,
        #[command(flatten)]
        report: Report,
    },
    /// Write images to an archive that Docker and OCI tools read.
    #[command(
        after_help = "Examples:\n  dvs save -o app.tar app:1\n  dvs save app | ssh box dvs load"
    )]
    Save {
        /// The archive [default: standard output].
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
        /// Names or ids. A name without a tag means all its tags.
        #[arg(required = true, value_name = "IMAGE")]
        images: Vec<String>,
        /// With -o: print the ids as JSON.
        #[arg(long, requires = "output")]
        json: bool,
    },
}

/// How a long command reports.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct Report {
    /// Show no progress.
    #[arg(short, long)]
    quiet: bool,
    /// Print the result as JSON, and no progress.
    #[arg(long)]
    json: bool,
}

impl Report {
    fn is_quiet(&self) -> bool {
        self.quiet || self.json
    }

    fn progress(&self) -> Progress {
        Progress::new(self.is_quiet())
    }
}

/// Arguments of `dvs rmi`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  dvs rmi nginx:1.27\n  dvs rmi -f 4f2a9c1b")]
pub(crate) struct RemoveArguments {
    /// Remove all tags of an id. An image that is in use loses only its names.
    #[arg(short, long)]
    force: bool,
    #[command(flatten)]
    unreachable: UnreachableArguments,
    /// Names or ids.
    #[arg(required = true, value_name = "IMAGE")]
    images: Vec<String>,
    #[command(flatten)]
    list: ListArguments,
}

pub(crate) fn execute(command: ImageCommand) -> Result<u8, Failure> {
    match command {
        ImageCommand::Verb(ImageVerb::Build(arguments)) => build::command(*arguments),
        ImageCommand::Verb(ImageVerb::Pull(arguments)) => pull::command(arguments),
        ImageCommand::Verb(ImageVerb::Push { image, report }) => transfer::push(&image, &report),
        ImageCommand::Verb(ImageVerb::Load { input, report }) => {
            transfer::load(input.as_deref(), &report)
        }
        ImageCommand::Verb(ImageVerb::Save { output, images, json }) => {
            transfer::save(output.as_deref(), &images, json)
        }
        ImageCommand::Verb(ImageVerb::Tag { image, name, list }) => {
            let (image, name) = (engine().images().get(&image)?, Name::parse_tag(&name)?);
            engine().images().tag(&image, std::slice::from_ref(&name))?;
            output::done(list.json, &json!({ "image": name.short(), "id": image.id() }))
        }
        ImageCommand::Ls(arguments) => list(&arguments),
        ImageCommand::Inspect { images, .. } => list::inspect(&images),
        ImageCommand::Rm(RemoveArguments { force, unreachable, images, list }) => {
            let other = engine().image_user(unreachable.into());
            let remove = |word: &String| engine().images().remove_unused(word, force, &other);
            print_removed(images.iter().map(remove), list.json)
        }
        ImageCommand::Prune { all, build_cache, force, unreachable, list } => {
            let answer = if all && !force {
                login::ask("Remove all images that no container or service uses? [y/N] ")?
            } else {
                None
            };
            let agrees = answer.is_none_or(|it| it.starts_with(['y', 'Y']));
            print_removed(
                agrees.then(|| {
                    engine().images().prune_unused(
                        Prune { tagged: all, build_cache },
                        &engine().image_user(unreachable.into()),
                    )
                }),
                list.json,
            )
        }
    }
}

/// Prints a line for people, or JSON.
fn print_result(is_json: bool, line: &str, json: &serde_json::Value) -> Result<u8, Failure> {
    if is_json { output::print_json(json) } else { output::print_line(line) }.map(|()| 0)
}

/// Reports each removal, and goes on after one has failed.
fn print_removed(
    results: impl IntoIterator<Item = Result<Removed, Failure>>,
    is_json: bool,
) -> Result<u8, Failure> {
    let (mut untagged, mut deleted, mut is_deferred, mut exit) = (Vec::new(), Vec::new(), false, 0);
    for result in results {
        let removed = result.unwrap_or_else(|failure| {
            crate::failure::print_error(&failure.message);
            exit = failure.exit;
            Removed::default()
        });
        untagged
            .extend(removed.untagged.iter().flat_map(|it| Name::parse(it)).map(|it| it.short()));
        deleted.extend(removed.deleted);
        is_deferred |= removed.is_deferred;
    }
    if is_deferred {
        print_warning(
            "a pull or build is running, so no space was freed; afterwards run: dvs image prune",
        );
    }
    let lines = untagged
        .iter()
        .map(|it| format!("Untagged: {it}"))
        .chain(deleted.iter().map(|it| format!("Deleted: {it}")));
    lines.filter(|_| !is_json).try_for_each(|line| output::print_line(&line))?;
    output::done(is_json, &json!({ "untagged": untagged, "deleted": deleted })).map(|_| exit)
}
