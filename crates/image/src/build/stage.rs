//! An image under construction, and the instructions that change only its configuration.

use super::cache::Cached;
use super::dockerfile::{Command, Operation, Step};
use super::words::{self, Expander};
use crate::config::{Configuration, DEFAULT_PATH, Defaults, Healthcheck};
use crate::error::{Context, Result, fail};
use crate::layer::stack::normalize;
use crate::manifest::{Blob, Platform};
use crate::store::Image;
use dvs_fs::config::MAX_LAYERS;
use serde_json::json;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

#[derive(Debug, Clone)]
pub(super) struct Stage {
    pub(super) configuration: Configuration,
    pub(super) layers: Vec<Blob>,
    /// The `ARG`s that have a value, and that no later `ENV` has set.
    pub(super) arguments: BTreeMap<String, String>,
    /// `ENTRYPOINT` clears a `CMD` that was inherited.
    pub(super) has_own_cmd: bool,
}

impl Stage {
    /// Starts from an image, or from nothing.
    pub(super) fn new(base: Option<Image>) -> Stage {
        let Platform { os, architecture, .. } = Platform::default();
        let config = Defaults { working_dir: "/".into(), ..Defaults::default() };
        let empty =
            (Configuration { os, architecture, config, ..Configuration::default() }, Vec::new());
        let (mut configuration, layers) =
            base.map_or(empty, |it| (it.configuration, it.manifest.layers));
        if configuration.config.variable("PATH").is_none() {
            configuration.config.set_variable("PATH", DEFAULT_PATH);
        }
        // Other tools expect one entry for each layer.
        let described = configuration.history.iter().filter(|it| it["empty_layer"] != true).count();
        configuration
            .history
            .extend((described..layers.len()).map(|_| json!({ "created": configuration.created })));
        Stage { configuration, layers, arguments: BTreeMap::new(), has_own_cmd: false }
    }

    /// Of an `ENV` and an `ARG` of one name, the later one counts.
    pub(super) fn expander(&self, step: &Step) -> Expander {
        let environment = self.configuration.config.env.iter().filter_map(|it| it.split_once('='));
        let mut variables =
            BTreeMap::from_iter(environment.map(|(name, value)| (name.into(), value.into())));
        variables.extend(self.arguments.clone());
        Expander { variables, escape: step.escape }
    }

    /// A path that may be relative to the working directory.
    pub(super) fn absolute(&self, path: &str) -> PathBuf {
        normalize(&Path::new(&self.configuration.config.working_dir).join(path))
    }

    /// Adds a step to the history, with its layer. Times come from the cache, so a cached build has the same id.
    pub(super) fn record(&mut self, text: &str, result: Option<Cached>) -> Result<()> {
        let configuration = &mut self.configuration;
        let layer = result.and_then(|result| {
            configuration.created = Some(result.created);
            result.layer
        });
        let created =
            configuration.created.get_or_insert_with(|| jiff::Timestamp::UNIX_EPOCH.to_string());
        configuration.history.push(
            json!({ "created": created, "created_by": text, "empty_layer": layer.is_none() }),
        );
        if let Some(layer) = layer {
            self.layers.push(layer.blob);
            configuration.rootfs.diff_ids.push(layer.diff_id);
        }
        if self.layers.len() > MAX_LAYERS {
            return fail(format!(
                "the image has more than {MAX_LAYERS} layers; join some of its steps"
            ));
        }
        words::check_length(json!(configuration.config).to_string().len())
    }

