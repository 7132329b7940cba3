//! Pulls from and pushes to registries.
//!
//! `oci_client` transfers blobs and uploads manifests. Manifests and tokens are read here, with a size limit.

mod credentials;
mod endpoint;
pub(crate) mod http;
mod mirrors;

pub use credentials::{CredentialStore, Credentials};

use crate::error::{Context, Result, cause, fail};
use crate::hash::BUFFER;
use crate::manifest::Blob;
use crate::pull::{Attempt, Pull, Source, in_parallel, interrupted, retry};
use crate::store::{Image, Store, Transaction};
use crate::{Digest, Name, Progress, digest_of, name};
use dvs_api::sync::lock;
use dvs_api::{Error, ErrorKind};
use endpoint::{Challenge, Endpoint};
use oci_client::client::BlobResponse;
use oci_client::errors::{OciDistributionError, OciErrorCode};
use oci_client::secrets::RegistryAuth;
use oci_client::{Client, Reference, manifest as types};
use std::fs::File;
use std::io::{self, Read};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// A token is valid for at least 60 s, and is renewed before that.
const TOKEN_LIFE: Duration = Duration::from_secs(45);
/// How long an upload may stand still. This includes the time that the registry takes to store it.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(300);
const MANIFEST_TYPES: [&str; 4] = [
    types::OCI_IMAGE_INDEX_MEDIA_TYPE,
    types::OCI_IMAGE_MEDIA_TYPE,
    types::IMAGE_MANIFEST_LIST_MEDIA_TYPE,
    types::IMAGE_MANIFEST_MEDIA_TYPE,
];

/// Pulls an image from a mirror of its registry, or else from the registry. Also returns the digest that the name has in the registry.
///
/// # Errors
/// Of the kind `Unavailable` if the registry cannot be reached.
pub fn pull(pull: &Pull<'_>, name: &Name) -> Attempt<(Image, Digest)> {
    pull_as(pull, name, None)
}

/// Like [`pull`]. The credentials replace the stored ones for the registry, and reach no mirror.
pub fn pull_as(
    pull: &Pull<'_>,
    name: &Name,
    credentials: Option<&Credentials>,
) -> Attempt<(Image, Digest)> {
    let copy = |repository: &Repository| {
        let document = match &name.digest {
            Some(digest) => pull.document(repository, digest)?,
            None => retry(pull.progress, || repository.read_manifest(&name.tag))?,
        };
        let registry = &repository.endpoint.registry;
        let origin =
            if *registry == name.registry { String::new() } else { format!(" from {registry}") };
        pull.progress.line(&format!("Pulling {name}{origin}"));
        let digest = digest_of(&document);
        Ok((pull.copy(repository, document, &[name.clone(), name.with_digest(&digest)])?, digest))
    };
    for mirror in mirrors::of(name)? {
        match Repository::access(&mirror, Access::Pull, None, copy) {
            Ok(pulled) => return Ok(pulled),
            Err(error) => {
                pull.progress.line(&format!("Skipping the mirror {}: {error}", mirror.registry));
            }
        }
    }
    Repository::access(name, Access::Pull, credentials, copy)
        .map_err(|error| error.kind.error(format!("image {}: {error}", name.short())))
}

/// Pushes an image, skipping the blobs that the repository has.
///
/// # Errors
/// The registry refuses or cannot be reached.
pub fn push(
    transaction: &Transaction<'_>,
    image: &Image,
    name: &Name,
    progress: &Progress,
) -> Result<()> {
    push_as(transaction, image, name, None, progress)
}

/// Like [`push`]. The credentials replace the stored ones.
pub fn push_as(
    transaction: &Transaction<'_>,
    image: &Image,
    name: &Name,
    credentials: Option<&Credentials>,
    progress: &Progress,
) -> Result<()> {
    Repository::access(name, Access::Push, credentials, |repository| {
        Ok(push_to(repository, transaction.store, image, progress)?)
    })?;
    transaction.store.tag(image, &[name.with_digest(&image.manifest.blob.digest)])
}

fn push_to(
    repository: &Repository,
    store: &Store,
    image: &Image,
    progress: &Progress,
) -> Result<()> {
    let manifest = &image.manifest;
    let upload = |blob: &Blob| {
        let path = store.layout.blob(&blob.digest);
        retry(progress, || {
            repository.upload(blob, File::open(&path).context(path.display())?, progress)
        })
    };
    in_parallel(&manifest.layers, |blob| {
        let status = if upload(blob)? { "Pushed" } else { "Already exists" };
        progress.line(&format!("{}: {status}", blob.digest.short()));
        Ok(())
    })?;
    upload(&manifest.config)?;
    let document = store.document(&manifest.blob.digest)?;
    retry(progress, || {
        let media_type = manifest.blob.media_type.parse().context("the manifest's media type")?;
        repository.call(repository.session()?.client.push_manifest_raw(
            &repository.reference,
            document.clone(),
            media_type,
        ))
    })?;
    Ok(())
}

