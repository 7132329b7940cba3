//! `dvs build`: reads the Dockerfile and the options for [`dvs_image::build`].

use super::docker_flags::DockerFlags;
use super::step::{self, Placement};
use super::{Report, print_result};
use crate::caller::engine;
use crate::failure::{Failure, of_file};
use dvs_api::protocol::{ImageOption, NetworkOption};
use dvs_engine::images::PullPolicy;
use dvs_engine::text_file;
use dvs_image::Name;
use dvs_image::build::{
    self, Checkout, Container, Dockerfile, GitSource, Ignore, NamedContext, Options,
};
use dvs_image::manifest::Platform;
use dvs_image::store::{Image, Transaction};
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
  dvs build -t app https://example.com/app.git#main:server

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
    /// Do not use the build cache.
    #[arg(long)]
    no_cache: bool,
    /// Do not use the build cache for these stages.
    #[arg(long, value_name = "STAGE,...", value_delimiter = ',')]
    no_cache_filter: Vec<String>,
    /// What a name in FROM or --from stands for: a folder, a git URL or docker-image://IMAGE.
    #[arg(long, value_name = "NAME=SOURCE")]
    build_context: Vec<String>,
    /// Write the image's id to a file.
    #[arg(long, value_name = "FILE")]
    iidfile: Option<PathBuf>,
    /// Write the image's id, digest and names to a file, as JSON.
    #[arg(long, value_name = "FILE")]
    metadata_file: Option<PathBuf>,
    /// Push the image under each of its names.
    #[arg(long, requires = "tag")]
    push: bool,
    /// quiet and none act like --quiet; the others print plain lines.
    #[arg(long, value_parser = ["auto", "plain", "tty", "quiet", "none"])]
    progress: Option<String>,
    /// Ask the registries for newer base images.
    #[arg(long)]
    pull: bool,
    /// The network of RUN steps.
    #[arg(long, value_parser = ["default", "none", "host"])]
    network: Option<String>,
    /// The target platform, which must be this machine's.
    #[arg(long, value_name = "OS/ARCH")]
    platform: Option<Platform>,
    #[command(flatten)]
    pub(crate) placement: Placement,
    #[command(flatten)]
    report: Report,
    #[command(flatten)]
    docker_flags: DockerFlags,
    /// What COPY and ADD read: a folder or a git URL. With -, nothing; the Dockerfile is standard input.
    context: PathBuf,
}

