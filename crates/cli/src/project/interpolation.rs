//! Variables in files of containers, as compose files have them.

use crate::failure::Failure;
use serde_norway::Value;

/// `${NAME}`, `$NAME`, `${NAME:-DEFAULT}`, `${NAME-DEFAULT}`, `${NAME:?MESSAGE}`, `$$`, in all texts that
/// are values.
///
/// # Errors
/// A sentence that quotes the text.
pub(crate) fn interpolate(
    value: &mut Value,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<(), Failure> {
    match value {
        Value::String(text) if text.contains('$') => *text = filled(text, variable)?,
        Value::Sequence(all) => {
            for value in all {
                interpolate(value, variable)?;
            }
        }
        Value::Mapping(all) => {
            for (_, value) in all.iter_mut() {
                interpolate(value, variable)?;
            }
        }
        _ => {}
    }
    Ok(())
}

fn filled(text: &str, variable: &dyn Fn(&str) -> Option<String>) -> Result<String, Failure> {
    let name_end = |text: &str| {
        text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len())
    };
    let mut filled = String::new();
    let mut rest = text;
    while let Some((before, behind)) = rest.split_once('$') {
        filled.push_str(before);
        if let Some(behind) = behind.strip_prefix('$') {
            filled.push('$');
            rest = behind;
            continue;
        }
        if let Some(inner) = behind.strip_prefix('{') {
            let (inner, behind) = inner
                .split_once('}')
                .ok_or_else(|| Failure::new(format!("'{text}': a brace is not closed")))?;
            let (name, form) = inner.split_at(name_end(inner));
            if name.is_empty() {
                return Err(Failure::new(format!("'{text}': a name is expected in the braces")));
            }
            let value = variable(name);
            let set = value.clone().filter(|value| !value.is_empty());
            let shown = if form.is_empty() {
                value.unwrap_or_default()
            } else if let Some(default) = form.strip_prefix(":-") {
                set.unwrap_or_else(|| default.to_owned())
            } else if let Some(default) = form.strip_prefix('-') {
                value.unwrap_or_else(|| default.to_owned())
            } else if let Some(message) = form.strip_prefix(":?") {
                set.ok_or_else(|| Failure::new(format!("{name}: {message}")))?
            } else {
                return Err(Failure::new(format!("'{text}': ${{{inner}}} is not understood")));
            };
            filled.push_str(&shown);
            rest = behind;
            continue;
        }
        let (name, behind) = behind.split_at(name_end(behind));
        if name.is_empty() {
            return Err(Failure::new(format!("'{text}': write $$ for a dollar sign")));
        }
        filled.push_str(&variable(name).unwrap_or_default());
        rest = behind;
    }
    filled.push_str(rest);
    Ok(filled)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_filled_in() {
        let fill = |text: &str| filled(text, &|name| (name == "A").then(|| "1".to_owned()));
        assert_eq!(fill("$A ${A} ${B:-x} ${B-y} $$A ${B}").unwrap(), "1 1 x y $A ");
        assert!(fill("${B:?no}").is_err() && fill("$ x").is_err() && fill("${}").is_err());
    }
}
