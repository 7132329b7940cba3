//! `COPY`, `ADD` and the directory of `WORKDIR`: steps whose layer is written without a container.

use super::cache::Cached;
use super::context::Files;
use super::dockerfile::Step;
use super::stage::Stage;
use super::{Builder, add, parse_mode};
use crate::error::{Context, Result, fail};
use crate::layer::at;
use crate::layer::pack::{Content, Entries, Entry};
use crate::layer::stack::Node;
use serde_json::json;
use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};

impl Builder<'_> {
    pub(super) fn copy(
        &mut self,
        stage: &Stage,
        step: &Step,
        (sources, destination): (&[String], &str),
        is_add: bool,
    ) -> Result<Cached> {
        let (store, expander) = (self.transaction.store, stage.expander(step));
        let files = self.files(step.flag("from", &expander)?.as_deref())?;
        let owner =
            step.flag("chown", &expander)?.map(|word| self.owner(stage, &word)).transpose()?;
        let mode = step.flag("chmod", &expander)?.map(|word| parse_mode(&word)).transpose()?;
        let checksum = step.flag("checksum", &expander)?;
        let single =
            |name: &str, entry| (PathBuf::from(name), Entries([("/".into(), entry)].into()));
        let (mut selected, mut scratches) = (Vec::new(), Vec::new());
        let mut documents = step.line.documents.iter().peekable();
        for source in sources {
            if let Some(document) = documents.next_if(|it| it.marker == *source) {
                let text = if document.expands() {
                    expander.here_document(&document.body)?
                } else {
                    document.body.clone()
                };
                selected.push(single(&document.name, Entry::new(Content::Text(text), 0o644)));
                continue;
            }
            let source = expander.word(source)?;
            if is_add && (source.contains("://") || source.starts_with("git@")) {
                let scratch = scratches.push_mut(store.scratch()?);
                let (name, entry) = add::download(&source, checksum.as_deref(), &scratch.0)?;
                selected.push(single(&name, entry));
                continue;
            }
            if checksum.is_some() {
                return fail("--checksum works only with a URL");
            }
            for (path, entries) in files.select(&source)? {
                if let (true, Content::File { path: file, .. }) =
                    (is_add, &entries.0[Path::new("/")].content)
                    && let Some(extracted) = add::extract(store, file).context(&source)?
                {
                    selected
                        .extend(Files::of_layers(std::slice::from_ref(&extracted.0)).select("/")?);
                    scratches.push(extracted);
                } else {
                    selected.push((path, entries));
                }
            }
        }
        let written = expander.word(destination)?;
        let mut layer = self.new_layer(stage, owner.unwrap_or_default());
        let target = layer.image.resolve(&stage.absolute(&written)).context(&written)?;
        let is_directory = matches!(written.rsplit('/').next(), Some("" | "." | ".."))
            || layer
                .image
                .get(&target)
                .context(&written)?
                .is_some_and(|it| it.entry.is_directory());
        let is_one = selected.len() == 1;
        for (name, mut entries) in selected {
            for entry in entries.0.values_mut() {
                (entry.owner, entry.mode) =
                    (owner.unwrap_or(entry.owner), mode.unwrap_or(entry.mode));
            }
            let to = match name.file_name() {
                _ if entries.0[Path::new("/")].is_directory() || is_one && !is_directory => {
                    target.clone()
                }
                Some(name) if is_directory => target.join(name),
                Some(_) => {
                    return fail(format!(
                        "several files need a directory as their destination; write {written}/"
                    ));
                }
                None => return fail("the source has no file name; give one in the destination"),
            };
            layer.merge(entries, &to).context("copying")?;
        }
        self.finish_layer(stage, &layer.entries)
    }

    /// Creates the working directory for the stage's user, if it is missing.
    pub(super) fn create_workdir(&self, stage: &Stage) -> Result<Option<Cached>> {
        let (mut layer, defaults) = (self.new_layer(stage, (0, 0)), &stage.configuration.config);
        let path = layer.image.resolve(&stage.absolute(".")).context("WORKDIR")?;
        if layer.image.get(&path).context("WORKDIR")?.is_some_and(|it| it.entry.is_directory()) {
            return Ok(None);
        }
        if !defaults.user.is_empty() {
            layer.owner = self.owner(stage, &defaults.user)?;
        }
        layer.directory(&path).context("WORKDIR")?;
        self.finish_layer(stage, &layer.entries).map(Some)
    }

    /// The ids of `USER[:GROUP]`. A lone number is both.
    fn owner(&self, stage: &Stage, word: &str) -> Result<(u32, u32)> {
        match if word == "root" { Ok(0) } else { word.parse() } {
            Ok(id) => Ok((id, id)),
            Err(_) => self.host.user_ids(word, &self.folders(stage)),
        }
    }

    fn new_layer(&self, stage: &Stage, owner: (u32, u32)) -> NewLayer {
        NewLayer {
            image: Node::of_layers(self.folders(stage).layers()),
            entries: Entries::default(),
            owner,
        }
    }

    fn finish_layer(&self, stage: &Stage, entries: &Entries) -> Result<Cached> {
        let inputs = json!(entries.fingerprint().context("copying")?);
        self.cached(stage, &inputs, || Cached::new(self.transaction, entries))
    }
}

/// Entries that go on top of an image.
struct NewLayer {
    image: Node,
    entries: Entries,
    /// Of directories that have to be created.
    owner: (u32, u32),
}

impl NewLayer {
    /// Adds a directory and its parents. Those that the image has keep their attributes.
    fn directory(&mut self, path: &Path) -> io::Result<()> {
        let Some(parent) = path.parent() else { return Ok(()) };
        if !self.entries.0.contains_key(path) {
            let new = Entry { owner: self.owner, ..Entry::new(Content::Directory, 0o755) };
            self.entries
                .add(path.to_owned(), self.image.get(path)?.map_or(new, |node| node.entry))?;
            self.directory(parent)?;
        }
        if self.entries.0[path].is_directory() {
            Ok(())
        } else {
            Err(at(path)(io::ErrorKind::NotADirectory.into()))
        }
    }

    /// Adds entries below `to`. A directory follows the image's link of the same name, such as `/bin`.
    fn merge(&mut self, entries: Entries, to: &Path) -> io::Result<()> {
        // For each source directory: where it went, and what the image has there.
        let mut directories: HashMap<PathBuf, (PathBuf, Option<Node>)> = HashMap::new();
        for (source, entry) in entries.0 {
            let (mut path, existing) = match source.parent().zip(source.file_name()) {
                Some((parent, name)) => {
                    let (path, node) = &directories[parent];
                    (path.join(name), node.as_ref().map_or(Ok(None), |it| it.child(name))?)
                }
                None => (to.to_owned(), self.image.get(to)?),
            };
            let existing = self.entries.0.get(&path).or(existing.as_ref().map(|it| &it.entry));
            if entry.is_directory() {
                path = self.image.resolve(&path)?;
                // An existing destination keeps its attributes.
                let keeps_attributes = source.parent().is_none() && existing.is_some();
                self.directory(&path)?;
                directories.insert(source, (path.clone(), self.image.get(&path)?));
                if keeps_attributes {
                    continue;
                }
            } else if existing.is_some_and(Entry::is_directory) {
                return Err(at(&path)(io::ErrorKind::IsADirectory.into()));
            } else {
                self.directory(path.parent().unwrap_or(&path))?;
            }
            self.entries.add(path, entry)?;
        }
        Ok(())
    }
}