pub(super) fn command(mut arguments: BuildArguments) -> Result<u8, Failure> {
    arguments.docker_flags.check()?;
    arguments.report.quiet |= matches!(arguments.progress.as_deref(), Some("quiet" | "none"));
    let image = arguments.build()?;
    let id = image.id().to_string();
    let metadata = serde_json::json!({
        "containerimage.config.digest": id,
        "containerimage.digest": image.manifest.blob.digest,
        "image.name": arguments.names()?.iter().map(Name::to_string).collect::<Vec<_>>().join(","),
    });
    for (path, text) in
        [(&arguments.iidfile, id.clone()), (&arguments.metadata_file, metadata.to_string())]
    {
        path.iter().try_for_each(|path| std::fs::write(path, &text).map_err(of_file(path)))?;
    }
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
        let store = engine().images();
        let (transaction, progress) = (store.begin()?, self.report.progress());
        // The checkouts are removed when the build ends.
        let (mut checkouts, mut folder) = (Vec::new(), None);
        if let Some(source) = self.context.to_str().and_then(GitSource::parse) {
            folder = Some(checkouts.push_mut(source.fetch(&transaction)?).folder().to_owned());
        } else if self.context == Path::new("-") {
            if self.file.is_some() {
                return Err(Failure::new(
                    "an archive on standard input is not supported as the context; unpack it first",
                ));
            }
            folder = Some(checkouts.push_mut(Checkout::empty(&transaction)?).folder().to_owned());
        }
        let (mut file, options) = self.read_in(folder.as_deref())?;
        for word in &self.build_context {
            let Some((name, source)) = word.split_once('=').filter(|it| !it.0.is_empty()) else {
                return Err(Failure::new(
                    "--build-context: write NAME=FOLDER, NAME=GIT-URL or NAME=docker-image://IMAGE",
                ));
            };
            file.set_context(name, named_context(source, &transaction, &mut checkouts)?);
        }
        let image = build::build(&transaction, &file, &options, self, &progress)?;
        for name in options.names.iter().filter(|_| self.push) {
            dvs_image::registry::push(&transaction, &image, name, &progress)?;
        }
        Ok(image)
    }

    /// Reads and checks the files, and changes nothing.
    pub(crate) fn read(&self) -> Result<(Dockerfile, Options), Failure> {
        self.read_in(None)
    }

    fn names(&self) -> Result<Vec<Name>, Failure> {
        self.tag.iter().map(|it| Name::parse_tag(it)).collect()
    }

    /// With a checkout, that is the context, and `--file` is relative to it.
    fn read_in(&self, checkout: Option<&Path>) -> Result<(Dockerfile, Options), Failure> {
        self.platform.as_ref().map(Platform::check_native).transpose()?;
        let given = checkout.unwrap_or(&self.context);
        let context = context_folder(given)?;
        let defaults = ["Dockerfile", "Containerfile", "dockerfile"].map(|name| given.join(name));
        let path = match (&self.file, checkout) {
            (Some(file), Some(checkout)) if file != Path::new("-") => checkout.join(file),
            (Some(file), _) => file.clone(),
            (None, _) if self.context == Path::new("-") => "-".into(),
            (None, _) => defaults.iter().find(|it| it.exists()).unwrap_or(&defaults[0]).clone(),
        };
        let path = path.strip_prefix(".").unwrap_or(&path);
        let shown = checkout.and_then(|it| path.strip_prefix(it).ok()).unwrap_or(path).display();
        let (name, text) = match &self.inline {
            Some(text) => ("dockerfile_inline".into(), Ok(text.clone())),
            None if path == Path::new("-") => {
                ("standard input".into(), text_file::read_text(io::stdin()))
            }
            None if !path.exists() => {
                return Err(Failure::new(format!(
                    "there is no {shown}; name the Dockerfile with -f"
                )));
            }
            None => (shown.to_string(), read_inside(path, checkout)),
        };
        let mut file =
            Dockerfile::parse(&name, &text.map_err(of_file(&name))?, self.target.as_deref())?;
        self.no_cache_filter.iter().try_for_each(|stage| file.skip_cache(stage))?;
        let options = Options {
            ignore: read_ignore(&context, Some(path), checkout)?,
            context,
            names: self.names()?,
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

fn context_folder(path: &Path) -> Result<PathBuf, Failure> {
    path.canonicalize().ok().filter(|it| it.is_dir()).ok_or_else(|| {
        Failure::new(format!(
            "the context {} is not a folder; clone a repository or unpack an archive first",
            path.display()
        ))
    })
}

fn named_context(
    source: &str,
    transaction: &Transaction<'_>,
    checkouts: &mut Vec<Checkout>,
) -> Result<NamedContext, Failure> {
    if let Some(image) = source.strip_prefix("docker-image://") {
        return Ok(NamedContext::Image(image.to_owned()));
    }
    if let Some(source) = GitSource::parse(source) {
        let folder = checkouts.push_mut(source.fetch(transaction)?).folder();
        return Ok(NamedContext::Folder(folder.to_owned(), Ignore::default()));
    }
    let folder = context_folder(source.as_ref())?;
    read_ignore(&folder, None, None).map(|ignore| NamedContext::Folder(folder, ignore))
}

/// The rules of the Dockerfile's own ignore file, or else of the context's.
fn read_ignore(
    context: &Path,
    dockerfile: Option<&Path>,
    checkout: Option<&Path>,
) -> Result<Ignore, Failure> {
    let own = dockerfile.map(|it| it.with_added_extension("dockerignore"));
    let mut paths = own.into_iter().chain(Ignore::FILES.map(|it| context.join(it)));
    let Some(path) = paths.find(|it| it.exists()) else { return Ok(Ignore::default()) };
    let text = read_inside(&path, checkout).map_err(of_file(&path))?;
    Ignore::parse(&text).map_err(|failure| Failure::new(format!("{}, {failure}", path.display())))
}

/// Reads a text file. The links of a checkout must not lead to the host's files.
fn read_inside(path: &Path, checkout: Option<&Path>) -> io::Result<String> {
    if let Some(checkout) = checkout
        && !path.canonicalize()?.starts_with(checkout)
    {
        return Err(io::Error::other("it lies outside the repository's context folder"));
    }
    File::open(path).and_then(text_file::read_text)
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
    let is_known = |it: &&str| {
        ["type=file", "type=env"].contains(it)
            || ["id=", "src=", "source=", "env="].iter().any(|key| it.starts_with(key))
    };
    if let Some(unknown) = word.split(',').find(|it| !is_known(it)) {
        let key = unknown.split('=').next().unwrap_or_default();
        return Err(Failure::new(format!(
            "secret {id}: this {key} is not supported; write id=ID,src=FILE or id=ID,env=NAME"
        )));
    }
    let source = field("src=").or(field("source="));
    let Some(path) = source.filter(|_| field("type=") != Some("env")) else {
        let name = field("env=").or(source).unwrap_or(id);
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
