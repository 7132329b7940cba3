//! Makes new images: from a Dockerfile, or from the files of a container.
//!
//! Stages are built on demand, one step at a time. The caller's [`Host`] runs the containers.

mod add;
mod cache;
mod context;
mod copy;
mod dockerfile;
mod flags;
mod git;
mod lines;
mod mode;
mod new_layer;
mod pattern;
mod run;
mod stage;
#[cfg(test)]
mod tests;
mod words;

pub(crate) use cache::cached_layers;
pub use context::Ignore;
pub use git::{Checkout, GitSource};

use crate::error::{Context, Result, fail};
use crate::layer::changes::changes;
use crate::layer::stack::Node;
use crate::manifest::Platform;
use crate::store::{Image, Scratch, Transaction};
use crate::{Digest, Name, Progress};
use cache::Cached;
use context::Files;
use dockerfile::{Operation, Step};
use dvs_api::Failure;
use dvs_api::protocol::{ImageOption, NetworkOption, ShareOption};
use stage::Stage;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use words::Expander;

/// Most stages of a Dockerfile.
const MAX_STAGES: usize = 128;

/// The container of one `RUN`.
pub struct Container {
    /// Its root.
    pub image: ImageOption,
    /// The program and its arguments.
    pub arguments: Vec<String>,
    /// Its variables, which may hold secrets.
    pub environment: BTreeMap<String, String>,
    /// `USER[:GROUP]`; empty for root.
    pub user: String,
    /// The working directory.
    pub directory: PathBuf,
    /// Its mounts.
    pub shares: Vec<ShareOption>,
    /// Its network.
    pub network: NetworkOption,
    /// Where it leaves its writable layer.
    pub output: PathBuf,
}

/// What a build needs from the command.
pub trait Host {
    /// Finds or pulls an image.
    fn image(&self, name: &str) -> Result<Image>;
    /// Runs a container to its end, and fails unless its program succeeds.
    fn run(&self, container: &Container) -> Result<()>;
    /// The ids of `USER[:GROUP]` in an image.
    fn user_ids(&self, word: &str, image: &ImageOption) -> Result<(u32, u32)>;
}

/// The settings of a build.
#[derive(Default)]
pub struct Options {
    /// The folder that `COPY` reads.
    pub context: PathBuf,
    /// What is hidden in it.
    pub ignore: Ignore,
    /// The names of the result.
    pub names: Vec<Name>,
    /// Values for `ARG`.
    pub arguments: BTreeMap<String, String>,
    /// More labels for the result.
    pub labels: BTreeMap<String, String>,
    /// The values of secret mounts, by id.
    pub secrets: BTreeMap<String, Vec<u8>>,
    /// Every step is executed.
    pub no_cache: bool,
    /// The network of `RUN`.
    pub network: NetworkOption,
}

/// What a name stands for in `FROM`, `COPY --from` and `RUN --mount=from`, instead of a stage or an image.
#[derive(Debug)]
pub enum NamedContext {
    /// A folder, and what is hidden in it.
    Folder(PathBuf, Ignore),
    /// The name of an image.
    Image(String),
}

/// A parsed Dockerfile, and the stage to build.
#[derive(Debug)]
pub struct Dockerfile {
    /// For messages.
    name: String,
    /// The `ARG`s before the first `FROM`.
    globals: Vec<Step>,
    /// Each begins with its `FROM`.
    stages: Vec<Vec<Step>>,
    target: usize,
    /// By [`context_key`].
    contexts: BTreeMap<String, NamedContext>,
    /// The stages whose steps are always executed.
    uncached: BTreeSet<usize>,
}

