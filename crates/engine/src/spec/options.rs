//! Sets the fields of a [`RunSpec`] by the names and text forms of options.
//!
//! Compose keys, updates of services and the templates of earlier releases all name options this way.

use super::{HealthTest, RunSpec};
use crate::syntax::mounts::{self, Share, Source};
use crate::syntax::quantities::{self, initial_limit};
use crate::syntax::{self, Choice, capabilities, hosts, named_signals, ports, times};
use dvs_api::Failure;
use dvs_api::guest::MAX_INSTANCES;
use dvs_api::secret::Kind;
use std::fmt::Display;
use std::path::Path;

/// An option's name without dashes, and its value. A switch has none.
pub type NamedOption<'a> = (&'a str, Option<&'a str>);

/// A change of an option that can be given several times.
#[derive(Clone, Copy)]
enum Change<'a> {
    Append(&'a str),
    /// Adds these items, and drops the others that have their keys.
    Replace(&'a [&'a str]),
    /// Drops the items with this key.
    Remove(&'a str),
}

/// Returns whether the list has changed.
fn change<T: PartialEq>(
    list: &mut Vec<T>,
    change: Change<'_>,
    parse: impl Fn(&str) -> Result<Vec<T>, Failure>,
    key: impl Fn(&T) -> String,
) -> Result<bool, Failure> {
    let count = list.len();
    match change {
        Change::Append(text) => list.extend(parse(text)?),
        Change::Replace(texts) => {
            let added = texts.iter().map(|it| parse(it)).collect::<Result<Vec<_>, _>>()?;
            let mut added = Vec::from_iter(added.into_iter().flatten());
            let keys = Vec::from_iter(added.iter().map(&key));
            list.retain(|it| added.contains(it) || !keys.contains(&key(it)));
            added.retain(|it| !list.contains(it));
            list.extend(added);
        }
        Change::Remove(text) => {
            let keys = Vec::from_iter(parse(text).iter().flatten().map(&key));
            list.retain(|it| key(it) != text && !keys.contains(&key(it)));
        }
    }
    Ok(list.len() != count)
}

fn invalid(name: &str, value: &str, why: impl Display) -> Failure {
    Failure::new(format!("invalid value '{value:.200}' for --{name}: {why}"))
}

fn path_key(path: Option<&Path>) -> String {
    path.map(|it| it.display().to_string()).unwrap_or_default()
}

fn share_key(share: &Share) -> String {
    let source = if let Source::Host { path, .. } = &share.source { Some(&**path) } else { None };
    path_key(share.target.as_deref().or(source))
}

impl RunSpec {
    /// Reads `--name=value` and `--switch` words, then the command after `--`.
    pub fn from_words(words: &[String]) -> Result<RunSpec, Failure> {
        let (mut spec, mut words) = (RunSpec::default(), words.iter());
        for word in words.by_ref().take_while(|word| *word != "--") {
            let word = word.strip_prefix("--").unwrap_or(word);
            spec.set(word.split_once('=').map_or((word, None), |it| (it.0, Some(it.1))))?;
        }
        spec.command = words.map(Into::into).collect();
        Ok(spec)
    }

    /// Sets an option, or appends to one that can be given several times.
    pub fn set(&mut self, (name, value): NamedOption<'_>) -> Result<(), Failure> {
        match value {
            None => self.switch_on(name),
            Some(value) => match self.change_list(name, Change::Append(value)) {
                Some(result) => result.map(drop),
                None => self.set_value(name, value),
            },
        }
    }

