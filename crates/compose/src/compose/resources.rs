//! The top-level `volumes` and `networks`.

use super::{Failure, Field, WEAKER};
use std::collections::BTreeMap;

/// A volume or network that a project refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Resource {
    /// Its name in the file.
    pub(crate) key: String,
    /// Its name on the host.
    pub(crate) name: String,
    /// The project neither creates nor removes it.
    pub(crate) external: bool,
    pub(crate) labels: BTreeMap<String, String>,
}

#[derive(Default)]
struct Declaration {
    name: Option<String>,
    external: bool,
    labels: BTreeMap<String, String>,
}

/// One of the two sections; `None` if the file lacks it.
pub(super) struct Resources(Option<BTreeMap<String, Declaration>>);

impl Resources {
    pub(super) fn read(
        section: Option<Field<'_>>,
        warnings: &mut Vec<String>,
    ) -> Result<Resources, Failure> {
        let Some(section) = section else { return Ok(Resources(None)) };
        let mut all = BTreeMap::new();
        for (key, field) in section.entries()? {
            let mut declared = Declaration::default();
            for (option, field) in field.options()? {
                match option {
                    "name" => declared.name = Some(field.text()?),
                    "external" if field.value.is_mapping() => {
                        (declared.name, declared.external) =
                            (Some(field.require("name")?.text()?), true);
                    }
                    "external" => declared.external = field.flag()?,
                    "labels" if section.path == "volumes" => {
                        let pairs = super::service::pairs(&field)?.into_iter();
                        declared.labels =
                            pairs.map(|(name, value)| (name, value.unwrap_or_default())).collect();
                    }
                    "internal" if field.flag()? => return Err(field.error(WEAKER)),
                    "internal" => {}
                    "driver" if field.value == "local" || field.value == "bridge" => {}
                    _ => warnings.push(field.error("it has no effect").message),
                }
            }
            declared.name = declared.name.or(declared.external.then(|| key.to_owned()));
            all.insert(key.to_owned(), declared);
        }
        Ok(Resources(Some(all)))
    }

    /// Whether the section exists and lacks this key.
    pub(super) fn omits(&self, key: &str) -> bool {
        self.0.as_ref().is_some_and(|all| !all.contains_key(key))
    }

    /// The name that the file sets for a key.
    pub(super) fn explicit_name(&self, key: &str) -> Option<String> {
        self.0.as_ref()?.get(key)?.name.clone()
    }

    pub(super) fn get(&self, project: &str, key: &str) -> Resource {
        let declared = self.0.as_ref().and_then(|all| all.get(key));
        Resource {
            key: key.to_owned(),
            name: self.explicit_name(key).unwrap_or_else(|| format!("{project}_{key}")),
            external: declared.is_some_and(|it| it.external),
            labels: declared.map(|it| it.labels.clone()).unwrap_or_default(),
        }
    }

    pub(super) fn all(&self, project: &str) -> Option<Vec<Resource>> {
        Some(self.0.as_ref()?.keys().map(|key| self.get(project, key)).collect())
    }
}