impl Dockerfile {
    /// Parses a file's text. The target is the last stage by default.
    ///
    /// # Errors
    /// The file is malformed, uses an unsupported flag or has no such target.
    pub fn parse(name: &str, text: &str, target: Option<&str>) -> Result<Dockerfile> {
        let mut file = Dockerfile {
            name: name.to_owned(),
            globals: Vec::new(),
            stages: Vec::new(),
            target: 0,
            contexts: BTreeMap::new(),
            uncached: BTreeSet::new(),
        };
        for step in dockerfile::parse(text).or_else(|failure| fail(format!("{name}, {failure}")))? {
            let refuse = |why: String| fail(format!("{name}, line {}: {why}", step.line.number));
            match &step.operation {
                Operation::From { .. } if file.stages.len() == MAX_STAGES => {
                    return refuse(format!("more than {MAX_STAGES} stages"));
                }
                Operation::From { .. } => file.stages.push(Vec::new()),
                Operation::Arg(_) => {}
                _ if file.stages.is_empty() => {
                    return refuse("only ARG can come before the first FROM".into());
                }
                _ => {}
            }
            file.stages.last_mut().unwrap_or(&mut file.globals).push(step);
        }
        let found = match target {
            Some(target) => file.stage_named(target).ok_or(format!(
                "{name} has no stage {target}; name one with FROM IMAGE AS {target}"
            )),
            None => file
                .stages
                .len()
                .checked_sub(1)
                .ok_or(format!("{name} has no FROM; begin with FROM IMAGE")),
        };
        found.map(|target| Dockerfile { target, ..file }).or_else(fail)
    }

    /// Replaces the stage or image of a name.
    pub fn set_context(&mut self, name: &str, context: NamedContext) {
        self.contexts.insert(context_key(name), context);
    }

    /// Has every step of a stage executed.
    ///
    /// # Errors
    /// There is no such stage.
    pub fn skip_cache(&mut self, stage: &str) -> Result<()> {
        let Some(index) = self.stage_named(stage) else {
            return fail(format!("{} has no stage {stage}", self.name));
        };
        self.uncached.insert(index);
        Ok(())
    }

    fn stage_named(&self, wanted: &str) -> Option<usize> {
        self.stage_before(self.stages.len(), wanted)
    }

    /// The last stage of a name before an index.
    fn stage_before(&self, index: usize, wanted: &str) -> Option<usize> {
        self.stages[..index].iter().rposition(|steps| matches!(&steps[0].operation, Operation::From { name: Some(name), .. } if name.eq_ignore_ascii_case(wanted)))
    }

    /// Adds a step's place to an error, unless that comes from a stage that the step needs.
    fn locate(&self, step: &Step, failure: Failure) -> Failure {
        let prefix = format!("{}, line ", self.name);
        if failure.message.starts_with(&prefix) {
            return failure;
        }
        Failure { message: format!("{prefix}{}: {failure}", step.line.number), ..failure }
    }
}

/// Builds an image.
///
/// # Errors
/// A step fails. The message names its line, and the steps before it stay cached.
pub fn build(
    transaction: &Transaction<'_>,
    file: &Dockerfile,
    options: &Options,
    host: &dyn Host,
    progress: &Progress,
) -> Result<Image> {
    let mut builder = Builder {
        transaction,
        file,
        options,
        host,
        progress,
        empty: transaction.store.scratch()?,
        globals: BTreeMap::new(),
        declared: BTreeSet::new(),
        stages: HashMap::new(),
        skips_cache: false,
        emptied: RefCell::default(),
    };
    let (platform, mut globals) = (Platform::default(), BTreeMap::new());
    for (name, value) in [
        ("PLATFORM", &*platform.to_string()),
        ("OS", &platform.os),
        ("ARCH", &platform.architecture),
        ("VARIANT", ""),
    ] {
        for name in ["BUILD", "TARGET"].map(|side| format!("{side}{name}")) {
            let value = options.arguments.get(&name).map_or(value, String::as_str);
            globals.insert(name, value.to_owned());
        }
    }
    for step in &file.globals {
        let expander = Expander { variables: globals.clone(), escape: step.escape };
        builder
            .declare(step, expander, &mut globals)
            .map_err(|failure| file.locate(step, failure))?;
    }
    builder.globals = globals;
    let mut stage = builder.stage(file.target)?;
    for name in options.arguments.keys().filter(|it| {
        !builder.declared.contains(*it) && !run::PROXIES.contains(&&*it.to_uppercase())
    }) {
        progress
            .line(&format!("The build argument {name} was not used; declare it with ARG {name}"));
    }
    stage.configuration.config.labels.extend(options.labels.clone());
    transaction.add_image(&stage.configuration, &stage.layers, &options.names)
}

