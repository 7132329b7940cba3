//! `.env` and `env_file` as compose reads them. `dvs run --env-file` takes lines as they are, as docker's does.

use crate::failure::Failure;
use crate::project::interpolation::{Variable, filled};

/// The variables of a file, in order. Values can name earlier ones and those of `variable`, which go first;
/// a name alone passes that one on. Names that are used and not set are added to `unset`.
///
/// # Errors
/// A sentence with the line's number.
pub(crate) fn parse(
    text: &str,
    variable: Variable<'_>,
    unset: &mut Vec<String>,
) -> Result<Vec<(String, String)>, Failure> {
    let mut all: Vec<(String, String)> = Vec::new();
    let mut lines = text.trim_start_matches('\u{feff}').lines().zip(1..);
    while let Some((line, number)) = lines.next() {
        let wrong = |what: &str| Failure::new(format!("line {number}: {what}"));
        let line = line.trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let line = line.strip_prefix("export ").unwrap_or(line);
        let (name, value) = line.split_once(['=', ':']).unzip();
        let name = name.unwrap_or(line).trim();
        if name.is_empty() || name.contains(char::is_whitespace) {
            return Err(wrong("write NAME=VALUE"));
        }
        let Some(value) = value else {
            all.extend(variable(name).map(|value| (name.to_owned(), value)));
            continue;
        };
        let value = match value.trim_start().split_at_checked(1) {
            Some((mark @ ("'" | "\""), rest)) => {
                let more = lines.by_ref().flat_map(|(line, _)| "\n".chars().chain(line.chars()));
                quoted(mark == "\"", rest.chars().chain(more))
                    .ok_or_else(|| wrong("a quotation mark is not closed"))?
            }
            _ => value.split(" #").next().unwrap_or_default().trim().to_owned(),
        };
        let known = |name: &str| variable(name).or_else(|| last(&all, name));
        let value = filled(&value, &known, unset).map_err(|failure| wrong(&failure.message))?;
        all.push((name.to_owned(), value));
    }
    Ok(all)
}

/// The value that a name has at the end of a file.
pub(crate) fn last(all: &[(String, String)], name: &str) -> Option<String> {
    all.iter().rfind(|(other, _)| other == name).map(|(_, value)| value.clone())
}

/// What stands before the closing mark, with `$$` for a dollar sign that is meant as one. `None`: there is
/// no such mark.
fn quoted(double: bool, characters: impl Iterator<Item = char>) -> Option<String> {
    let mark = if double { '"' } else { '\'' };
    let mut characters = characters.peekable();
    let mut text = String::new();
    loop {
        match characters.next()? {
            c if c == mark => return Some(text),
            '\\' if characters.next_if_eq(&mark).is_some() => text.push(mark),
            '\\' if double => match characters.next()? {
                'n' => text.push('\n'),
                'r' => text.push('\r'),
                't' => text.push('\t'),
                '\\' => text.push('\\'),
                '$' => text.push_str("$$"),
                c => text.extend(['\\', c]),
            },
            '$' if !double => text.push_str("$$"),
            c => text.push(c),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_read_as_compose_does() {
        let read = |text| parse(text, &|name| (name == "OUT").then(|| "o".into()), &mut Vec::new());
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
}
