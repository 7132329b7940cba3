//! `RUN`: prepares a step's mounts, has the host run its container, and stores what that wrote.

use super::cache::Cached;
use super::dockerfile::{Command, Step};
use super::flags::boolean;
use super::lines::HereDocument;
use super::stage::Stage;
use super::words::Expander;
use super::{Builder, Container, mode};
use crate::error::{Context, Result, fail};
use crate::layer::changes::changes;
use crate::layer::pack::{Content, Entries, Entry};
use crate::layer::set_owner;
use crate::layer::stack::Node;
use crate::{Digest, digest_of};
use dvs_api::protocol::{NetworkOption, ShareMode, ShareOption};
use serde_json::json;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

/// Build arguments that need no `ARG` and do not affect the cache.
pub(super) const PROXIES: [&str; 5] =
    ["HTTP_PROXY", "HTTPS_PROXY", "FTP_PROXY", "ALL_PROXY", "NO_PROXY"];
/// Where a here-document with a `#!` line is mounted.
const SCRIPT: &str = "/.dvs-script";

enum Source {
    /// A temporary copy of these entries.
    Copy(Entries),
    /// A folder that outlives the build.
    Cache {
        key: Digest,
        is_locked: bool,
        owner: (u32, u32),
        mode: u32,
    },
    Secret {
        value: Vec<u8>,
        owner: (u32, u32),
        mode: u32,
    },
}

struct Mount {
    source: Source,
    target: PathBuf,
    is_writable: bool,
}

