//! Quoting and variable expansion in the arguments of Dockerfile instructions.

use crate::error::{Context, Result, fail};
use std::iter::Peekable;
use std::str::Chars;

/// Most levels of `${...}`.
const MAX_NESTING: usize = 32;
/// Most bytes of an expanded word, and of all variables of a stage.
pub(super) const MAX_LENGTH: usize = 4 << 20;
/// Most bytes of a value and a pattern in `${NAME#PATTERN}`, whose matching is not linear.
const MAX_TRIMMED: usize = 1024;

/// Splits at white space outside quotes and `${...}`. The words keep their quotes.
pub(super) fn split(text: &str, escape: char) -> Vec<&str> {
    let (mut quote, mut is_escaped, mut depth, mut last) = (None, false, 0_usize, ' ');
    let is_separator = |it: char| {
        let follows_dollar = std::mem::replace(&mut last, it) == '$';
        match (it, quote) {
            _ if is_escaped => is_escaped = false,
            _ if it == escape && quote != Some('\'') => is_escaped = true,
            (_, Some(open)) => quote = (it != open).then_some(open),
            ('"' | '\'', None) => quote = Some(it),
            ('{', None) if follows_dollar => depth += 1,
            ('}', None) => depth = depth.saturating_sub(1),
            _ => return depth == 0 && it.is_ascii_whitespace(),
        }
        false
    };
    text.split(is_separator).filter(|word| !word.is_empty()).collect()
}

/// Expands words with the variables of one point in a Dockerfile.
pub(super) struct Expander {
    pub(super) variables: std::collections::BTreeMap<String, String>,
    pub(super) escape: char,
}

/// Where in a text the expansion is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Word,
    DoubleQuotes,
    Braces,
    HereDocument,
}

type Input<'a> = Peekable<Chars<'a>>;

impl Expander {
    /// Replaces variables and removes quotes.
    pub(super) fn word(&self, text: &str) -> Result<String> {
        self.expand(&mut text.chars().peekable(), Mode::Word, 0)
    }

    /// Replaces variables only.
    pub(super) fn here_document(&self, text: &str) -> Result<String> {
        self.expand(&mut text.chars().peekable(), Mode::HereDocument, 0)
    }

    /// The pairs of `ENV` or `LABEL`: `NAME=VALUE ...`, or the older `NAME VALUE`.
    pub(super) fn pairs(&self, text: &str) -> Result<Vec<(String, String)>> {
        let (text, mut total) = (text.trim(), 0);
        let written = match split(text, self.escape)[..] {
            [name, _, ..] if !name.contains('=') => vec![Some((name, text[name.len()..].trim()))],
            ref words => words.iter().map(|word| word.split_once('=')).collect(),
        };
        let pairs = written.into_iter().map(|pair| {
            let Some((name, value)) = pair.filter(|it| !it.0.is_empty()) else {
                return fail("write NAME=VALUE, with quotes around a value that has spaces");
            };
            let (name, value) = (self.word(name)?, self.word(value)?);
            total += name.len() + value.len();
            check_length(total).map(|()| (name, value))
        });
        pairs.collect()
    }

    fn expand(&self, input: &mut Input<'_>, mode: Mode, depth: usize) -> Result<String> {
        let (mut out, is_unquoted) = (String::new(), matches!(mode, Mode::Word | Mode::Braces));
        while let Some(next) = input.next() {
            match next {
                '"' if mode == Mode::DoubleQuotes => return Ok(out),
                '}' if mode == Mode::Braces => return Ok(out),
                '"' if is_unquoted => out += &self.expand(input, Mode::DoubleQuotes, depth)?,
                '\'' if is_unquoted => {
                    out.extend(std::iter::from_fn(|| input.next_if(|it| *it != '\'')));
                    if input.next().is_none() {
                        return fail("a quotation mark is not closed");
                    }
                }
                '$' => out += &self.variable(input, depth)?,
                _ if next == self.escape => {
                    let is_special = |it: &char| {
                        is_unquoted
                            || ['$', next].contains(it)
                            || *it == '"' && mode == Mode::DoubleQuotes
                    };
                    out.push(input.next_if(is_special).unwrap_or(next));
                }
                _ => out.push(next),
            }
            check_length(out.len())?;
        }
        match mode {
            Mode::DoubleQuotes => fail("a quotation mark is not closed"),
            Mode::Braces => fail("a ${ is not closed"),
            Mode::Word | Mode::HereDocument => Ok(out),
        }
    }

    /// Expands what follows a `$`.
    fn variable(&self, input: &mut Input<'_>, depth: usize) -> Result<String> {
        let has_braces = input.next_if_eq(&'{').is_some();
        let name = String::from_iter(std::iter::from_fn(|| {
            input.next_if(|it| it.is_alphanumeric() || *it == '_')
        }));
        let value = self.variables.get(&name).cloned();
        if name.is_empty() {
            return if has_braces {
                fail("a variable's name must follow ${")
            } else {
                Ok("$".into())
            };
        }
        if !has_braces || input.next_if_eq(&'}').is_some() {
            return Ok(value.unwrap_or_default());
        }
        if depth == MAX_NESTING {
            return fail(format!("variables are nested deeper than {MAX_NESTING}"));
        }
        let has_colon = input.next_if_eq(&':').is_some();
        let operator = input.next().unwrap_or_default();
        let is_longest = "#%".contains(operator) && input.next_if_eq(&operator).is_some();
        let word = self.expand(input, Mode::Braces, depth + 1)?;
        match (operator, value.filter(|it| !(has_colon && it.is_empty()))) {
            ('-' | '?', Some(value)) => Ok(value),
            ('-', None) | ('+', Some(_)) => Ok(word),
            ('+' | '#' | '%', None) => Ok(String::new()),
            ('?', None) => fail(format!("{name} is not set: {word}")),
            ('#' | '%', Some(value)) => trim(&value, &word, operator == '#', is_longest),
            _ => fail(format!(
                "this form of ${{{name}...}} is not supported; there are :-, :+, :?, # and %"
            )),
        }
    }
}

pub(super) fn check_length(length: usize) -> Result<()> {
    if length > MAX_LENGTH {
        fail(format!("the expanded values exceed {MAX_LENGTH} bytes"))
    } else {
        Ok(())
    }
}

/// Removes the shortest or longest prefix or suffix that matches a pattern.
fn trim(value: &str, pattern: &str, is_prefix: bool, is_longest: bool) -> Result<String> {
    if value.len() + pattern.len() > MAX_TRIMMED {
        return fail(format!("# and % work on at most {MAX_TRIMMED} bytes"));
    }
    let pattern = glob::Pattern::new(pattern).context(pattern)?;
    let cuts = (0..=value.len()).filter_map(|at| value.split_at_checked(at));
    let cuts = cuts.map(|(head, tail)| if is_prefix { (head, tail) } else { (tail, head) });
    let rests = cuts.filter(|(removed, _)| pattern.matches(removed)).map(|(_, rest)| rest);
    let rest =
        if is_longest { rests.min_by_key(|it| it.len()) } else { rests.max_by_key(|it| it.len()) };
    Ok(rest.unwrap_or(value).to_owned())
}
