//! Registries that are asked for an image before its own.

use crate::error::{Result, fail};
use crate::name::{self, DOCKER_HUB, Name};

/// A list of `[REGISTRY=]HOST[:PORT][/PREFIX]`. The registry is Docker Hub by default.
const MIRRORS: &str = "DVS_REGISTRY_MIRRORS";

/// The names that an image has in the mirrors of its registry, in the order to try.
pub(super) fn of(name: &Name) -> Result<Vec<Name>> {
    in_list(&std::env::var(MIRRORS).unwrap_or_default(), name)
}

fn in_list(list: &str, name: &Name) -> Result<Vec<Name>> {
    let mut names = Vec::new();
    for item in list.split(',').map(str::trim).filter(|it| !it.is_empty()) {
        let (origin, mirror) = item.split_once('=').unwrap_or((DOCKER_HUB, item));
        let address = mirror.split_once("://").map_or(mirror, |it| it.1).trim_end_matches('/');
        let (origin, registry) = (name::registry_of(origin), name::registry_of(address));
        let repository = match address.split_once('/') {
            Some((_, prefix)) => format!("{prefix}/{}", name.repository),
            None => name.repository.clone(),
        };
        if !name::is_registry(&origin)
            || !name::is_registry(&registry)
            || Name::parse(&format!("localhost/{repository}")).is_err()
        {
            // The item is not shown, since it may hold a password.
            return fail(format!(
                "{MIRRORS} is malformed; write [REGISTRY=]HOST[:PORT][/PREFIX],..."
            ));
        }
        names.extend((origin == name.registry).then(|| Name {
            registry,
            repository,
            ..name.clone()
        }));
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mirrors_apply_to_their_registry() {
        let list = "https://a.test/, quay.io=b.test:5000/quay,docker.io=c.test/hub/";
        let names = |word| {
            Vec::from_iter(
                in_list(list, &Name::parse(word).unwrap()).unwrap().iter().map(Name::to_string),
            )
        };
        assert_eq!(names("alpine:3"), ["a.test/library/alpine:3", "c.test/hub/library/alpine:3"]);
        assert_eq!(names("quay.io/x/y"), ["b.test:5000/quay/x/y:latest"]);
        assert!(names("ghcr.io/x/y").is_empty());
        for wrong in ["a b", "=a.test", "quay.io=", "a.test/../x", "me:word@a.test"] {
            assert!(in_list(wrong, &Name::parse("alpine").unwrap()).is_err(), "{wrong}");
        }
    }
}