impl Builder<'_> {
    pub(super) fn run(&mut self, stage: &Stage, step: &Step, command: &Command) -> Result<Cached> {
        let (defaults, expander) = (&stage.configuration.config, stage.expander(step));
        let (mut written, mut mounts, mut environment) =
            (Vec::new(), Vec::new(), expander.variables.clone());
        for text in step.flags.written("mount") {
            let mount = mount_fields(text, &expander)
                .and_then(|fields| self.mount(stage, written.push_mut(fields), &mut environment));
            mounts.extend(mount.context(format!("--mount={text}"))?);
        }
        let arguments = match (command, &step.line.documents[..]) {
            (Command::Exec(words), _) => words.clone(),
            (Command::Shell(text), [script])
                if *text == script.marker && script.body.starts_with("#!") =>
            {
                let source = Source::Copy(Entries(
                    [("/".into(), Entry::new(Content::Text(script.body.clone()), 0o755))].into(),
                ));
                mounts.push(Mount { source, target: SCRIPT.into(), is_writable: false });
                defaults.in_shell(SCRIPT)
            }
            (Command::Shell(text), [script]) if *text == script.marker => {
                defaults.in_shell(&script.body)
            }
            (Command::Shell(text), documents) => defaults.in_shell(
                &(text.clone() + &String::from_iter(documents.iter().map(HereDocument::written))),
            ),
        };
        let network =
            match (step.flags.value("network", &expander)?.as_deref(), self.options.network) {
                (None | Some("default"), network)
                | (Some("host"), network @ NetworkOption::Host) => network,
                (Some("none"), _) => NetworkOption::None,
                _ => {
                    return fail(
                        "--network is default or none; host needs dvs build --network host",
                    );
                }
            };
        let copies = mounts.iter().filter_map(|it| {
            if let Source::Copy(entries) = &it.source { Some(entries.fingerprint()) } else { None }
        });
        let copies = copies.collect::<io::Result<Vec<_>>>().context("--mount")?;
        let inputs = json!([
            arguments,
            expander.variables,
            defaults.user,
            defaults.working_dir,
            written,
            copies,
            network
        ]);
        for upper in PROXIES {
            let given = &self.options.arguments;
            let Some((_, any)) = given.iter().find(|it| it.0.eq_ignore_ascii_case(upper)) else {
                continue;
            };
            for name in [upper.to_owned(), upper.to_lowercase()] {
                let value = given.get(&name).unwrap_or(any).clone();
                environment.insert(name, value);
            }
        }
        self.cached(stage, &inputs, || {
            let scratch = self.transaction.store.scratch()?;
            let (shares, _locks) = self.create_mounts(mounts, &scratch.0).context("--mount")?;
            let container = Container {
                image: self.folders(stage),
                arguments,
                environment,
                user: defaults.user.clone(),
                directory: stage.absolute("."),
                shares,
                network,
                output: scratch.0.join("output"),
            };
            self.host.run(&container)?;
            let entries = changes(&container.output, &Node::of_layers(container.image.layers()));
            Cached::new(self.transaction, &entries.context("reading the step's files")?)
        })
    }

    /// Parses one `--mount`. A secret may go into the environment instead, or be absent.
    fn mount(
        &mut self,
        stage: &Stage,
        fields: &BTreeMap<String, String>,
        environment: &mut BTreeMap<String, String>,
    ) -> Result<Option<Mount>> {
        let mut fields =
            BTreeMap::from_iter(fields.iter().map(|(key, value)| (key.as_str(), value.as_str())));
        let mut take = |names: &[&str]| names.iter().find_map(|name| fields.remove(*name));
        let kind = &*take(&["type"]).unwrap_or("bind").to_ascii_lowercase();
        let mut target = take(&["target", "dst", "destination"]).map(|it| stage.absolute(it));
        let writable = take(&["rw", "readwrite"]).map(|it| boolean("rw", it)).transpose()?;
        let read_only = take(&["ro", "readonly"]).map(|it| boolean("ro", it)).transpose()?;
        let is_writable = writable.or(read_only.map(|it| !it));
        let [uid, gid, mode] = ["uid", "gid", "mode"]
            .map(|name| if matches!(kind, "cache" | "secret") { take(&[name]) } else { None });
        let id = |word: Option<&str>| word.map_or(Ok(0), str::parse);
        let (owner, mode) = (
            (id(uid).context("uid")?, id(gid).context("gid")?),
            mode.map(mode::octal).transpose()?,
        );
        let source = match kind {
            "bind" => {
                let mut selected = self
                    .files(take(&["from"]))?
                    .select(take(&["source", "src"]).unwrap_or("/"), &[])?;
                let (Some(selection), []) = (selected.pop(), &selected[..]) else {
                    return fail("name one file or folder as the source");
                };
                Some(Source::Copy(selection.entries))
            }
            // A real tmpfs would differ between the nodes.
            "tmpfs" => Some(Source::Copy(Entries(
                [("/".into(), Entry::new(Content::Directory, 0o1777))].into(),
            ))),
            "cache" => {
                let id = take(&["id"]).map(PathBuf::from).or(target.clone());
                let key = digest_of(json!([id, owner, mode]).to_string().as_bytes());
                let is_locked = match take(&["sharing"]).map(str::to_ascii_lowercase).as_deref() {
                    None | Some("shared") => false,
                    Some("locked" | "private") => true,
                    Some(_) => return fail("sharing is shared, locked or private"),
                };
                Some(Source::Cache { key, is_locked, owner, mode: mode.unwrap_or(0o755) })
            }
            "secret" => {
                let id = take(&["id", "source", "src"])
                    .or_else(|| target.as_ref()?.file_name()?.to_str())
                    .unwrap_or_default()
                    .to_owned();
                let (value, variable) = (self.options.secrets.get(&id).cloned(), take(&["env"]));
                if id.is_empty() {
                    return fail("a secret needs an id or a target");
                }
                if boolean("required", take(&["required"]).unwrap_or("false"))? && value.is_none() {
                    return fail(format!("the secret is missing; add --secret id={id},src=FILE"));
                }
                environment.extend(
                    variable
                        .zip(value.as_ref())
                        .map(|(name, value)| (name.into(), String::from_utf8_lossy(value).into())),
                );
                target = target
                    .or(variable.is_none().then(|| stage.absolute(&format!("/run/secrets/{id}"))));
                value.filter(|_| target.is_some()).map(|value| Source::Secret {
                    value,
                    owner,
                    mode: mode.unwrap_or(0o400),
                })
            }
            _ => {
                return fail("this type is not supported; there are bind, cache, secret and tmpfs");
            }
        };
        if let Some((key, _)) = fields.pop_first() {
            return fail(format!("{key} is not supported for a {kind} mount"));
        }
        let Some(source) = source else { return Ok(None) };
        let Some(target) = target.filter(|it| it.parent().is_some()) else {
            return fail("it needs a target below /");
        };
        Ok(Some(Mount {
            source,
            target,
            is_writable: is_writable.unwrap_or(matches!(kind, "cache" | "tmpfs")),
        }))
    }

    /// Returns the shares, and the locks of the caches.
    fn create_mounts(
        &self,
        mounts: Vec<Mount>,
        scratch: &Path,
    ) -> io::Result<(Vec<ShareOption>, Vec<File>)> {
        let (mut shares, mut locked) = (Vec::new(), BTreeMap::new());
        for (number, Mount { source, target, is_writable }) in mounts.into_iter().enumerate() {
            let mut host = scratch.join(number.to_string());
            match source {
                Source::Copy(entries) => {
                    let below = |path: PathBuf| {
                        Path::new("/mount").iter().chain(path.iter().skip(1)).collect()
                    };
                    fs::create_dir(&host)?;
                    Entries(
                        entries.0.into_iter().map(|(path, entry)| (below(path), entry)).collect(),
                    )
                    .create_in(&host)?;
                    host.push("mount");
                }
                Source::Secret { value, owner, mode } => {
                    fs::write(&host, value)?;
                    set_owner(File::open(&host)?.as_fd(), owner, libc::S_IFREG | mode)?;
                }
                Source::Cache { key, is_locked, owner, mode } => {
                    host = self.transaction.store.path("mounts").join(key.hex());
                    if !host.exists() {
                        fs::create_dir_all(&host)?;
                        set_owner(File::open(&host)?.as_fd(), owner, libc::S_IFDIR | mode)?;
                    }
                    if self.skips_cache && self.emptied.borrow_mut().insert(key.clone()) {
                        empty_cache(&host, owner, mode)?;
                    }
                    locked.entry(key).or_insert((File::open(&host)?, false)).1 |= is_locked;
                }
            }
            shares.push(ShareOption {
                host,
                path: target,
                mode: if is_writable { ShareMode::ReadWrite } else { ShareMode::ReadOnly },
            });
        }
        // In the order of the keys, so that two builds cannot deadlock.
        let lock = |(file, is_locked): (File, bool)| {
            if is_locked { file.lock() } else { file.lock_shared() }.map(|()| file)
        };
        Ok((shares, locked.into_values().map(lock).collect::<io::Result<_>>()?))
    }
}

/// The expanded fields of a `--mount`, by their keys in lower case.
fn mount_fields(text: &str, expander: &Expander) -> Result<BTreeMap<String, String>> {
    let mut reader = csv::Reader::from_reader(text.as_bytes());
    let fields = reader.headers().context("it is malformed")?.iter().map(|field| {
        let field = expander.word(field)?;
        let (key, value) = field.split_once('=').unwrap_or((&field, "true"));
        Ok((key.to_ascii_lowercase(), value.to_owned()))
    });
    fields.collect()
}

/// Makes a cache mount as new, once no other build uses it.
fn empty_cache(folder: &Path, owner: (u32, u32), mode: u32) -> io::Result<()> {
    let directory = File::open(folder)?;
    directory.lock()?;
    set_owner(directory.as_fd(), owner, libc::S_IFDIR | mode)?;
    folder.read_dir()?.try_for_each(|entry| dvs_store::folders::remove_tree(&entry?.path()))
}
