//! Variables in files of containers, as compose files have them.

use crate::failure::Failure;
use serde_norway::Value;

/// Most braces within each other.
const MAX_DEPTH: usize = 32;

/// Gives the value of a variable that is set.
pub(crate) type Variable<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Has all texts that are values [`filled`].
///
/// # Errors
/// A sentence that quotes the text.
pub(crate) fn interpolate(
    value: &mut Value,
    variable: Variable<'_>,
    unset: &mut Vec<String>,
) -> Result<(), Failure> {
    match value {
        Value::String(text) if text.contains('$') => *text = filled(text, variable, unset)?,
        Value::Sequence(all) => {
            for value in all {
                interpolate(value, variable, unset)?;
            }
        }
        Value::Mapping(all) => {
            for (_, value) in all.iter_mut() {
                interpolate(value, variable, unset)?;
            }
        }
        _ => {}
    }
    Ok(())
}

/// A text with `$NAME`, `${NAME}`, `${NAME:-DEFAULT}`, `${NAME:+OTHER}`, `${NAME:?MESSAGE}` (without the
/// colon an empty one counts as set) and `$$` filled in. Names that gave nothing because they are not set are
/// added to `unset`.
///
/// # Errors
/// A sentence that quotes the text.
pub(crate) fn filled(
    text: &str,
    variable: Variable<'_>,
    unset: &mut Vec<String>,
) -> Result<String, Failure> {
    let wrong = |what: &str| Failure::new(format!("'{text}': {what}"));
    let mut whole = String::new();
    let mut rest = text;
    while let Some((before, behind)) = rest.split_once('$') {
        whole.push_str(before);
        let (name, form);
        if let Some(inner) = behind.strip_prefix('{') {
            let (inner, behind) = braced(inner).map_err(wrong)?;
            ((name, form), rest) = (split_name(inner), behind);
            if name.is_empty() {
                return Err(wrong("a name is expected in the braces"));
            }
        } else {
            ((name, rest), form) = (split_name(behind), "");
            if name.is_empty() {
                whole.push('$');
                rest = rest.strip_prefix('$').unwrap_or(rest);
                continue;
            }
        }
        let value = variable(name).filter(|value| !(form.starts_with(':') && value.is_empty()));
        match (form.strip_prefix(':').unwrap_or(form).split_at_checked(1), value) {
            (None, None) if form.is_empty() => unset.push(name.to_owned()),
            (None, Some(value)) if form.is_empty() => whole.push_str(&value),
            (Some(("-" | "?", _)), Some(value)) => whole.push_str(&value),
            (Some(("-", other)), None) | (Some(("+", other)), Some(_)) => {
                whole.push_str(&filled(other, variable, unset)?);
            }
            (Some(("+", _)), None) => {}
            (Some(("?", message)), None) => return Err(Failure::new(format!("{name}: {message}"))),
            _ => return Err(wrong(&format!("${{{name}{form}}} is not understood"))),
        }
    }
    whole.push_str(rest);
    Ok(whole)
}

/// The name that a text begins with, and the rest.
fn split_name(text: &str) -> (&str, &str) {
    if text.starts_with(|c: char| c.is_ascii_digit()) {
        return ("", text);
    }
    text.split_at(text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len()))
}

/// Of what follows an opening brace: what stands before the one that closes it, and what behind.
fn braced(text: &str) -> Result<(&str, &str), &'static str> {
    let mut depth = 1;
    for (at, brace) in text.match_indices(['{', '}']) {
        depth = if brace == "{" { depth + 1 } else { depth - 1 };
        if depth == 0 {
            return Ok((&text[..at], &text[at + 1..]));
        }
        if depth > MAX_DEPTH {
            return Err("too many braces within each other");
        }
    }
    Err("a brace is not closed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_filled_in() {
        let mut unset = Vec::new();
        let mut fill =
            |text: &str| filled(text, &|name| (name == "A").then(|| "1".to_owned()), &mut unset);
        assert_eq!(fill("$A ${A} ${B:-x} ${B-y} $$A ${B}").unwrap(), "1 1 x y $A ");
        assert_eq!(fill("${X:-${Y:-z}} ${X:-${A}b} ${A:-${Y:?no}}").unwrap(), "z 1b 1");
        assert_eq!(fill("${A:+x}${X+y} $ $1 $").unwrap(), "x $ $1 $");
        let deep = "${X:-".repeat(MAX_DEPTH + 1) + &"}".repeat(MAX_DEPTH + 1);
        for wrong in ["${B:?no}", "${B?no}", "${}", "${A:}", "${A/x}", "${X:-${Y}", &deep] {
            assert!(fill(wrong).is_err(), "{wrong}");
        }
        assert_eq!(unset, ["B"]);
    }
}
