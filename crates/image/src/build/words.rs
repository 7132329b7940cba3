//! Quoting and variable expansion in the arguments of Dockerfile instructions.

use super::pattern::Matcher;
use crate::error::{Result, fail};
use std::iter::Peekable;
use std::str::Chars;

/// Most levels of `${...}`.
const MAX_NESTING: usize = 32;
/// Most bytes of an expanded word, and of all variables of a stage.
pub(super) const MAX_LENGTH: usize = 4 << 20;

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

/// The pairs of `ENV` or `LABEL`, as written: `NAME=VALUE ...`, or the older `NAME VALUE`.
pub(super) fn pairs(text: &str, escape: char) -> Result<Vec<(&str, &str)>> {
    let text = text.trim();
    let pairs = match split(text, escape)[..] {
        [name, _, ..] if !name.contains('=') => Some(vec![(name, text[name.len()..].trim())]),
        ref words => {
            words.iter().map(|word| word.split_once('=').filter(|it| !it.0.is_empty())).collect()
        }
    };
    pairs.map_or_else(|| fail("write NAME=VALUE, with quotes around a value that has spaces"), Ok)
}

/// Expands words with the variables of one point in a Dockerfile.
pub(super) struct Expander {
    pub(super) variables: std::collections::BTreeMap<String, String>,
    pub(super) escape: char,
}

/// Where in a text the expansion is.
#[derive(Clone, Copy, Default)]
struct Place {
    /// The character that ends this part.
    end: Option<char>,
    /// Quotation marks are ordinary characters.
    is_here_document: bool,
    /// A pattern keeps its escape characters.
    is_pattern: bool,
    /// The levels of `${...}` around it.
    depth: usize,
}

type Input<'a> = Peekable<Chars<'a>>;

impl Expander {
    /// Replaces variables and removes quotes.
    pub(super) fn word(&self, text: &str) -> Result<String> {
        self.expand(&mut text.chars().peekable(), Place::default())
    }

    /// Replaces variables and removes backslashes, whatever the escape character is.
    pub(super) fn here_document(&self, text: &str) -> Result<String> {
        self.expand(
            &mut text.chars().peekable(),
            Place { is_here_document: true, ..Place::default() },
        )
    }

    /// The expanded [`pairs`].
    pub(super) fn pairs(&self, text: &str) -> Result<Vec<(String, String)>> {
        let mut total = 0;
        let pairs = pairs(text, self.escape)?.into_iter().map(|(name, value)| {
            let (name, value) = (self.word(name)?, self.word(value)?);
            total += name.len() + value.len();
            check_length(total).map(|()| (name, value))
        });
        pairs.collect()
    }

    fn expand(&self, input: &mut Input<'_>, place: Place) -> Result<String> {
        let (mut out, is_quoted) = (String::new(), place.end == Some('"'));
        let reads_quotes = !is_quoted && !place.is_here_document;
        let escape = if place.is_here_document { '\\' } else { self.escape };
        while let Some(next) = input.next() {
            match next {
                _ if Some(next) == place.end => return Ok(out),
                '"' if reads_quotes => {
                    out += &self.expand(input, Place { end: Some('"'), ..place })?;
                }
                '\'' if reads_quotes => {
                    out.extend(std::iter::from_fn(|| input.next_if(|it| *it != '\'')));
                    if input.next().is_none() {
                        return fail("a quotation mark is not closed");
                    }
                }
                '$' => out += &self.variable(input, place)?,
                _ if next != escape => out.push(next),
                _ if place.is_pattern => out.extend(['\\'].into_iter().chain(input.next())),
                _ if is_quoted => {
                    out.push(input.next_if(|it| ['$', '"', escape].contains(it)).unwrap_or(next));
                }
                _ => out.extend(input.next()),
            }
            check_length(out.len())?;
        }
        match place.end {
            Some('"') => fail("a quotation mark is not closed"),
            Some('/') => fail("write ${NAME/PATTERN/TEXT} with both slashes"),
            Some(_) => fail("a ${ is not closed"),
            None => Ok(out),
        }
    }

    /// Expands what follows a `$`.
    fn variable(&self, input: &mut Input<'_>, place: Place) -> Result<String> {
        let has_braces = input.next_if_eq(&'{').is_some();
        let name = variable_name(input);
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
        if place.depth == MAX_NESTING {
            return fail(format!("variables are nested deeper than {MAX_NESTING}"));
        }
        let has_colon = input.next_if_eq(&':').is_some();
        let operator = input.next().unwrap_or_default();
        let is_pattern = "#%".contains(operator) || operator == '/' && !has_colon;
        let is_doubled = is_pattern && input.next_if_eq(&operator).is_some();
        let mut part = |end| {
            self.expand(
                input,
                Place { end: Some(end), is_pattern, depth: place.depth + 1, ..place },
            )
        };
        let word = part(if is_pattern && operator == '/' { '/' } else { '}' })?;
        if is_pattern {
            let matcher = Matcher::new(&word, &value.unwrap_or_default())?;
            return match operator {
                '#' => Ok(matcher.remove_prefix(is_doubled)),
                '%' => Ok(matcher.remove_suffix(is_doubled)),
                _ => matcher.replace(&part('}')?, is_doubled),
            };
        }
        match (operator, value.filter(|it| !(has_colon && it.is_empty()))) {
            ('-' | '?', Some(value)) => Ok(value),
            ('-', None) | ('+', Some(_)) => Ok(word),
            ('+', None) => Ok(String::new()),
            ('?', None) => fail(format!("{name} is not set: {word}")),
            _ => fail(format!(
                "this form of ${{{name}...}} is not supported; there are :-, :+, :?, #, % and /"
            )),
        }
    }
}

/// A name, a number, or one of the shell's special parameters, which are never set.
fn variable_name(input: &mut Input<'_>) -> String {
    if let Some(special) = input.next_if(|it| "@*#?-$!".contains(*it)) {
        return special.into();
    }
    let is_number = input.peek().is_some_and(char::is_ascii_digit);
    let belongs = |it: &char| {
        if is_number { it.is_ascii_digit() } else { it.is_alphanumeric() || *it == '_' }
    };
    std::iter::from_fn(|| input.next_if(belongs)).collect()
}

pub(super) fn check_length(length: usize) -> Result<()> {
    if length > MAX_LENGTH {
        fail(format!("the expanded values exceed {MAX_LENGTH} bytes"))
    } else {
        Ok(())
    }
}
