//! The files that `COPY` can read: a build context with its `.dockerignore`, or an image.

use super::new_layer::Selection;
use crate::error::{Context, Result, fail};
use crate::layer::stack::{Node, normalize};
use glob::{MatchOptions, Pattern};
use std::io;
use std::path::{Path, PathBuf};

/// Most wildcards of one pattern, whose matching backtracks.
const MAX_WILDCARDS: usize = 12;
const MATCHING: MatchOptions = MatchOptions {
    case_sensitive: true,
    require_literal_separator: true,
    require_literal_leading_dot: false,
};

/// The rules of a `.dockerignore`: a pattern, and whether it is an exception. The last that matches decides.
#[derive(Debug, Clone, Default)]
pub struct Ignore(Vec<(Pattern, bool)>);

impl Ignore {
    /// The files of a context with such rules. The first that exists counts, unless the Dockerfile has its own.
    pub const FILES: [&str; 2] = [".dockerignore", ".containerignore"];

    /// Parses the file's text.
    ///
    /// # Errors
    /// A pattern is malformed. The message begins with its line number.
    pub fn parse(text: &str) -> Result<Ignore> {
        let lines = text
            .lines()
            .zip(1..)
            .filter(|(line, _)| !line.starts_with('#') && !line.trim().is_empty());
        let rules = lines.map(|(line, number)| rule(line).context(format!("line {number}")));
        rules.collect::<Result<_>>().map(Ignore)
    }

    /// The rules of `--exclude` flags.
    pub(super) fn of_patterns(patterns: &[String]) -> Result<Ignore> {
        patterns
            .iter()
            .map(|it| rule(it).context(format!("--exclude={it}")))
            .collect::<Result<_>>()
            .map(Ignore)
    }

    pub(super) fn excludes(&self, path: &Path) -> bool {
        let matches = |pattern: &Pattern| {
            path.ancestors().any(|it| {
                it.parent().is_some() && pattern.matches_with(&it.to_string_lossy(), MATCHING)
            })
        };
        self.0
            .iter()
            .rev()
            .find(|(pattern, _)| matches(pattern))
            .is_some_and(|(_, is_exception)| !is_exception)
    }

    /// Whether an exception could match below a directory.
    fn may_include_below(&self, directory: &Path) -> bool {
        self.0.iter().filter(|(_, is_exception)| *is_exception).any(|(pattern, _)| {
            let names = Path::new(pattern.as_str()).iter();
            let is_deeper =
                pattern.as_str().contains("**") || names.clone().count() > directory.iter().count();
            is_deeper
                && names
                    .take_while(|it| !has_wildcard(&it.to_string_lossy()))
                    .zip(directory)
                    .all(|(a, b)| a == b)
        })
    }
}

fn rule(text: &str) -> Result<(Pattern, bool)> {
    let exception = text.trim().strip_prefix('!');
    let path = normalize(exception.unwrap_or(text).trim().as_ref());
    Ok((pattern(&path.to_string_lossy())?, exception.is_some()))
}

fn has_wildcard(text: &str) -> bool {
    text.contains(['*', '?', '['])
}

/// Translates Go's patterns: backslashes escape, `[^` negates, and `**` need not be a whole name.
fn pattern(text: &str) -> Result<Pattern> {
    if text.matches('*').count() > MAX_WILDCARDS {
        return fail(format!("a pattern can have {MAX_WILDCARDS} asterisks"));
    }
    let (mut out, mut input) = (String::new(), text.chars().peekable());
    while let Some(next) = input.next() {
        match next {
            '\\' => out += &Pattern::escape(&input.next().unwrap_or(next).to_string()),
            '[' if input.next_if_eq(&'^').is_some() => out += "[!",
            // `[!` does not negate. No name has a NUL, so that changes nothing else.
            '[' if input.peek() == Some(&'!') => out += "[\0",
            '*' if std::iter::from_fn(|| input.next_if_eq(&'*')).count() > 0
                && out.ends_with('/') =>
            {
                out += if input.peek() == Some(&'/') { "**" } else { "**/*" };
            }
            _ => out.push(next),
        }
    }
    Pattern::new(&out).or_else(|error| fail(format!("the pattern is malformed: {}", error.msg)))
}

#[derive(Clone)]
pub(super) struct Files {
    pub(super) root: Node,
    pub(super) ignore: Ignore,
}

impl Files {
    pub(super) fn of_layers(layers: &[PathBuf]) -> Files {
        Files { root: Node::of_layers(layers), ignore: Ignore::default() }
    }

