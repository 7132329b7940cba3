//! Image names, with Docker's defaults.
//!
//! `oci_spec` parses them with a regular expression whose compilation takes longer than a container's start.

use crate::Digest;
use crate::error::{Context, Result, fail};
use std::fmt;

pub(crate) const DOCKER_HUB: &str = "docker.io";
const MAX_NAME: usize = 255;
const MAX_TAG: usize = 128;

/// `[REGISTRY/]REPOSITORY[:TAG][@DIGEST]`. It is displayed in full; a digest overrides the tag.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Name {
    /// The host, with its port if it has one.
    pub registry: String,
    /// The path in the registry.
    pub repository: String,
    /// `latest` by default.
    pub tag: String,
    /// The digest of a manifest or index.
    pub digest: Option<Digest>,
}

impl Name {
    /// Parses a name.
    ///
    /// # Errors
    /// The name is malformed.
    pub fn parse(text: &str) -> Result<Name> {
        let (rest, digest) = text.split_once('@').map_or((text, None), |(a, b)| (a, Some(b)));
        let (path, tag) =
            rest.rsplit_once(':').filter(|it| !it.1.contains('/')).unwrap_or((rest, "latest"));
        let is_host = |first: &str| first.contains(['.', ':']) || first == "localhost";
        let (registry, repository) =
            path.split_once('/').filter(|it| is_host(it.0)).unwrap_or((DOCKER_HUB, path));
        let is_tag = (1..=MAX_TAG).contains(&tag.len())
            && !tag.starts_with(['.', '-'])
            && consists_of(tag, "_.-");
        if path.len() > MAX_NAME
            || !is_tag
            || !is_registry(registry)
            || !repository.split('/').all(is_component)
        {
            return fail(format!(
                "'{rest:.300}' is not an image name; write [REGISTRY/]NAME[:TAG], with NAME in lower case"
            ));
        }
        let registry = registry_of(registry);
        let prefix =
            if registry == DOCKER_HUB && !repository.contains('/') { "library/" } else { "" };
        let digest = digest.map(|it| Digest::try_from(it.to_owned())).transpose().context(path)?;
        Ok(Name {
            registry,
            repository: format!("{prefix}{repository}"),
            tag: tag.to_owned(),
            digest,
        })
    }

    /// Parses a name that is to be given to an image.
    ///
    /// # Errors
    /// It is malformed or has a digest.
    pub fn parse_tag(text: &str) -> Result<Name> {
        match Name::parse(text)? {
            Name { digest: Some(_), .. } => {
                fail(format!("{text}: a digest cannot be assigned; write NAME[:TAG]"))
            }
            name => Ok(name),
        }
    }

    /// The registry and repository without Docker Hub's defaults.
    #[must_use]
    pub fn short_repository(&self) -> String {
        match self.repository.split_once('/') {
            Some(("library", name)) if self.registry == DOCKER_HUB && !name.contains('/') => {
                name.to_owned()
            }
            Some((first, _))
                if self.registry == DOCKER_HUB && !first.contains('.') && first != "localhost" =>
            {
                self.repository.clone()
            }
            _ => format!("{}/{}", self.registry, self.repository),
        }
    }

    /// Whether its registry is the one that a host or URL means.
    #[must_use]
    pub fn is_in_registry(&self, address: &str) -> bool {
        self.registry == registry_of(address)
    }

    /// The name as people write it.
    #[must_use]
    pub fn short(&self) -> String {
        self.short_repository() + &self.suffix()
    }

    /// The same repository by digest.
    #[must_use]
    pub fn with_digest(&self, digest: &Digest) -> Name {
        Name { digest: Some(digest.clone()), ..self.clone() }
    }

    fn suffix(&self) -> String {
        self.digest.as_ref().map_or_else(|| format!(":{}", self.tag), |digest| format!("@{digest}"))
    }
}

impl fmt::Display for Name {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{}{}", self.registry, self.repository, self.suffix())
    }
}

/// The registry that a host or URL means.
pub(crate) fn registry_of(address: &str) -> String {
    let address = address.split_once("://").map_or(address, |(_, rest)| rest);
    match address.split('/').next().unwrap_or_default().to_ascii_lowercase().as_str() {
        "index.docker.io" | "registry-1.docker.io" => DOCKER_HUB.to_owned(),
        host => host.to_owned(),
    }
}

pub(crate) fn is_registry(text: &str) -> bool {
    let (host, port) = text.rsplit_once(':').unwrap_or((text, "443"));
    let is_name = host.split('.').all(|label| !label.is_empty() && consists_of(label, "-"));
    is_name && port.parse::<u16>().is_ok() || text.parse::<std::net::SocketAddrV6>().is_ok()
}

fn consists_of(text: &str, punctuation: &str) -> bool {
    text.chars().all(|it| it.is_ascii_alphanumeric() || punctuation.contains(it))
}

fn is_component(text: &str) -> bool {
    let is_plain = |it: char| it.is_ascii_lowercase() || it.is_ascii_digit();
    let is_separator = |it: &str| matches!(it, "." | "_" | "__") || it.bytes().all(|it| it == b'-');
    text.starts_with(is_plain) && text.ends_with(is_plain) && text.split(is_plain).all(is_separator)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::prelude::*;

    #[test]
    fn defaults_are_dockers() {
        for (written, full) in [
            ("alpine", "docker.io/library/alpine:latest"),
            ("index.docker.io/me/app:1.0", "docker.io/me/app:1.0"),
            ("localhost:5000/app", "localhost:5000/app:latest"),
            ("[::1]:5000/a/b:C", "[::1]:5000/a/b:C"),
        ] {
            assert_eq!(Name::parse(written).unwrap().to_string(), full);
        }
        for wrong in
            ["", "App", "./root", "../root", "/root", "a//b", "a:", "a b", "a@sha256:12", "a/../b"]
        {
            assert!(Name::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn random_names_agree_with_oci_spec_and_survive_shortening() {
        let parts = [
            "a",
            "b0",
            "/",
            "/",
            ".",
            ":",
            "_",
            "-",
            "5",
            "library",
            "docker.io",
            "localhost",
            "é",
        ];
        let (mut random, mut compared) = (StdRng::seed_from_u64(1), 0);
        for _ in 0..20_000 {
            let text: String = (0..random.random_range(1..8))
                .map(|_| *parts.choose(&mut random).unwrap())
                .collect();
            let Ok(name) = Name::parse(&text) else { continue };
            assert_eq!(Name::parse(&name.short()).as_ref(), Ok(&name), "{text}");
            if let Ok(theirs) = text.parse::<oci_client::Reference>() {
                assert_eq!(theirs.whole(), name.to_string());
                compared += 1;
            }
        }
        assert!(compared > 1000);
    }
}
