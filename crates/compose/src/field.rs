//! Typed access to a compose file's values, with errors that name their place.

use dvs_api::Failure;
use serde_norway::Value;
use std::fmt::Display;

/// A value and its path, such as `services.web.ports`.
#[derive(Debug, Clone)]
pub(super) struct Field<'a> {
    pub(super) value: &'a Value,
    pub(super) path: String,
}

impl<'a> Field<'a> {
    pub(super) fn root(value: &'a Value) -> Self {
        Field { value, path: String::new() }
    }

    fn child(&self, key: &str, value: &'a Value) -> Self {
        Field {
            value,
            path: if self.path.is_empty() {
                key.to_owned()
            } else {
                format!("{}.{key}", self.path)
            },
        }
    }

    pub(super) fn error(&self, what: impl Display) -> Failure {
        Failure::new(format!(
            "{}: {what}",
            if self.path.is_empty() { "the file" } else { &self.path }
        ))
    }

    pub(super) fn unknown(&self, key: &str, known: &str) -> Failure {
        self.error(format!("'{key}' is not known; there are {known}"))
    }

    /// The value of a key, unless it is missing or null.
    pub(super) fn get(&self, key: &str) -> Option<Self> {
        self.value.get(key).filter(|value| !value.is_null()).map(|value| self.child(key, value))
    }

    pub(super) fn require(&self, key: &str) -> Result<Self, Failure> {
        self.get(key).ok_or_else(|| self.child(key, &Value::Null).error("missing"))
    }

    /// The entries of a mapping whose keys the user chooses. Null is an empty mapping.
    pub(super) fn entries(&self) -> Result<Vec<(&'a str, Self)>, Failure> {
        if !self.value.is_null() && !self.value.is_mapping() {
            return Err(self.error("a mapping is expected (NAME: ...)"));
        }
        let entries = self.value.as_mapping().into_iter().flatten();
        Ok(entries
            .filter_map(|(key, value)| key.as_str().map(|key| (key, self.child(key, value))))
            .collect())
    }

    /// The entries of a mapping with fixed keys, without extensions (`x-`) and empty values.
    pub(super) fn options(&self) -> Result<Vec<(&'a str, Self)>, Failure> {
        let mut entries = self.entries()?;
        entries.retain(|(key, field)| {
            !key.starts_with("x-") && !field.value.is_null() && field.value != ""
        });
        Ok(entries)
    }

    /// Refuses keys that are not in `known`, a list with commas.
    pub(super) fn check_keys(&self, known: &str) -> Result<(), Failure> {
        let unknown =
            self.options()?.into_iter().find(|(key, _)| !known.split(", ").any(|it| it == *key));
        unknown.map_or(Ok(()), |(key, _)| Err(self.unknown(key, known)))
    }

    pub(super) fn items(&self) -> Result<Vec<Self>, Failure> {
        let items =
            self.value.as_sequence().ok_or_else(|| self.error("a list is expected (- ...)"))?;
        Ok(items.iter().map(|value| Field { value, path: self.path.clone() }).collect())
    }

    pub(super) fn text(&self) -> Result<String, Failure> {
        match self.value {
            Value::String(text) if text.contains('\0') => {
                Err(self.error("it contains a NUL character; remove that"))
            }
            Value::String(text) => Ok(text.clone()),
            Value::Number(number) => Ok(number.to_string()),
            _ => Err(self.error("a word or number is expected; put it in quotes")),
        }
    }

    pub(super) fn texts(&self) -> Result<Vec<String>, Failure> {
        self.items()?.iter().map(Field::text).collect()
    }

    /// The text of a key, or an empty one.
    pub(super) fn text_of(&self, key: &str) -> Result<String, Failure> {
        self.get(key).map_or(Ok(String::new()), |field| field.text())
    }

    pub(super) fn flag(&self) -> Result<bool, Failure> {
        match self.text().unwrap_or_default().to_lowercase().as_str() {
            "true" | "yes" | "y" | "on" => Ok(true),
            "false" | "no" | "n" | "off" => Ok(false),
            other => Err(self.error(format!("true or false is expected, not '{other}'"))),
        }
    }

    pub(super) fn flag_of(&self, key: &str, default: bool) -> Result<bool, Failure> {
        self.get(key).map_or(Ok(default), |field| field.flag())
    }

    pub(super) fn node_count(&self) -> Result<u16, Failure> {
        let text = self.text()?;
        let count = text.parse().ok().filter(|count| (1..=64).contains(count));
        count.ok_or_else(|| self.error(format!("a number from 1 to 64 is expected, not '{text}'")))
    }
}
