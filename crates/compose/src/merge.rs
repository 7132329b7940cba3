//! Lays one compose file over another, by the merge rules of the Compose specification.

use serde_norway::{Mapping, Value};

/// Merges `over` into `base`. Short forms of keys that can be merged become their long forms.
pub(super) fn merge(base: &mut Value, over: Value) {
    merge_at(&[], base, over);
}

fn merge_at(path: &[&str], base: &mut Value, over: Value) {
    let key = if let ["services", _, key @ ..] = path { key } else { &[] };
    let replaces = matches!(
        key,
        ["command" | "entrypoint"]
            | ["healthcheck", "test"]
            | ["environment" | "labels", _]
            | ["build", "args" | "labels", _]
    );
    match (long_form(key, over), base) {
        (Value::Tagged(tagged), base) => {
            *base = Value::Null;
            merge_at(path, base, tagged.value);
        }
        (over, base) if replaces => *base = over,
        (Value::Null, _) => {}
        (Value::Sequence(over), Value::Sequence(base)) => base.extend(over),
        (Value::Mapping(over), base) => {
            let mut merged =
                if let Value::Mapping(base) = std::mem::take(base) { base } else { Mapping::new() };
            for (name, value) in over {
                if matches!(&value, Value::Tagged(tagged) if tagged.tag == "reset") {
                    merged.shift_remove(&name);
                } else {
                    let path = [path, &[name.as_str().unwrap_or_default()]].concat();
                    merge_at(&path, merged.entry(name.clone()).or_insert(Value::Null), value);
                }
            }
            *base = merged.into();
        }
        (over, base) => *base = over,
    }
}

/// The long form of a service's key. Malformed values are left for the reader to report.
fn long_form(key: &[&str], value: Value) -> Value {
    let items = value.as_sequence().map_or(std::slice::from_ref(&value), Vec::as_slice);
    let to_mapping = |entry: fn(&str) -> (&str, Value)| {
        let entries = items
            .iter()
            .map(|item| item.as_str().map(entry).map(|(name, value)| (name.into(), value)));
        entries.collect::<Option<Mapping>>().map(Value::Mapping)
    };
    let long = match (key, &value) {
        (_, Value::Tagged(_)) => None,
        (["build"], Value::String(_)) => to_mapping(|folder| ("context", folder.into())),
        (["environment" | "labels"] | ["build", "args" | "labels"], Value::Sequence(_)) => {
            to_mapping(|item| {
                item.split_once('=')
                    .map_or((item, Value::Null), |(name, value)| (name, value.into()))
            })
        }
        (["networks"], Value::Sequence(_)) => to_mapping(|name| (name, Value::Null)),
        (["depends_on"], _) => to_mapping(|name| {
            let defaults = [("condition", "service_started"), ("required", "true")];
            (
                name,
                Mapping::from_iter(defaults.map(|(key, value)| (key.into(), value.into()))).into(),
            )
        }),
        (["env_file" | "tmpfs"], Value::String(_))
        | (["env_file" | "extra_hosts"], Value::Mapping(_)) => Some(items.into()),
        _ => None,
    };
    long.unwrap_or(value)
}