    pub(super) fn of_folder(folder: &Path) -> Files {
        Files { root: Node::of_folder(folder), ignore: Ignore::default() }
    }

    /// What a source of `COPY` names. The `filters` hide paths relative to each match.
    pub(super) fn select(&self, source: &str, filters: &[&Ignore]) -> Result<Vec<Selection>> {
        let mut selected = Vec::new();
        for path in self.matches(source).context(source)? {
            let real = self.root.resolve(&path).context(source)?;
            let is_ignored_link = real != path && self.ignore.excludes(&path);
            let mut selection = Selection { path, ..Selection::default() };
            if let Some(node) = self.root.get(&real).context(source)?.filter(|_| !is_ignored_link) {
                self.collect(&node, (&real, Path::new("/")), filters, &mut selection)
                    .context(source)?;
            }
            selected.extend((!selection.entries.0.is_empty()).then_some(selection));
        }
        if selected.is_empty() && !has_wildcard(source) {
            return self.missing(source);
        }
        Ok(selected)
    }

    /// What a source of `COPY --parents` names, with its directories from the root or from a `/./` on.
    pub(super) fn select_with_parents(
        &self,
        source: &str,
        exclude: &Ignore,
    ) -> Result<Vec<Selection>> {
        let (base, below) = source.split_once("/./").unwrap_or(("/", source));
        let below = normalize(below.as_ref());
        if below.parent().is_none() {
            return self.select(base, &[exclude]);
        }
        let wanted = pattern(&below.to_string_lossy()).context(source)?;
        let others = Ignore(vec![(pattern("/*")?, false), (wanted, true)]);
        let mut selected = self.select(base, &[exclude, &others])?;
        selected.retain(|it| it.entries.0.len() > 1);
        if selected.is_empty() && !has_wildcard(source) && !exclude.excludes(&below) {
            return self.missing(source);
        }
        Ok(selected)
    }

    fn missing<T>(&self, source: &str) -> Result<T> {
        if self.ignore.excludes(&normalize(source.as_ref())) {
            return fail(format!("{source} is excluded by .dockerignore"));
        }
        fail(format!(
            "{source} is not found; sources are relative to the context, or to the root of --from"
        ))
    }

    /// The paths that wildcards stand for. The directory before the first wildcard must exist.
    fn matches(&self, source: &str) -> Result<Vec<PathBuf>> {
        let (mut paths, mut is_literal) = (vec![PathBuf::from("/")], true);
        for name in normalize(source.as_ref()).iter().skip(1) {
            let written = name.to_string_lossy();
            if !has_wildcard(&written) {
                paths.iter_mut().for_each(|path| path.push(name));
                continue;
            }
            let wildcard = pattern(&written)?;
            for directory in std::mem::take(&mut paths) {
                let node = self
                    .root
                    .resolve(&directory)
                    .and_then(|it| self.root.get(&it))
                    .context("reading")?;
                let is_ignored =
                    self.ignore.excludes(&directory) && !self.ignore.may_include_below(&directory);
                let names = match node.filter(|_| !is_ignored) {
                    Some(node) => node.names().context("reading")?,
                    None if is_literal => {
                        return self.missing(directory.to_string_lossy().trim_start_matches('/'));
                    }
                    None => continue,
                };
                paths.extend(
                    names
                        .iter()
                        .filter(|it| wildcard.matches(&it.to_string_lossy()))
                        .map(|it| directory.join(it)),
                );
            }
            is_literal = false;
        }
        Ok(paths)
    }

    /// Adds the object at `path` to a selection at `to`, with all below it that is not hidden.
    fn collect(
        &self,
        node: &Node,
        (path, to): (&Path, &Path),
        filters: &[&Ignore],
        selection: &mut Selection,
    ) -> io::Result<()> {
        let mut is_excluded = false;
        for (rules, path) in filters.iter().map(|it| (*it, to)).chain([(&self.ignore, path)]) {
            if rules.excludes(path) {
                is_excluded = true;
                if !rules.may_include_below(path) {
                    return Ok(());
                }
            }
        }
        selection.entries.add(to.to_owned(), node.entry.clone())?;
        let count = selection.entries.0.len();
        for name in node.names()? {
            if let Some(child) = node.child(&name)? {
                self.collect(&child, (&path.join(&name), &to.join(&name)), filters, selection)?;
            }
        }
        if is_excluded && selection.entries.0.len() == count {
            selection.entries.0.remove(to);
        } else if filters.iter().any(|it| it.excludes(to)) {
            selection.implied.insert(to.to_owned());
        }
        Ok(())
    }
}
