//! Variables in files of containers, as compose files have them.

use super::yaml::MAX_EXPANDED;
use dvs_api::Failure;
use serde_norway::Value;

/// Most braces within each other.
const MAX_DEPTH: usize = 32;

/// Most bytes of one value after interpolation.
const MAX_VALUE: usize = 1 << 20;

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
    let (mut pending, mut size) = (vec![(String::new(), value)], 0);
    while let Some((path, value)) = pending.pop() {
        let failed =
            |what: String| Failure::new(format!("{}: {what}", path.trim_start_matches('.')));
        match value {
            Value::String(text) if text.contains('$') => {
                *text = filled(text, variable, unset).map_err(|failure| failed(failure.message))?;
                size += text.len();
                check_size(size).map_err(failed)?;
            }
            Value::Sequence(all) => {
                pending.extend(all.iter_mut().map(|value| (path.clone(), value)));
            }
            Value::Mapping(all) => pending.extend(all.iter_mut().map(|(key, value)| {
                (format!("{path:.200}.{:.64}", key.as_str().unwrap_or_default()), value)
            })),
            Value::Tagged(tagged) => pending.push((path, &mut tagged.value)),
            _ => {}
        }
    }
    Ok(())
}

/// Refuses a file whose interpolated values have this many bytes together, if that is too many.
pub(super) fn check_size(size: usize) -> Result<(), String> {
    if size > MAX_EXPANDED {
        return Err(format!("variables expand the file beyond {MAX_EXPANDED} bytes; shorten them"));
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
    let wrong = |what: &str| Failure::new(format!("'{text:.80}': {what}"));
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
            (Some(("?", message)), None) => {
                let message = filled(message, variable, unset)?;
                return Err(Failure::new(format!("set the required variable {name}: {message}")));
            }
            _ => return Err(wrong(&format!("${{{name}{form}}} is not understood"))),
        }
        if whole.len() > MAX_VALUE {
            return Err(wrong(&format!("it expands beyond {MAX_VALUE} bytes; shorten it")));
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
