//! Query parameters, in the spellings of all clients.

use super::{Problem, Result};
use dvs_engine::syntax::times;

/// The parameters of a request. An empty value counts as absent.
#[derive(Debug, Default)]
pub(crate) struct Query(Vec<(String, String)>);

impl Query {
    pub(crate) fn parse(text: &str) -> Query {
        Query(
            form_urlencoded::parse(text.as_bytes())
                .into_owned()
                .filter(|it| !it.1.is_empty())
                .collect(),
        )
    }

    /// All values of a repeated parameter.
    pub(crate) fn all<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |it| it.0 == name).map(|it| it.1.as_str())
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.all(name).next()
    }

    pub(crate) fn required(&self, name: &str) -> Result<&str> {
        self.get(name).ok_or_else(|| Problem::invalid(format!("the parameter {name} is missing")))
    }

    /// A boolean that is false by default.
    pub(crate) fn flag(&self, name: &str) -> bool {
        self.flag_or(name, false)
    }

    pub(crate) fn flag_or(&self, name: &str, default: bool) -> bool {
        let is_false = |value: &str| {
            ["0", "no", "false", "none"].iter().any(|it| value.eq_ignore_ascii_case(it))
        };
        self.get(name).map_or(default, |value| !is_false(value))
    }

    /// A value that is parsed from its text.
    pub(crate) fn parsed<T: std::str::FromStr<Err: ToString>>(
        &self,
        name: &str,
    ) -> Result<Option<T>> {
        self.get(name).map(|value| value.parse().map_err(Problem::of_field(name))).transpose()
    }

    /// A value that is encoded as JSON.
    pub(crate) fn json<T: serde::de::DeserializeOwned + Default>(&self, name: &str) -> Result<T> {
        let parsed: Option<T> = serde_json::from_str(self.get(name).unwrap_or("null"))
            .map_err(Problem::of_field(name))?;
        Ok(parsed.unwrap_or_default())
    }

    /// A point in time, as nanoseconds since 1970.
    pub(crate) fn time(&self, name: &str) -> Result<Option<i64>> {
        let parsed = self.get(name).map(|value| times::moment(name, value, dvs_sys::clock::real()));
        parsed.transpose().map_err(Problem::invalid)
    }

    /// Refuses parameters that ask for more than the default.
    pub(crate) fn refuse(&self, names: &[&str]) -> Result<()> {
        let is_set = |name: &&&str| {
            self.flag(name) && !matches!(self.get(name), Some("null" | "[]" | "{}" | "default"))
        };
        names
            .iter()
            .find(is_set)
            .map_or(Ok(()), |name| Err(Problem::unsupported(format!("the parameter {name}"))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_a_default_is_accepted_and_other_values_are_refused() {
        let query = Query::parse("a=True&b=False&c=&d=0&e=null&f=%5B%5D&t=1&t=2");
        assert!(
            query.flag("a") && !query.flag("b") && query.flag_or("c", true) && !query.flag("d")
        );
        assert_eq!(Vec::from_iter(query.all("t")), ["1", "2"]);
        query.refuse(&["b", "c", "d", "e", "f", "g"]).unwrap();
        assert!(query.refuse(&["b", "t"]).unwrap_err().message.contains("parameter t"));
    }
}
