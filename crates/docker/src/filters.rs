//! The `filters` parameter. An object passes if it matches one value of each filter, and all values of `label`.

use crate::http::{Problem, Query, Result};
use dvs_api::service::Labels;
use dvs_engine::syntax::times;
use serde::Deserialize;
use std::collections::BTreeMap;

/// Older clients send lists, and newer ones sets.
#[derive(Deserialize)]
#[serde(untagged)]
enum Values {
    List(Vec<String>),
    Set(BTreeMap<String, bool>),
}

#[derive(Debug, Default)]
pub(crate) struct Filters(BTreeMap<String, Vec<String>>);

impl Filters {
    /// Refuses filters that are not `known`.
    pub(crate) fn of(query: &Query, known: &[&str]) -> Result<Filters> {
        let mut filters = BTreeMap::new();
        for (name, values) in query.json::<BTreeMap<String, Values>>("filters")? {
            if !known.contains(&name.as_str()) {
                return Err(Problem::unsupported(format!("the filter {name} here")));
            }
            let values = match values {
                Values::List(values) => values,
                Values::Set(values) => values.into_keys().collect(),
            };
            filters.insert(name, values);
        }
        Ok(Filters(filters))
    }

    pub(crate) fn values(&self, name: &str) -> &[String] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }

    /// Whether a filter is absent, or one of its values passes the test.
    pub(crate) fn any(&self, name: &str, test: impl Fn(&str) -> bool) -> bool {
        let values = self.values(name);
        values.is_empty() || values.iter().any(|value| test(value))
    }

    pub(crate) fn is(&self, name: &str, value: &str) -> bool {
        self.any(name, |wanted| wanted == value)
    }

    /// Compiles the values of a filter as regular expressions. Without values, the test accepts any text.
    pub(crate) fn pattern(&self, name: &str) -> Result<impl Fn(&str) -> bool + use<>> {
        let set = regex::RegexSet::new(self.values(name)).map_err(Problem::of_field(name))?;
        Ok(move |text: &str| set.is_empty() || set.is_match(text))
    }

    pub(crate) fn flag(&self, name: &str) -> Result<Option<bool>> {
        match Vec::from_iter(self.values(name).iter().map(String::as_str))[..] {
            [] => Ok(None),
            ["true" | "1"] => Ok(Some(true)),
            ["false" | "0"] => Ok(Some(false)),
            _ => Err(Problem::invalid(format!("the filter {name} takes true or false, once"))),
        }
    }

    /// Applies `label` and `label!`, whose values are `NAME` or `NAME=VALUE`.
    pub(crate) fn passes_labels(&self, labels: &Labels) -> bool {
        let has = |wanted: &String| match wanted.split_once('=') {
            Some((name, value)) => labels.get(name).is_some_and(|it| it == value),
            None => labels.contains_key(wanted),
        };
        self.values("label").iter().all(has) && !self.values("label!").iter().any(has)
    }

    /// The time of `until` in seconds since 1970. Only older objects pass.
    pub(crate) fn until(&self) -> Result<i64> {
        let earliest = |limit: i64, word: &String| {
            let time =
                times::moment("until", word, dvs_sys::clock::real()).map_err(Problem::invalid)?;
            Ok(limit.min(time / 1_000_000_000))
        };
        self.values("until").iter().try_fold(i64::MAX, earliest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(json: &str) -> Result<Filters> {
        let query =
            form_urlencoded::Serializer::new(String::new()).append_pair("filters", json).finish();
        Filters::of(&Query::parse(&query), &["label", "label!", "name"])
    }

    #[test]
    fn all_labels_must_match_in_both_encodings() {
        let labels = Labels::from([("a".into(), "1".into()), ("b".into(), "2".into())]);
        for (json, passes) in [
            (r#"{"label":["a=1","b"]}"#, true),
            (r#"{"label":{"a=1":true,"b=3":true}}"#, false),
            (r#"{"label!":["b"]}"#, false),
            ("null", true),
        ] {
            assert_eq!(parse(json).unwrap().passes_labels(&labels), passes, "{json}");
        }
        assert!(parse(r#"{"lable":["a"]}"#).unwrap_err().message.contains("lable"));
        assert!(parse(r#"{"name":["("]}"#).unwrap().pattern("name").is_err());
    }
}
