//! The files that `COPY` can read: a build context with its `.dockerignore`, or an image.

use crate::error::{Context, Result, fail};
use crate::layer::pack::Entries;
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
    /// Parses the file's text.
    ///
    /// # Errors
    /// A pattern is malformed. The message begins with its line number.
    pub fn parse(text: &str) -> Result<Ignore> {
        let lines = text
            .lines()
            .zip(1..)
            .filter(|(line, _)| !line.starts_with('#') && !line.trim().is_empty());
        let rules = lines.map(|(line, number)| {
            let exception = line.trim().strip_prefix('!');
            let path = normalize(exception.unwrap_or(line).trim().as_ref());
            Ok((
                pattern(&path.to_string_lossy()).context(format!("line {number}"))?,
                exception.is_some(),
            ))
        });
        rules.collect::<Result<_>>().map(Ignore)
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

    /// What a source of `COPY` names: for each match its path, and its entries with the match at `/`.
    pub(super) fn select(&self, source: &str) -> Result<Vec<(PathBuf, Entries)>> {
        let mut paths = vec![PathBuf::from("/")];
        for name in normalize(source.as_ref()).iter().skip(1) {
            let written = name.to_string_lossy();
            let wildcard =
                has_wildcard(&written).then(|| pattern(&written)).transpose().context(source)?;
            for directory in std::mem::take(&mut paths) {
                let Some(wildcard) = &wildcard else {
                    paths.push(directory.join(name));
                    continue;
                };
                let node = self
                    .root
                    .resolve(&directory)
                    .and_then(|it| self.root.get(&it))
                    .context(source)?;
                let names =
                    node.map(|it| it.names()).transpose().context(source)?.into_iter().flatten();
                paths.extend(
                    names
                        .filter(|it| wildcard.matches(&it.to_string_lossy()))
                        .map(|it| directory.join(it)),
                );
            }
        }
        let mut selected = Vec::new();
        for path in paths {
            let (real, mut entries) =
                (self.root.resolve(&path).context(source)?, Entries::default());
            let is_ignored_link = real != path && self.ignore.excludes(&path);
            if let Some(node) = self.root.get(&real).context(source)?.filter(|_| !is_ignored_link) {
                self.collect(&node, &real, Path::new("/"), &mut entries).context(source)?;
            }
            selected.extend((!entries.0.is_empty()).then_some((path, entries)));
        }
        if selected.is_empty() && !has_wildcard(source) {
            let is_ignored = self.ignore.excludes(&normalize(source.as_ref()));
            return fail(format!(
                "{source} {}",
                if is_ignored {
                    "is excluded by .dockerignore"
                } else {
                    "is not found; sources are relative to the context, or to the root of --from"
                }
            ));
        }
        Ok(selected)
    }

    fn collect(
        &self,
        node: &Node,
        path: &Path,
        to: &Path,
        entries: &mut Entries,
    ) -> io::Result<()> {
        let is_excluded = self.ignore.excludes(path);
        if is_excluded && !self.ignore.may_include_below(path) {
            return Ok(());
        }
        entries.add(to.to_owned(), node.entry.clone())?;
        let count = entries.0.len();
        for name in node.names()? {
            if let Some(child) = node.child(&name)? {
                self.collect(&child, &path.join(&name), &to.join(&name), entries)?;
            }
        }
        if is_excluded && entries.0.len() == count {
            entries.0.remove(to);
        }
        Ok(())
    }
}
