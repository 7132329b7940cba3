//! Parses JSON bodies, and refuses by name each field that is set and would not be honoured.
//!
//! A schema lists the accepted fields, separated by white space. `A.B` is a field of an object, `A.*` stands for the
//! items of a list or the values of a map, and `A=V` accepts only that value. Any field may have its zero value,
//! because clients send all that they know.

use crate::http::{Problem, Result};
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Checks a body against a schema, and converts it to its model.
pub(crate) fn parse<T: DeserializeOwned>(body: &Value, schema: &str) -> Result<T> {
    check(body, "", "", schema)?;
    T::deserialize(body).map_err(Problem::of_field("the JSON body"))
}

/// Whether a value is Go's zero value, or contains only such.
pub(crate) fn is_unset(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.iter().all(is_unset),
        Value::Object(fields) => fields.values().all(is_unset),
    }
}

/// `pattern` is the place of `value` as the schema spells it, and `place` as the user does. Both begin with a dot.
fn check(value: &Value, pattern: &str, place: &str, schema: &str) -> Result<()> {
    let rest_of = |entry: &'_ str| format!(".{entry}").strip_prefix(pattern).map(str::to_owned);
    let rests = Vec::from_iter(schema.split_whitespace().filter_map(rest_of));
    let scalar = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    if is_unset(value)
        || rests.iter().any(|it| it.is_empty() || it.strip_prefix('=') == Some(&scalar))
    {
        return Ok(());
    }
    let has_wildcard = rests.iter().any(|it| it.starts_with(".*"));
    let descend = |key: &str, child| {
        // A key must not pass for several levels.
        let step = if has_wildcard { "*".into() } else { key.replace(['.', '*', '='], " ") };
        check(child, &format!("{pattern}.{step}"), &format!("{place}.{key}"), schema)
    };
    match value {
        Value::Object(fields)
            if pattern.is_empty() || rests.iter().any(|it| it.starts_with('.')) =>
        {
            fields.iter().try_for_each(|(key, child)| descend(key, child))
        }
        Value::Array(items) if has_wildcard => items
            .iter()
            .enumerate()
            .try_for_each(|(index, child)| descend(&index.to_string(), child)),
        _ => Err(Problem::unsupported(format!("{}={scalar:.100}", place.trim_start_matches('.')))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn fields_outside_the_schema_are_refused_by_name() {
        let schema = "Name Host.Mode=private Host.List.*.Kind Host.Swap=-1";
        let refusal = |body| parse::<Value>(&body, schema).err().map(|it| it.message);
        let fine = json!({ "Name": [1], "Other": { "A": [0], "B": "" }, "Host": { "Mode": "private", "Swap": -1, "List": [{ "Kind": 1 }] } });
        assert_eq!(refusal(fine), None);
        for (body, name) in [
            (json!({ "Names": "a" }), "Names=a"),
            (json!({ "Nam": "a" }), "Nam=a"),
            (json!({ "Host": { "Mode": "host" } }), "Host.Mode=host"),
            (json!({ "Host.Mode": "private" }), "Host.Mode=private"),
            (json!({ "Host": { "List": [{}, { "Size": 2 }] } }), "Host.List.1.Size=2"),
        ] {
            assert!(refusal(body).unwrap().contains(name), "{name}");
        }
    }
}