/// Checks credentials with a registry.
///
/// # Errors
/// It rejects them or cannot be reached.
pub fn check_login(address: &str, credentials: &Credentials) -> Result<()> {
    let registry = name::registry_of(address);
    if !name::is_registry(&registry) {
        return fail("write the registry as HOST or HOST:PORT");
    }
    let endpoint = Endpoint::connect(&registry)?;
    match endpoint
        .authorize(Some(credentials), "")
        .and_then(|auth| endpoint.read(endpoint.get(""), &auth))
    {
        Err(error) => {
            match error.failure.message.strip_prefix(&endpoint.refusal(401, "").failure.message) {
                Some(reason) => {
                    fail(format!("{registry} rejects this user name or password{reason}"))
                }
                None => Err(error.failure),
            }
        }
        Ok(_) => Ok(()),
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    Pull,
    Push,
}

#[derive(Clone)]
struct Session {
    client: Client,
    auth: RegistryAuth,
    began: Instant,
}

struct Repository {
    session: Mutex<Option<Session>>,
    endpoint: Endpoint,
    reference: Reference,
    credentials: Option<Credentials>,
    scope: String,
}

impl Repository {
    /// Works with a repository. If that fails because of a challenge that `/v2/` did not announce, answers it and
    /// works again.
    fn access<T>(
        name: &Name,
        access: Access,
        given: Option<&Credentials>,
        work: impl Fn(&Repository) -> Attempt<T>,
    ) -> Attempt<T> {
        let connect = |registry: &str| retry(&Progress::new(true), || Endpoint::connect(registry));
        let credentials = || {
            given.map_or_else(
                || CredentialStore::open(&name.registry)?.get(),
                |it| Ok(Some(it.clone())),
            )
        };
        let endpoint = connect(&name.registry)?;
        let is_open = matches!(endpoint.challenge, Challenge::None);
        let repository =
            Repository::new(endpoint, name, access, if is_open { None } else { credentials()? });
        let error = match work(&repository) {
            Err(error) if error.kind == ErrorKind::Other => error,
            result => return result,
        };
        let Some(answer) = repository.probe(name, access) else { return Err(error) };
        let (mut endpoint, name, credentials) = if repository.endpoint.is_own(&answer) {
            if !is_open {
                return Err(error);
            }
            (repository.endpoint, name.clone(), credentials()?)
        } else {
            // A registry chooses where it redirects to, so that server gets no credentials, not even its own.
            let Some(target) = redirected(answer.url(), name).filter(|_| access == Access::Pull)
            else {
                return Err(error);
            };
            (connect(&target.registry)?, target, None)
        };
        endpoint.challenge = endpoint::challenge(&answer);
        work(&Repository::new(endpoint, &name, access, credentials))
    }

    fn new(
        endpoint: Endpoint,
        name: &Name,
        access: Access,
        credentials: Option<Credentials>,
    ) -> Repository {
        let actions = if access == Access::Push { "pull,push" } else { "pull" };
        Repository {
            session: Mutex::new(None),
            reference: Reference::with_tag(
                endpoint.host.clone(),
                name.repository.clone(),
                name.tag.clone(),
            ),
            credentials,
            scope: format!("repository:{}:{actions}", name.repository),
            endpoint,
        }
    }

    /// The answer to a typical request, if it demands authentication.
    fn probe(&self, name: &Name, access: Access) -> Option<reqwest::Response> {
        let (endpoint, repository) = (&self.endpoint, &name.repository);
        let reference = name.digest.as_ref().map_or_else(|| name.tag.clone(), Digest::to_string);
        let request = match access {
            Access::Pull => endpoint
                .http
                .client
                .head(endpoint.url(&format!("{repository}/manifests/{reference}"))),
            Access::Push => endpoint
                .http
                .client
                .post(endpoint.url(&format!("{repository}/blobs/uploads/")))
                .header("Content-Length", 0),
        };
        // Without a session the token service has refused, and another login would count as another failure.
        let auth = lock(&self.session).as_ref()?.auth.clone();
        endpoint.send(request, &auth).ok().filter(|it| it.status() == 401)
    }

    /// A client with a valid token.
    fn session(&self) -> Attempt<Session> {
        let mut current = lock(&self.session);
        if let Some(session) = current.as_ref().filter(|it| it.began.elapsed() < TOKEN_LIFE) {
            return Ok(session.clone());
        }
        let began = Instant::now();
        let (auth, client) = (
            self.endpoint.authorize(self.credentials.as_ref(), &self.scope)?,
            self.endpoint.client()?,
        );
        if auth != RegistryAuth::Anonymous {
            self.endpoint.http.wait(client.store_auth_if_needed(&self.endpoint.host, &auth))?;
        }
        Ok(current.insert(Session { client, auth, began }).clone())
    }

    fn read_manifest(&self, reference: &str) -> Attempt<Vec<u8>> {
        let request =
            self.endpoint.get(&format!("{}/manifests/{reference}", self.reference.repository()));
        self.endpoint
            .read(request.header("Accept", MANIFEST_TYPES.join(", ")), &self.session()?.auth)
    }

    /// Returns whether the blob had to be sent.
    fn upload(&self, blob: &Blob, file: File, progress: &Progress) -> Attempt<bool> {
        let (client, digest) = (self.session()?.client, blob.digest.to_string());
        if self.call(client.blob_exists(&self.reference, &digest))? {
            return Ok(false);
        }
        let bar = progress.bar(blob, "Pushing");
        let mut file = bar.wrap_read(file);
        let chunks = futures_util::stream::iter(std::iter::from_fn(move || {
            let mut chunk = Vec::with_capacity(BUFFER);
            match file.by_ref().take(BUFFER as u64).read_to_end(&mut chunk) {
                Ok(0) => None,
                read => Some(read.map(|_| chunk.into()).map_err(OciDistributionError::from)),
            }
        }));
        self.endpoint.http.runtime.block_on(async {
            let mut upload = std::pin::pin!(client.push_blob_stream(
                &self.reference,
                chunks,
                &digest,
                Some(blob.size)
            ));
            loop {
                let sent = bar.position();
                match tokio::time::timeout(UPLOAD_TIMEOUT, &mut upload).await {
                    Ok(result) => {
                        return result.map(|_| true).map_err(|error| self.explain(&error));
                    }
                    Err(_) if bar.position() == sent => {
                        return Err(ErrorKind::Other.error("the upload has stalled; try again"));
                    }
                    Err(_) => {}
                }
            }
        })
    }

    fn call<T>(&self, request: impl Future<Output = oci_client::errors::Result<T>>) -> Attempt<T> {
        self.endpoint.http.wait(request)?.map_err(|error| self.explain(&error))
    }

    fn explain(&self, error: &OciDistributionError) -> Error {
        let refusal = |status| self.endpoint.refusal(status, "");
        match error {
            OciDistributionError::RequestError(error) => error
                .status()
                .map_or_else(|| http::transport_error(error), |it| refusal(it.as_u16())),
            OciDistributionError::ServerError { code, message, .. } => {
                self.endpoint.refusal(*code, message)
            }
            OciDistributionError::UnauthorizedError { .. }
            | OciDistributionError::AuthenticationFailure(_) => refusal(401),
            OciDistributionError::RegistryError { envelope, .. } => {
                let first = envelope.errors.first();
                let status = match first.map(|it| &it.code) {
                    Some(OciErrorCode::Denied | OciErrorCode::Unauthorized) => 403,
                    Some(
                        OciErrorCode::BlobUnknown
                        | OciErrorCode::NameUnknown
                        | OciErrorCode::NotFound,
                    ) => 404,
                    Some(OciErrorCode::Toomanyrequests) => 429,
                    _ => 400,
                };
                self.endpoint.refusal(status, first.map_or("", |it| &it.message))
            }
            other => ErrorKind::Other.error(cause(other)),
        }
    }
}

/// The name that an image has at the URL of its manifest.
fn redirected(url: &reqwest::Url, name: &Name) -> Option<Name> {
    let (repository, _) = url.path().strip_prefix("/v2/")?.rsplit_once("/manifests/")?;
    let registry = name::registry_of(url.authority());
    name::is_registry(&registry).then(|| Name {
        registry,
        repository: repository.into(),
        ..name.clone()
    })
}

impl Source for Repository {
    fn blob(&self, digest: &Digest, offset: u64) -> Attempt<Box<dyn Read + '_>> {
        let (client, digest) = (self.session()?.client, digest.to_string());
        let (body, skip) = match self.call(client.pull_blob_stream_partial(
            &self.reference,
            digest.as_str(),
            offset,
            None,
        ))? {
            BlobResponse::Partial(body) => (body, 0),
            BlobResponse::Full(body) => (body, offset),
        };
        let mut reader = self.endpoint.http.reader(body.stream);
        io::copy(&mut reader.by_ref().take(skip), &mut io::sink()).map_err(interrupted)?;
        Ok(Box::new(reader))
    }

    fn manifest(&self, digest: &Digest) -> Attempt<Vec<u8>> {
        self.read_manifest(&digest.to_string())
    }
}