/// Makes an image of `base` and the persistent tree of one of its containers. `instructions` change its configuration.
///
/// # Errors
/// An instruction is not allowed, or the layer cannot be written.
pub fn commit(
    transaction: &Transaction<'_>,
    base: Image,
    tree: &Path,
    (instructions, message): (&[String], &str),
    names: &[Name],
) -> Result<Image> {
    let mut stage = Stage::new(Some(base));
    for text in instructions {
        let configured = dockerfile::parse(text)
            .and_then(|steps| steps.iter().try_for_each(|step| stage.configure(step)));
        configured.context(format!("--change {text}"))?;
    }
    let image = Node::of_layers(&transaction.store.layer_folders(&stage.configuration));
    let entries = changes(tree, &image).context("reading the container's files")?;
    stage.record(message, Some(Cached::new(transaction, &entries)?))?;
    transaction.add_image(&stage.configuration, &stage.layers, names)
}

struct Builder<'a> {
    transaction: &'a Transaction<'a>,
    file: &'a Dockerfile,
    options: &'a Options,
    host: &'a dyn Host,
    progress: &'a Progress,
    /// The lowest folder of every step's container.
    empty: Scratch,
    /// The values of the `ARG`s before the first `FROM`.
    globals: BTreeMap<String, String>,
    /// The names of all `ARG`s so far.
    declared: BTreeSet<String>,
    /// By index; `None` while a stage is being built.
    stages: HashMap<usize, Option<Stage>>,
    /// Every step of the current stage is executed.
    skips_cache: bool,
    /// The cache mounts that such steps have emptied.
    emptied: RefCell<BTreeSet<Digest>>,
}