    pub(super) fn configure(&mut self, step: &Step) -> Result<()> {
        let expander = self.expander(step);
        let defaults = &mut self.configuration.config;
        let arguments = |command: &Command| match command {
            Command::Exec(words) => words.clone(),
            Command::Shell(text) => defaults.in_shell(text),
        };
        match &step.operation {
            Operation::Cmd(command) => {
                (defaults.cmd, self.has_own_cmd) = (arguments(command), true);
            }
            Operation::Entrypoint(command) => {
                defaults.entrypoint = arguments(command);
                defaults.cmd.retain(|_| self.has_own_cmd);
            }
            Operation::Env(text) => {
                for (name, value) in expander.pairs(text)? {
                    defaults.set_variable(&name, &value);
                    self.arguments.remove(&name);
                }
            }
            Operation::Label(text) => defaults.labels.extend(expander.pairs(text)?),
            Operation::Expose(words) => {
                for word in expander.word(&words.join(" "))?.split_whitespace() {
                    defaults
                        .exposed_ports
                        .extend(ports(word)?.into_iter().map(|port| (port, json!({}))));
                }
            }
            Operation::Volume(paths) => {
                for path in paths {
                    let path = expander.word(path)?;
                    if normalize(path.as_ref()).parent().is_none()
                        || path.len() > libc::PATH_MAX as usize
                    {
                        return fail("a volume needs a path below /");
                    }
                    defaults.volumes.insert(path, json!({}));
                }
            }
            Operation::Healthcheck(command) => {
                defaults.healthcheck = healthcheck(command.as_ref(), step, &expander)?;
            }
            Operation::Maintainer(name) => {
                _ = self.configuration.other.insert("author".into(), json!(name));
            }
            Operation::OnBuild(text) => defaults.on_build.push(text.clone()),
            Operation::Shell(words) => defaults.shell.clone_from(words),
            Operation::StopSignal(word) => {
                defaults.stop_signal = expander.word(word)?;
                crate::signal(&defaults.stop_signal)?;
            }
            Operation::User(word) => defaults.user = expander.word(word)?,
            Operation::Workdir(word) => {
                let path = expander.word(word)?;
                // BuildKit keeps an absolute path as it is written.
                self.configuration.config.working_dir = if path.starts_with('/') {
                    path
                } else {
                    self.absolute(&path).display().to_string()
                };
            }
            Operation::From { .. }
            | Operation::Run(_)
            | Operation::Copy { .. }
            | Operation::Arg(_) => {
                return fail("this instruction is not allowed here");
            }
        }
        Ok(())
    }
}

/// `PORT/PROTOCOL` for each port of `[HOST:]FIRST[-LAST][/PROTOCOL]`.
fn ports(word: &str) -> Result<Vec<String>> {
    let inside = word.rsplit(':').next().unwrap_or_default().to_lowercase();
    let (range, protocol) = inside.split_once('/').unwrap_or((&inside, ""));
    let protocol = if protocol.is_empty() { "tcp" } else { protocol };
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    match (first.parse::<u16>(), last.parse(), protocol) {
        (Ok(first), Ok(last), "tcp" | "udp" | "sctp") if first <= last => {
            Ok((first..=last).map(|port| format!("{port}/{protocol}")).collect())
        }
        _ => fail(format!("'{word}' is not a port; write 80, 53/udp or 8000-8010")),
    }
}

fn healthcheck(command: Option<&Command>, step: &Step, expander: &Expander) -> Result<Healthcheck> {
    let nanoseconds = |name: &str| {
        let Some(word) = step.flags.value(name, expander)?.filter(|it| it != "0") else {
            return Ok(0);
        };
        let time = word
            .parse::<jiff::SignedDuration>()
            .ok()
            .and_then(|it| u64::try_from(it.as_nanos()).ok())
            .filter(|it| *it == 0 || *it >= 1_000_000);
        time.map_or_else(
            || fail(format!("--{name}={word}: write a time such as 30s or 1m30s, of at least 1ms")),
            Ok,
        )
    };
    Ok(Healthcheck {
        test: match command {
            None => vec!["NONE".into()],
            Some(Command::Shell(text)) => vec!["CMD-SHELL".into(), text.clone()],
            Some(Command::Exec(words)) => [&["CMD".into()], &words[..]].concat(),
        },
        interval: nanoseconds("interval")?,
        timeout: nanoseconds("timeout")?,
        start_period: nanoseconds("start-period")?,
        start_interval: nanoseconds("start-interval")?,
        retries: step
            .flags
            .value("retries", expander)?
            .map_or(Ok(0), |it| it.parse())
            .context("--retries")?,
    })
}
