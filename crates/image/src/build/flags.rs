//! The `--name=value` flags at the start of an instruction's arguments.

use super::words::Expander;
use crate::error::{Result, fail};

/// Flags that need no value.
const SWITCHES: [&str; 4] = ["link", "parents", "keep-git-dir", "unpack"];
/// Flags that can be given several times.
const LISTS: [&str; 2] = ["mount", "exclude"];

/// Names and values, without quotes. Variables are not expanded yet.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Flags(Vec<(String, String)>);

impl Flags {
    /// Splits the arguments of an instruction into its flags and the rest.
    pub(super) fn parse<'a>(
        keyword: &str,
        known: &[&str],
        mut text: &'a str,
    ) -> Result<(Flags, &'a str)> {
        let mut flags = Flags::default();
        while let Some(flag) = text.strip_prefix("--") {
            let (word, rest) = first_word(flag);
            text = rest.trim_start();
            if word.is_empty() {
                break;
            }
            let (name, value) =
                word.split_once('=').map_or((&*word, None), |(name, value)| (name, Some(value)));
            if !known.contains(&name) {
                let others = if known.is_empty() {
                    "it has no flags".into()
                } else {
                    format!("there are --{}", known.join(", --"))
                };
                return fail(format!("{keyword} --{name:.40} is not supported; {others}"));
            }
            if !LISTS.contains(&name) && flags.written(name).next().is_some() {
                return fail(format!("--{name} is given twice; remove one"));
            }
            let value = match (SWITCHES.contains(&name), value) {
                (true, value) => boolean(name, value.unwrap_or("true"))?.to_string(),
                (false, Some(value)) => value.to_owned(),
                (false, None) => return fail(format!("write --{name}=VALUE")),
            };
            flags.0.push((name.to_owned(), value));
        }
        Ok((flags, text))
    }

    /// The values of a flag, with their variables.
    pub(super) fn written(&self, name: &str) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |it| it.0 == name).map(|it| it.1.as_str())
    }

    /// The expanded value of a flag, unless it is empty.
    pub(super) fn value(&self, name: &str, expander: &Expander) -> Result<Option<String>> {
        let value = self.written(name).next().map(|it| expander.word(it)).transpose()?;
        Ok(value.filter(|it| !it.is_empty()))
    }

    pub(super) fn switch(&self, name: &str) -> Option<bool> {
        self.written(name).next().map(|it| it == "true")
    }
}

pub(super) fn boolean(name: &str, value: &str) -> Result<bool> {
    match value.to_ascii_lowercase().as_str() {
        "true" | "t" | "1" => Ok(true),
        "false" | "f" | "0" => Ok(false),
        _ => fail(format!("{name}={value:.40}: write true or false")),
    }
}

/// The first word without its quotes and backslashes, and the text after it.
fn first_word(text: &str) -> (String, &str) {
    let (mut word, mut quote, mut input) = (String::new(), None, text.chars());
    while let Some(next) = input.next() {
        match (next, quote) {
            ('\\', _) => word.extend(input.next()),
            ('"' | '\'', None) => quote = Some(next),
            (_, Some(open)) if next == open => quote = None,
            (_, None) if next.is_whitespace() => break,
            _ => word.push(next),
        }
    }
    (word, input.as_str())
}
