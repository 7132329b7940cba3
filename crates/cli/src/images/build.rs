//! `dvs build`: reads the Dockerfile and the options for [`dvs_image::build`].

use super::step::{self, Placement};
use super::{Report, print_result};
use crate::caller::engine;
use crate::failure::{Failure, of_file};
use dvs_api::protocol::{ImageOption, NetworkOption};
use dvs_engine::images::PullPolicy;
use dvs_engine::text_file;
use dvs_image::Name;
use dvs_image::build::{self, Container, Dockerfile, Ignore, Options};
use dvs_image::manifest::Platform;
use dvs_image::store::Image;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// Most bytes of a secret.
const MAX_SECRET: u64 = 1 << 20;

/// Arguments of `dvs build`.
#[derive(Debug, Default, clap::Args)]
#[command(after_help = "Examples:
  dvs build -t app .                     RUN steps use all nodes of the cluster
  dvs build --hosts b,c -t app .         this host and two more, over your ssh
  dvs build --target test --build-arg VERSION=2 -f ci/Dockerfile .

The image's id goes to standard output, and all else to standard error. If a RUN step fails, its
status is the exit code.")]
pub(crate) struct BuildArguments {
    /// A name for the image.
    #[arg(short, long, value_name = "NAME[:TAG]")]
    tag: Vec<String>,
    /// The Dockerfile; - is standard input [default: Dockerfile or Containerfile in the context].
    #[arg(short, long)]
    file: Option<PathBuf>,
    /// The text of the Dockerfile, from a compose file.
    #[arg(long, hide = true, conflicts_with = "file")]
    inline: Option<String>,
    /// The value of an ARG; NAME alone passes your variable.
    #[arg(long, value_name = "NAME[=VALUE]")]
    build_arg: Vec<String>,
    /// The stage to build [default: the last].
    #[arg(long, value_name = "STAGE")]
    target: Option<String>,
    /// A label for the image.
    #[arg(long, value_name = "NAME=VALUE")]
    label: Vec<String>,
    /// A file or variable for RUN --mount=type=secret.
    #[arg(long, value_name = "id=ID,src=FILE|env=NAME")]
    secret: Vec<String>,
    /// Execute every step.
    #[arg(long)]
    no_cache: bool,
    /// Ask the registries for newer base images.
    #[arg(long)]
    pull: bool,
    /// The network of RUN steps.
    #[arg(long, value_parser = ["default", "none", "host"])]
    network: Option<String>,
    /// Must be this machine's.
    #[arg(long, value_name = "OS/ARCH")]
    platform: Option<Platform>,
    #[command(flatten)]
    pub(crate) placement: Placement,
    #[command(flatten)]
    report: Report,
    /// The folder that COPY and ADD read.
    context: PathBuf,
}

pub(super) fn command(arguments: &BuildArguments) -> Result<u8, Failure> {
    let id = arguments.build()?.id().to_string();
    print_result(
        arguments.report.json,
        &id,
        &serde_json::json!({ "id": id, "names": arguments.tag }),
    )
}

impl BuildArguments {
    /// The arguments for a compose service's `build`, on so many nodes.
    pub(crate) fn of(build: &dvs_compose::Build, nodes: Option<u16>) -> BuildArguments {
        let dvs_compose::Build {
            context,
            dockerfile,
            inline,
            tags,
            arguments,
            target,
            labels,
            secrets,
            network,
            no_cache,
            pull,
        } = build.clone();
        let mut placement = Placement::default();
        placement.nodes =
            nodes.map(|min| dvs_engine::syntax::node_range::NodeRange { min, max: None });
        BuildArguments {
            tag: tags,
            file: dockerfile,
            inline,
            build_arg: arguments,
            target,
            label: labels,
            secret: secrets,
            no_cache,
            pull,
            network,
            placement,
            context,
            ..BuildArguments::default()
        }
    }

    pub(crate) fn build(&self) -> Result<Image, Failure> {
        let (file, options) = self.read()?;
        build::build(&engine().images().begin()?, &file, &options, self, &self.report.progress())
    }

