//! `COPY`, `ADD` and the directory of `WORKDIR`: steps whose layer is written without a container.

use super::cache::Cached;
use super::context::{Files, Ignore};
use super::dockerfile::Step;
use super::git::GitSource;
use super::new_layer::{NewLayer, Selection};
use super::stage::Stage;
use super::words::Expander;
use super::{Builder, add, mode};
use crate::error::{Context, Result, fail};
use crate::layer::pack::{Content, Entries, Entry};
use crate::layer::stack::Node;
use crate::store::Scratch;
use serde_json::json;
use std::path::Path;

/// The sources of one step, while they are gathered.
struct Sources<'a> {
    step: &'a Step,
    is_add: bool,
    files: Files,
    exclude: Ignore,
    checksum: Option<String>,
    selected: Vec<Selection>,
    /// Downloads, checkouts and unpacked archives, which the selections refer to.
    scratches: Vec<Scratch>,
}

impl Builder<'_> {
    pub(super) fn copy(
        &mut self,
        stage: &Stage,
        step: &Step,
        (sources, destination): (&[String], &str),
        is_add: bool,
    ) -> Result<Cached> {
        let (flags, expander) = (&step.flags, stage.expander(step));
        let owner =
            flags.value("chown", &expander)?.map(|word| self.owner(stage, &word)).transpose()?;
        let mode = flags.value("chmod", &expander)?;
        mode.iter().try_for_each(|word| mode::change(word, 0, false).map(drop))?;
        // The scratch folders live until the layer is written.
        let Sources { selected, scratches: _scratches, .. } =
            self.gather(step, sources, is_add, &expander)?;
        let written = expander.word(destination)?;
        let names_directory = matches!(written.rsplit('/').next(), Some("" | "." | ".."));
        let (mut layer, mut last_file) = (self.new_layer(stage, owner.unwrap_or_default()), None);
        if selected.is_empty() {
            self.progress.line("  Warning: no file matches, so this step copies nothing");
        }
        for (mut selection, number) in selected.into_iter().zip(0..) {
            selection.confine_hard_links(number);
            for entry in selection.entries.0.values_mut() {
                entry.owner = owner.unwrap_or(entry.owner);
                if let Some(word) = mode.as_ref().filter(|_| !selection.is_archive) {
                    entry.mode = mode::change(word, entry.mode, entry.is_directory())?;
                }
            }
            let mut to = layer.resolve(&stage.absolute(&written)).context(&written)?;
            let is_directory = names_directory
                || layer.get(&to).context(&written)?.is_some_and(|it| it.is_directory());
            match selection.path.file_name() {
                _ if selection.top().is_directory() => {}
                Some(name) if is_directory => to.push(name),
                None if is_directory => {
                    return fail("the source has no file name; give one in the destination");
                }
                _ => {
                    if let Some(last) = last_file.replace(selection.path.clone()) {
                        let (new, last) = (selection.path.display(), last.display());
                        self.progress.line(&format!(
                            "  Warning: {new} replaces {last}; to keep both, write {written}/"
                        ));
                    }
                }
            }
            layer.merge(selection, &to).context("copying")?;
        }
        self.finish_layer(stage, &layer.entries)
    }

    /// Finds or fetches all sources. Here-documents come last.
    fn gather<'a>(
        &mut self,
        step: &'a Step,
        words: &[String],
        is_add: bool,
        expander: &Expander,
    ) -> Result<Sources<'a>> {
        let patterns = step
            .flags
            .written("exclude")
            .map(|it| expander.word(it))
            .collect::<Result<Vec<_>>>()?;
        let mut sources = Sources {
            step,
            is_add,
            files: self.files(step.flags.value("from", expander)?.as_deref())?,
            exclude: Ignore::of_patterns(&patterns)?,
            checksum: step.flags.value("checksum", expander)?,
            selected: Vec::new(),
            scratches: Vec::new(),
        };
        if sources.checksum.is_some() && (words.len() > 1 || !step.line.documents.is_empty()) {
            return fail("--checksum works only with a URL as the one source");
        }
        let (mut documents, mut texts) = (step.line.documents.iter().peekable(), Vec::new());
        for word in words {
            let Some(document) = documents.next_if(|it| it.marker == *word) else {
                self.add_source(&expander.word(word)?, &mut sources)?;
                continue;
            };
            let text = if document.expands() {
                expander.here_document(&document.body)?
            } else {
                document.body.clone()
            };
            texts.push(Selection::of_file(&document.name, Entry::new(Content::Text(text), 0o644)));
        }
        sources.selected.extend(texts);
        Ok(sources)
    }

    fn add_source(&self, source: &str, sources: &mut Sources<'_>) -> Result<()> {
        let Sources { step, is_add, files, exclude, checksum, selected, scratches } = sources;
        let (store, flags, git) = (self.transaction.store, &step.flags, GitSource::parse(source));
        let is_remote = git.is_some() || source.contains("://");
        if is_remote && !*is_add {
            return fail("COPY cannot download; use ADD");
        }
        if let Some(git) = git {
            let checkout = git
                .fetch_anonymously(self.transaction, flags.switch("keep-git-dir") == Some(true))?;
            if let Some(expected) = checksum.as_ref().filter(|it| !checkout.commit.starts_with(*it))
            {
                return fail(format!("the commit is {}, not {expected}", checkout.commit));
            }
            selected.extend(Files::of_folder(checkout.folder()).select("/", &[exclude])?);
            scratches.push(checkout.into_scratch());
            return Ok(());
        }
        let mut found = if is_remote {
            vec![add::download(
                source,
                checksum.as_deref(),
                &scratches.push_mut(store.scratch()?).0,
            )?]
        } else if checksum.is_some() {
            return fail("--checksum works only with a URL");
        } else if flags.switch("parents") == Some(true) {
            files.select_with_parents(source, exclude)?
        } else {
            files.select(source, &[exclude])?
        };
        found.retain(|it| {
            it.top().is_directory()
                || !exclude.excludes(&Path::new("/").join(it.path.file_name().unwrap_or_default()))
        });
        for selection in found {
            if flags.switch("unpack").unwrap_or(*is_add && !is_remote)
                && let Content::File { path, .. } = &selection.top().content
                && let Some((content, scratch)) =
                    add::extract(store, path).context(selection.path.display())?
            {
                for flag in
                    ["chmod", "exclude"].into_iter().filter(|it| flags.written(it).next().is_some())
                {
                    self.progress.line(&format!(
                        "  Warning: --{flag} does not apply to the content of an archive"
                    ));
                }
                selected.push(content);
                scratches.push(scratch);
            } else {
                selected.push(selection);
            }
        }
        Ok(())
    }

    /// A layer with all files of a source.
    pub(super) fn copy_all(&self, stage: &Stage, files: &Files) -> Result<Cached> {
        let mut layer = self.new_layer(stage, (0, 0));
        for selection in files.select("/", &[])? {
            layer.merge(selection, Path::new("/")).context("copying")?;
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

    /// The ids of `[USER][:[GROUP]]`. A lone number is both. An empty name means `root`, which needs no `/etc/passwd`.
    fn owner(&self, stage: &Stage, word: &str) -> Result<(u32, u32)> {
        let (user, group) =
            word.split_once(':').map_or((word, None), |(user, group)| (user, Some(group)));
        let number =
            |name: &str| if matches!(name, "" | "root") { Some(0) } else { name.parse().ok() };
        let look_up = |word: &str| self.host.user_ids(word, &self.folders(stage));
        let (uid, gid) = number(user).map_or_else(|| look_up(user), |id| Ok((id, id)))?;
        match group {
            None => Ok((uid, gid)),
            Some(group) => number(group)
                .map_or_else(|| look_up(&format!("{uid}:{group}")), |gid| Ok((uid, gid))),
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
