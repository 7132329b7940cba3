//! `.env` and `env_file` as compose reads them. `dvs run --env-file` takes lines as they are, as docker's does.

use crate::interpolation::{Variable, check_size, filled};
use dvs_api::Failure;
use std::collections::HashMap;

/// The assignments of one or more files.
#[derive(Debug, Default)]
pub(super) struct Variables {
    /// In the order of the files and their lines.
    pub(super) assignments: Vec<(String, String)>,
    /// Names that were used and not set.
    pub(super) unset: Vec<String>,
    /// The index of each name's last assignment.
    last: HashMap<String, usize>,
    size: usize,
}

impl Variables {
    pub(super) fn get(&self, name: &str) -> Option<String> {
        self.last.get(name).map(|index| self.assignments[*index].1.clone())
    }

    /// Adds a file. Its values can use the `outer` variables and, after those, earlier assignments. With `raw`, values
    /// are literal.
    ///
    /// # Errors
    /// The first malformed line, with its number.
    pub(super) fn parse(
        &mut self,
        text: &str,
        outer: Variable<'_>,
        raw: bool,
    ) -> Result<(), Failure> {
        let mut rest = text.trim_start();
        while !rest.is_empty() {
            let line = || text[..text.len() - rest.len()].matches('\n').count() + 1;
            let parsed = self.statement(rest, outer, raw);
            rest = parsed
                .map_err(|what| Failure::new(format!("line {}: {what}", line())))?
                .trim_start();
        }
        Ok(())
    }

    /// Reads one comment or assignment and returns the text after it.
    fn statement<'a>(
        &mut self,
        text: &'a str,
        outer: Variable<'_>,
        raw: bool,
    ) -> Result<&'a str, String> {
        if text.starts_with('#') {
            return Ok(split_line(text).1);
        }
        let (left, rest) = text.split_at(text.find(['=', ':', '\n']).unwrap_or(text.len()));
        let name = match left.split_whitespace().collect::<Vec<_>>()[..] {
            [name] | ["export", name]
                if name.chars().all(|it| it.is_alphanumeric() || "_.-[]".contains(it)) =>
            {
                name
            }
            _ => {
                return Err(format!(
                    "'{left:.40}' is not a variable's name; write NAME=VALUE, and a quote inside quotes as \\\""
                ));
            }
        };
        let (value, rest) = match rest.strip_prefix(['=', ':']) {
            None => (outer(name), rest),
            Some(rest) if raw => (Some(split_line(rest).0.to_owned()), split_line(rest).1),
            Some(rest) => {
                let (template, rest) = template(rest).ok_or("a quotation mark is not closed")?;
                let mut unset = Vec::new();
                let value =
                    filled(&template, &|name| outer(name).or_else(|| self.get(name)), &mut unset);
                self.unset.extend(unset);
                (Some(value.map_err(|failure| failure.message)?), rest)
            }
        };
        if let Some(value) = value {
            self.size += value.len();
            self.last.insert(name.to_owned(), self.assignments.len());
            self.assignments.push((name.to_owned(), value));
        }
        check_size(self.size).map(|()| rest)
    }
}

fn split_line(text: &str) -> (&str, &str) {
    text.split_once('\n').unwrap_or((text, ""))
}

/// Splits off a value, with `$$` for a literal dollar sign. `None`: its quote is not closed.
fn template(text: &str) -> Option<(String, &str)> {
    let mut characters = text.trim_start_matches([' ', '\t', '\u{a0}']).chars();
    let Some(quote @ ('"' | '\'')) = characters.next() else {
        let (line, rest) = split_line(text);
        return Some((line.split(" #").next()?.trim().to_owned(), rest));
    };
    let mut value = String::new();
    loop {
        match characters.next()? {
            '\'' if quote == '\'' => return Some((value.replace('$', "$$"), characters.as_str())),
            '"' if quote == '"' => return Some((value, characters.as_str())),
            '\\' => match characters.next()? {
                escaped if escaped == quote => value.push(quote),
                escaped if quote == '\'' => value.extend(['\\', escaped]),
                escaped => unescape(escaped, &mut characters, &mut value),
            },
            other => value.push(other),
        }
    }
}

/// Appends the meaning of a backslash and `escaped` in double quotes.
fn unescape(escaped: char, rest: &mut std::str::Chars<'_>, value: &mut String) {
    let octal = rest.as_str().get(..3).and_then(|digits| u8::from_str_radix(digits, 8).ok());
    match (escaped, "abfnrtv\\".find(escaped), octal) {
        (_, Some(index), _) => value.push(b"\x07\x08\x0c\n\r\t\x0b\\"[index].into()),
        ('$', ..) => value.push_str("$$"),
        ('0', _, Some(byte)) => {
            value.push(byte.into());
            rest.nth(2);
        }
        _ => value.extend(['\\', escaped]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Vec<(String, String)>, Failure> {
        let mut variables = Variables::default();
        variables.parse(text, &|name| (name == "OUT").then(|| "o".into()), false)?;
        Ok(variables.assignments)
    }

    #[test]
    fn files_are_read_as_compose_does() {
        let text = r#"
  # note
export A=1 # note
B = "two # \"$A\"\n\$A" # note
C='$A \n it\'s'
D="several
lines"
E=a#b${OUT}$
F=
OUT
MISSING
"#;
        let all = read(text).unwrap();
        let all: Vec<String> = all.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let (b, c) = ("B=two # \"1\"\n$A", r"C=$A \n it's");
        assert_eq!(all, ["A=1", b, c, "D=several\nlines", "E=a#bo$", "F=", "OUT=o"]);
        for wrong in ["A=1\nB='x", "A=1\nB C=1", "A=1\n=1", "A=1\nB=${"] {
            assert!(read(wrong).unwrap_err().message.starts_with("line 2: "), "{wrong}");
        }
    }

    #[test]
    fn text_after_a_closing_quote_is_the_next_statement() {
        let values: Vec<String> =
            read(r#"A='C:\\' B="\0101\f" C=c"#).unwrap().into_iter().map(|it| it.1).collect();
        assert_eq!(values, [r"C:\\", "A\x0c", "c"]);
        assert!(read(r#"B="{"k":1}""#).unwrap_err().message.contains("line 1: 'k\"'"));
    }

    #[test]
    fn expansion_is_bounded() {
        let doubling = |times| "A=x\n".to_owned() + &"A=$A$A\n".repeat(times);
        assert!(read(&doubling(64)).unwrap_err().message.contains("expands beyond"));
        assert!(
            read(&(doubling(20) + &"B=$A\n".repeat(99)))
                .unwrap_err()
                .message
                .contains("expand the file")
        );
    }
}