    /// Reads and checks the files, and changes nothing.
    pub(crate) fn read(&self) -> Result<(Dockerfile, Options), Failure> {
        self.platform.as_ref().map(Platform::check_native).transpose()?;
        let context =
            self.context.canonicalize().ok().filter(|it| it.is_dir()).ok_or_else(|| {
                Failure::new(format!(
                    "the context {} is not a folder; clone a repository or unpack an archive first",
                    self.context.display()
                ))
            })?;
        let defaults =
            ["Dockerfile", "Containerfile", "dockerfile"].map(|name| self.context.join(name));
        let path =
            self.file.as_ref().or(defaults.iter().find(|it| it.exists())).unwrap_or(&defaults[0]);
        let path = path.strip_prefix(".").unwrap_or(path);
        let (name, text) = match &self.inline {
            Some(text) => ("dockerfile_inline".into(), Ok(text.clone())),
            None if path == Path::new("-") => {
                ("standard input".into(), text_file::read_text(io::stdin()))
            }
            None if !path.exists() => {
                return Err(Failure::new(format!(
                    "there is no {}; name the Dockerfile with -f",
                    path.display()
                )));
            }
            None => (path.display().to_string(), File::open(path).and_then(text_file::read_text)),
        };
        let file =
            Dockerfile::parse(&name, &text.map_err(of_file(&name))?, self.target.as_deref())?;
        let ignore_files = [
            path.with_added_extension("dockerignore"),
            context.join(".dockerignore"),
            context.join(".containerignore"),
        ];
        let ignore = ignore_files.iter().find(|it| it.exists()).map(|path| {
            let text = File::open(path).and_then(text_file::read_text).map_err(of_file(path))?;
            Ignore::parse(&text)
                .map_err(|failure| Failure::new(format!("{}, {failure}", path.display())))
        });
        let options = Options {
            context,
            ignore: ignore.transpose()?.unwrap_or_default(),
            names: self.tag.iter().map(|it| Name::parse_tag(it)).collect::<Result<_, _>>()?,
            arguments: pairs(&self.build_arg, |name| std::env::var(name).ok()),
            labels: pairs(&self.label, |_| Some(String::new())),
            secrets: self.secret.iter().map(|word| secret(word)).collect::<Result<_, _>>()?,
            no_cache: self.no_cache,
            network: match self.network.as_deref() {
                Some("none") => NetworkOption::None,
                Some("host") => NetworkOption::Host,
                _ => NetworkOption::Dc,
            },
        };
        Ok((file, options))
    }
}

impl build::Host for BuildArguments {
    fn image(&self, name: &str) -> Result<Image, Failure> {
        Ok(engine().obtain_image(
            name,
            if self.pull { PullPolicy::Always } else { PullPolicy::Missing },
            &self.report.progress(),
        )?)
    }

    fn run(&self, container: &Container) -> Result<(), Failure> {
        step::run(container, &self.placement, self.report.is_quiet())
    }

    fn user_ids(&self, word: &str, image: &ImageOption) -> Result<(u32, u32), Failure> {
        dvs_runtime::preflight::user_ids(word, image)
            .map_err(|it| Failure::new(it.message.trim_start_matches("-u ")))
    }
}

/// `NAME=VALUE` words. `default` gives the value of a lone name.
fn pairs(words: &[String], default: impl Fn(&str) -> Option<String>) -> BTreeMap<String, String> {
    let pair = |word: &String| match word.split_once('=') {
        Some((name, value)) => Some((name.to_owned(), value.to_owned())),
        None => Some((word.clone(), default(word)?)),
    };
    words.iter().filter_map(pair).collect()
}

fn secret(word: &str) -> Result<(String, Vec<u8>), Failure> {
    let field = |key: &str| word.split(',').find_map(|it| it.strip_prefix(key));
    let id = field("id=")
        .ok_or_else(|| Failure::new("--secret: write id=ID,src=FILE or id=ID,env=NAME"))?;
    let Some(path) = field("src=").or(field("source=")) else {
        let name = field("env=").unwrap_or(id);
        let value = std::env::var_os(name)
            .ok_or_else(|| Failure::new(format!("secret {id}: the variable {name} is not set")))?;
        return Ok((id.to_owned(), value.into_encoded_bytes()));
    };
    let mut value = Vec::new();
    if File::open(path)
        .and_then(|it| it.take(MAX_SECRET + 1).read_to_end(&mut value))
        .map_err(of_file(path))? as u64
        > MAX_SECRET
    {
        return Err(Failure::new(format!("secret {id}: {path} is longer than {MAX_SECRET} bytes")));
    }
    Ok((id.to_owned(), value))
}
