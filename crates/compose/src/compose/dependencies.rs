//! Selects services by profile and name, and orders them by `depends_on`.

use super::{Failure, Field, Surroundings};
use std::collections::BTreeMap;

/// What a service waits for at another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Condition {
    /// It was started.
    Started,
    /// Its health check has succeeded.
    Healthy,
    /// It has ended with 0.
    Completed,
}

/// One entry of `depends_on`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Dependency {
    pub(crate) service: String,
    pub(crate) condition: Condition,
    /// If false, a dependency that fails only causes a warning.
    pub(crate) required: bool,
    /// The dependent service is restarted when this one is replaced.
    pub(crate) restart: bool,
}

type Selected<'a> = (&'a str, Vec<Dependency>);

/// The selected services, each after those that it depends on, and by name where that does not matter.
pub(super) fn start_order<'a>(
    services: &BTreeMap<&'a str, Field<'_>>,
    around: Surroundings<'_>,
) -> Result<Vec<Selected<'a>>, Failure> {
    let mut waiting = select(services, around)?;
    let mut order = Vec::new();
    while !waiting.is_empty() {
        let ready = waiting
            .iter()
            .find(|(_, all)| all.iter().all(|it| !waiting.contains_key(it.service.as_str())));
        let Some((&name, _)) = ready else {
            let cycle = Vec::from_iter(waiting.into_keys()).join(", ");
            return Err(Failure::new(format!(
                "depends_on: {cycle} wait for each other; remove one dependency"
            )));
        };
        order.extend(waiting.remove_entry(name));
    }
    Ok(order)
}

fn select<'a>(
    services: &BTreeMap<&'a str, Field<'_>>,
    around: Surroundings<'_>,
) -> Result<BTreeMap<&'a str, Vec<Dependency>>, Failure> {
    let find = |name: &str| {
        services.get_key_value(name).ok_or_else(|| {
            let names = Vec::from_iter(services.keys().copied()).join(", ");
            Failure::new(format!("no service is called {name}; there are {names}"))
        })
    };
    let profiles =
        |service: &Field<'_>| service.get("profiles").map_or(Ok(Vec::new()), |it| it.texts());
    let mut active = around.profiles.to_vec();
    for name in around.services {
        active.extend(profiles(find(name)?.1)?);
    }
    let mut enabled = Vec::new();
    for (name, service) in services {
        let own = profiles(service)?;
        if own.is_empty() || active.iter().any(|it| it == "*" || own.contains(it)) {
            enabled.push((*name).to_owned());
        }
    }
    let mut pending =
        if around.services.is_empty() { enabled.clone() } else { around.services.to_vec() };
    let mut selected = BTreeMap::new();
    while let Some(name) = pending.pop() {
        let (&name, service) = find(&name)?;
        if selected.contains_key(name) {
            continue;
        }
        let mut dependencies = Vec::new();
        for (other, field) in service.get("depends_on").map_or(Ok(Vec::new()), |it| it.entries())? {
            let dependency = dependency(other, &field)?;
            if enabled.contains(&dependency.service) {
                pending.push(other.to_owned());
                dependencies.push(dependency);
            } else if dependency.required {
                let needed = profiles(find(other).map_err(|failure| field.error(failure))?.1)?;
                return Err(field.error(format!(
                    "{other} is not enabled; add --profile {}",
                    needed.join(" or ")
                )));
            }
        }
        selected.insert(name, dependencies);
    }
    Ok(selected)
}

fn dependency(service: &str, field: &Field<'_>) -> Result<Dependency, Failure> {
    field.check_keys("condition, required, restart")?;
    let condition = match field.text_of("condition")?.as_str() {
        "" | "service_started" => Condition::Started,
        "service_healthy" => Condition::Healthy,
        "service_completed_successfully" => Condition::Completed,
        other => {
            return Err(field.unknown(
                other,
                "service_started, service_healthy and service_completed_successfully",
            ));
        }
    };
    let (required, restart) = (field.flag_of("required", true)?, field.flag_of("restart", false)?);
    Ok(Dependency { service: service.to_owned(), condition, required, restart })
}