    /// Sets options. An item of a list replaces the one with the same name, path or port.
    pub fn update(&mut self, options: &[NamedOption<'_>]) -> Result<(), Failure> {
        for &(name, value) in options {
            let same = options.iter().filter(|it| it.0 == name).filter_map(|it| it.1);
            match self.change_list(name, Change::Replace(&Vec::from_iter(same))) {
                Some(result) => result.map(drop),
                None => self.set((name, value)),
            }?;
        }
        Ok(())
    }

    /// Removes the items of a list that have this name, path or port. Returns whether there were any.
    pub fn remove(&mut self, name: &str, key: &str) -> bool {
        self.change_list(name, Change::Remove(key)) == Some(Ok(true))
    }

    /// `None` if the option is no list.
    fn change_list(&mut self, name: &str, how: Change<'_>) -> Option<Result<bool, Failure>> {
        fn one<T, E: Display>(
            name: &str,
            parse: impl Fn(&str) -> Result<T, E>,
        ) -> impl Fn(&str) -> Result<Vec<T>, Failure> {
            move |text| parse(text).map(|it| vec![it]).map_err(|why| invalid(name, text, why))
        }
        let masks = |parse: fn(&str) -> Result<u64, String>| {
            move |text: &str| {
                let all = text.split(',').map(parse).collect::<Result<Vec<_>, _>>();
                all.map_err(|why| invalid(name, text, why))
            }
        };
        let limit_name = |(resource, ..): &(u32, u64, u64)| {
            let known = named_signals::LIMITS.iter().find(|it| it.1 == *resource);
            known.map(|it| it.0.to_owned()).unwrap_or_default()
        };
        Some(match name {
            "env" => change(
                &mut self.program.env,
                how,
                |text| Ok(vec![text.into()]),
                |it| it.to_string_lossy().split('=').next().unwrap_or_default().to_owned(),
            ),
            "label" => {
                change(&mut self.labels, how, |it| Ok(vec![syntax::label(it)?]), |it| it.0.clone())
            }
            "volume" => change(
                &mut self.volumes,
                how,
                |text| Ok(vec![mounts::volume(text.as_ref())?]),
                share_key,
            ),
            "mount" => {
                change(&mut self.mounts, how, one(name, mounts::long), |it| path_key(it.target()))
            }
            "tmpfs" => change(&mut self.tmpfs, how, one(name, mounts::tmpfs), |it| {
                path_key(Some(&it.path))
            }),
            "publish" => change(&mut self.ports, how, ports::publish, |it| it.port.to_string()),
            "network" => {
                change(&mut self.networks, how, one(name, str::parse), |it| format!("{it:?}"))
            }
            "network-alias" => {
                change(&mut self.network_aliases, how, |it| Ok(vec![it.into()]), Clone::clone)
            }
            "add-host" => change(&mut self.extra_hosts, how, hosts::entries, |it| it.0.clone()),
            "ulimit" => change(
                &mut self.ulimits,
                how,
                |it| Ok(vec![named_signals::ulimit(it)?]),
                limit_name,
            ),
            "cap-drop" => {
                change(&mut self.cap_drop, how, masks(capabilities::capability), u64::to_string)
            }
            "cap-add" => change(
                &mut self.cap_add,
                how,
                masks(capabilities::default_capability),
                u64::to_string,
            ),
            "secret" | "config" => {
                let (kind, list) = if name == "secret" {
                    (Kind::Secret, &mut self.secrets)
                } else {
                    (Kind::Config, &mut self.configs)
                };
                // An item is removed by its name, wherever it is mounted.
                let by_name = matches!(how, Change::Remove(key) if !key.starts_with('/'));
                change(list, how, one(name, |text| syntax::secrets::parse(kind, text)), |it| {
                    match &it.mount.source {
                        Some((_, name)) if by_name => name.clone(),
                        _ => path_key(Some(&it.mount.target)),
                    }
                })
            }
            "log-opt" => {
                let key = |it: &syntax::log_options::LogOption| it.name().to_owned();
                change(&mut self.log_options, how, one(name, str::parse), key)
            }
            "disk" => change(&mut self.disks, how, one(name, syntax::disk), |it| it.name.clone()),
            _ => return None,
        })
    }

    fn switch_on(&mut self, name: &str) -> Result<(), Failure> {
        match name {
            "interactive" => self.program.interactive = true,
            "tty" => self.program.tty = true,
            "isolated" => self.isolated = true,
            "read-only" => self.read_only = true,
            "file-server" => self.file_server = true,
            "publish-all" => self.publish_all = true,
            "publish-everywhere" => self.publish_everywhere = true,
            "no-balance" => self.no_balance = true,
            "subordinate-ids" => self.subordinate_ids = Some(true),
            "no-healthcheck" => self.health.test = Some(HealthTest::Disabled),
            "init" => self.program_is_init = false,
            "rollback" => self.rollback = true,
            // It is the default.
            "detach" => {}
            _ => return Err(Failure::new(format!("there is no switch --{name}"))),
        }
        Ok(())
    }

    fn set_value(&mut self, name: &str, value: &str) -> Result<(), Failure> {
        let (flag, given) = (format!("--{name}"), Some(value));
        let wrong = |why: String| invalid(name, value, why);
        let number = |range: std::ops::RangeInclusive<u32>| {
            let parsed = value.parse().ok().filter(|it| range.contains(it));
            parsed.ok_or_else(|| {
                wrong(format!("give a number from {} to {}", range.start(), range.end()))
            })
        };
        let truth = || value.parse::<bool>().map_err(|_| wrong("write true or false".into()));
        let time = || times::duration(&flag, value).map(Some);
        let cpus = || initial_limit(given, |it| quantities::millicpus_of(&flag, it));
        let memory = || initial_limit(given, |it| quantities::memory_of(&flag, it));
        let (limits, health) = (&mut self.limits, &mut self.health);
        match name {
            "name" => self.name = Some(value.into()),
            "hostname" => self.hostname = Some(value.into()),
            "image" => self.image = (value != "host").then(|| value.into()),
            "pull" => self.pull = Choice::named(value).map_err(wrong)?,
            "entrypoint" => self.entrypoint = Some(value.into()),
            "workdir" => self.program.workdir = Some(value.into()),
            "user" => self.program.user = Some(value.into()),
            "shm-size" => {
                let size = quantities::size(value);
                self.shm_size = Some(size.ok_or_else(|| wrong("give a size such as 64m".into()))?);
            }
            "home" => self.home = Some(Choice::named(value).map_err(wrong)?),
            "subordinate-ids" => self.subordinate_ids = Some(truth()?),
            "init" => self.program_is_init = !truth()?,
            "trusted-network" => {
                self.trusted_network =
                    Some(value.parse().map_err(|why| invalid(name, value, why))?);
            }
            "nodes" => self.nodes = Some(value.parse().map_err(wrong)?),
            "place" => self.place = Some(Choice::named(value).map_err(wrong)?),
            "retry-lost" => self.retry_lost = number(0..=u8::MAX.into())?.try_into().ok(),
            "cpus" => limits.millicpus = cpus()?,
            "memory" => limits.memory = memory()?,
            "pids" => limits.pids = initial_limit(given, quantities::pids)?,
            "total-cpus" => limits.total_millicpus = cpus()?,
            "total-memory" => limits.total_memory = memory()?,
            "total-pids" => limits.total_pids = initial_limit(given, quantities::total_pids)?,
            "cpu-shares" => limits.cpu_shares = initial_limit(given, quantities::cpu_shares)?,
            "view" => limits.view = Choice::named(value).map_err(wrong)?,
            "vos" => self.vos = Choice::named(value).map_err(wrong)?,
            "instances" => self.instances = number(1..=MAX_INSTANCES.into())?.try_into().ok(),
            "kernel" => self.kernel = Some(value.into()),
            "restart" => self.restart = quantities::restart(value)?,
            "copies" => self.copies = Some(syntax::copies(value).map_err(wrong)?),
            "min-copies" => self.min_copies = Some(syntax::copies(value).map_err(wrong)?),
            "checkpoint-every" => self.checkpoint_every = time()?,
            "rollback" => self.rollback = truth()?,
            "stop-signal" => self.stop_signal = Some(named_signals::signal(value)?),
            "stop-timeout" => self.stop_timeout = Some(number(0..=u32::MAX)?),
            "health-cmd" => health.test = Some(HealthTest::Shell(value.into())),
            "health-interval" => health.interval = time()?,
            "health-timeout" => health.timeout = time()?,
            "health-retries" => health.retries = Some(number(1..=u32::MAX)?),
            "health-start-period" => health.start_period = time()?,
            "health-start-interval" => health.start_interval = time()?,
            _ => return Err(Failure::new(format!("there is no option {flag}"))),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(line: &str) -> RunSpec {
        RunSpec::from_words(&Vec::from_iter(line.split(' ').map(String::from))).unwrap()
    }

    #[test]
    fn items_are_removed_by_their_keys() {
        let mut all = spec(
            "--env=AB=1 --volume=/a:/b:ro --mount=src=v,dst=/c --publish=2:81 --ulimit=core=0 --network=n --cap-drop=KILL",
        );
        assert!(!all.remove("env", "A"));
        for (name, key) in [
            ("env", "AB"),
            ("volume", "/b"),
            ("mount", "/c"),
            ("publish", "81"),
            ("ulimit", "core"),
            ("network", "n"),
            ("cap-drop", "kill"),
        ] {
            assert!(all.remove(name, key), "{name}");
        }
        assert_eq!(all, RunSpec::default());
    }
}