impl Builder<'_> {
    fn stage(&mut self, index: usize) -> Result<Stage> {
        if let Some(known) = self.stages.get(&index) {
            return known.clone().map_or_else(|| fail("the stage depends on itself"), Ok);
        }
        self.stages.insert(index, None);
        let (file, mut stage) = (self.file, Stage::new(None));
        let Some(steps) = file.stages.get(index) else {
            return fail(format!("there is no stage {index}"));
        };
        if let Operation::From { name: Some(name), .. } = &steps[0].operation
            && let Some(replaced) = self.named_stage(name)?
        {
            self.stages.insert(index, Some(replaced.clone()));
            return Ok(replaced);
        }
        let skips_cache = self.options.no_cache || file.uncached.contains(&index);
        let outer_skips_cache = std::mem::replace(&mut self.skips_cache, skips_cache);
        let mut label = format!("stage {index}");
        for (step, number) in steps.iter().zip(1..) {
            if let Operation::From { name: Some(name), .. } = &step.operation {
                label.clone_from(name);
            }
            self.progress.line(&format!(
                "[{label} {number}/{}] {:.200}",
                steps.len(),
                step.line.text
            ));
            let done = match &step.operation {
                Operation::From { image, .. } => {
                    self.base(step, image, index).map(|base| stage = base)
                }
                _ => self.execute(&mut stage, step),
            };
            done.map_err(|failure| file.locate(step, failure))?;
        }
        self.skips_cache = outer_skips_cache;
        self.stages.insert(index, Some(stage.clone()));
        Ok(stage)
    }

    /// The stage that a named context gives, if there is one of this name.
    fn named_stage(&mut self, name: &str) -> Result<Option<Stage>> {
        match self.file.contexts.get(&context_key(name)) {
            None => Ok(None),
            Some(NamedContext::Image(image)) => Ok(Some(Stage::new(Some(self.host.image(image)?)))),
            Some(NamedContext::Folder(..)) => {
                let (mut stage, files) = (Stage::new(None), self.files(Some(name))?);
                let layer = self.copy_all(&stage, &files)?;
                stage.record(&format!("COPY --from={name} / /"), Some(layer)).map(|()| Some(stage))
            }
        }
    }

    /// Executes a `FROM` and the triggers of its image.
    fn base(&mut self, step: &Step, image: &str, index: usize) -> Result<Stage> {
        let expander = Expander { variables: self.globals.clone(), escape: step.escape };
        step.flags
            .value("platform", &expander)?
            .unwrap_or_default()
            .parse::<Platform>()?
            .check_native()?;
        let image = expander.word(image)?;
        let mut stage = match self.file.stage_before(index, &image) {
            Some(earlier) => Stage { has_own_cmd: false, ..self.stage(earlier)? },
            None if image == "scratch" => Stage::new(None),
            None => match self.named_stage(&image)? {
                Some(stage) => stage,
                None => Stage::new(Some(self.host.image(&image)?)),
            },
        };
        Platform::of(&stage.configuration).check_native()?;
        for trigger in std::mem::take(&mut stage.configuration.config.on_build) {
            let shown = format!("ONBUILD {trigger:.200}");
            self.progress.line(&format!("  {shown}"));
            let steps = dockerfile::parse(&trigger).context(&shown)?;
            steps.iter().try_for_each(|step| self.execute(&mut stage, step)).context(&shown)?;
        }
        Ok(stage)
    }

    fn execute(&mut self, stage: &mut Stage, step: &Step) -> Result<()> {
        let result = match &step.operation {
            Operation::Run(command) => Some(self.run(stage, step, command)?),
            Operation::Copy { sources, destination, is_add } => {
                Some(self.copy(stage, step, (sources, destination), *is_add)?)
            }
            Operation::Arg(_) => {
                self.declare(step, stage.expander(step), &mut stage.arguments).map(|()| None)?
            }
            Operation::Workdir(_) => {
                stage.configure(step).and_then(|()| self.create_workdir(stage))?
            }
            _ => stage.configure(step).map(|()| None)?,
        };
        stage.record(&step.line.text, result)
    }

    /// Executes an `ARG`. The command line comes first, then the default, then the global value.
    fn declare(
        &mut self,
        step: &Step,
        mut expander: Expander,
        arguments: &mut BTreeMap<String, String>,
    ) -> Result<()> {
        let Operation::Arg(text) = &step.operation else { return Ok(()) };
        for word in words::split(text, step.escape) {
            let (name, default) =
                word.split_once('=').map_or((word, None), |(name, value)| (name, Some(value)));
            let name = &expander.word(name)?;
            let value = match (self.options.arguments.get(name), default) {
                (None, Some(default)) => Some(expander.word(default)?),
                (given, _) => given.or(self.globals.get(name)).cloned(),
            };
            self.declared.insert(name.to_owned());
            if let Some(value) = value {
                expander.variables.insert(name.to_owned(), value.clone());
                arguments.insert(name.to_owned(), value);
            }
            words::check_length(arguments.values().map(String::len).sum())?;
        }
        Ok(())
    }

    /// The files of a stage or an image; by default those of the context.
    fn files(&mut self, from: Option<&str>) -> Result<Files> {
        let Some(from) = from else {
            return Ok(Files {
                root: Node::of_folder(&self.options.context),
                ignore: self.options.ignore.clone(),
            });
        };
        let stage = self.file.stage_named(from).or(from.parse().ok());
        let configuration = match (self.file.contexts.get(&context_key(from)), stage) {
            (Some(NamedContext::Folder(folder, ignore)), _) => {
                return Ok(Files { root: Node::of_folder(folder), ignore: ignore.clone() });
            }
            (Some(NamedContext::Image(image)), _) => self.host.image(image)?.configuration,
            (None, Some(index)) => self.stage(index)?.configuration,
            (None, None) if from == "scratch" => return Ok(Files::of_layers(&[])),
            (None, None) => self.host.image(from)?.configuration,
        };
        Ok(Files::of_layers(&self.transaction.store.layer_folders(&configuration)))
    }

    fn folders(&self, stage: &Stage) -> ImageOption {
        ImageOption::new(
            Some(self.empty.0.clone()),
            self.transaction.store.layer_folders(&stage.configuration),
            None,
        )
    }
}

/// The full form of a name, so that `alpine` and `docker.io/library/alpine:latest` are one context.
fn context_key(name: &str) -> String {
    let name = name.to_lowercase();
    Name::parse(&name).map_or(name, |it| it.to_string())
}
