//! Finds out how a registry is reached and how it authenticates.

use super::credentials::{self, Credentials, IDENTITY_TOKEN};
use super::http::{self, Http};
use crate::error::{Context, Result};
use crate::manifest::read_document;
use crate::name::DOCKER_HUB;
use crate::pull::{Attempt, interrupted};
use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine};
use dvs_api::sync::lock;
use dvs_api::{Error, ErrorKind};
use oci_client::client::{Certificate, CertificateEncoding, ClientConfig, ClientProtocol};
use oci_client::secrets::RegistryAuth;
use reqwest::{RequestBuilder, Response, header};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use serde_json::Value;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Mutex;

/// Lists the registries that may use plain HTTP or an unverified certificate.
const INSECURE: &str = "DVS_INSECURE_REGISTRIES";

/// What a registry asks of a client.
pub(super) enum Challenge {
    None,
    Basic,
    Bearer { realm: String, service: String },
}

pub(super) struct Endpoint {
    pub(super) http: Http,
    pub(super) registry: String,
    /// Differs from the registry's name for Docker Hub.
    pub(super) host: String,
    pub(super) challenge: Challenge,
    authorities: Vec<Vec<u8>>,
    is_insecure: bool,
    is_loopback: bool,
    scheme: &'static str,
    /// The passwords and tokens that were sent, which an error's text may repeat.
    secrets: Mutex<Vec<String>>,
}

impl Endpoint {
    pub(super) fn connect(registry: &str) -> Attempt<Endpoint> {
        let authorities = authorities(registry)?;
        let is_insecure =
            std::env::var(INSECURE).is_ok_and(|all| all.split(',').any(|it| it.trim() == registry));
        let address =
            registry.rsplit_once(':').map_or(registry, |it| it.0).trim_matches(['[', ']']);
        let is_loopback =
            address == "localhost" || address.parse().is_ok_and(|it: IpAddr| it.is_loopback());
        let mut endpoint = Endpoint {
            http: Http::new(&authorities, is_insecure, is_loopback)?,
            registry: registry.to_owned(),
            host: if registry == DOCKER_HUB { "registry-1.docker.io" } else { registry }.to_owned(),
            challenge: Challenge::None,
            authorities,
            is_insecure,
            is_loopback,
            scheme: "https",
            secrets: Mutex::default(),
        };
        let mut answer = endpoint.http.send(endpoint.get(""));
        if (is_insecure || is_loopback)
            && answer.as_ref().is_err_and(|it| it.kind == ErrorKind::Unavailable)
        {
            endpoint.scheme = "http";
            answer = endpoint.http.send(endpoint.get(""));
        }
        let answer = answer.map_err(|error| {
            let remedy = match error.kind {
                ErrorKind::Other => format!(
                    "put its CA into {}/certs.d/{registry}/ca.crt",
                    credentials::folder().display()
                ),
                _ if error.failure.message.contains("corrupt message") => {
                    format!("if it has no TLS, add it to {INSECURE}")
                }
                _ => "check the name, the network and HTTPS_PROXY".into(),
            };
            error.kind.error(format!("cannot reach {registry}: {error}; {remedy}"))
        })?;
        let status = answer.status().as_u16();
        if endpoint.refusal(status, "").kind == ErrorKind::Unavailable {
            let body = read_document(endpoint.http.body(answer)).unwrap_or_default();
            return Err(endpoint.refusal(status, &String::from_utf8_lossy(&body)));
        }
        // After a redirect, the challenge would be that of another server.
        if endpoint.is_own(&answer) {
            endpoint.challenge = challenge(&answer);
        }
        Ok(endpoint)
    }

    /// Whether an answer comes from this registry, and not from a server that it redirects to.
    pub(super) fn is_own(&self, answer: &Response) -> bool {
        reqwest::Url::parse(&self.url("")).is_ok_and(|url| url.origin() == answer.url().origin())
    }

    pub(super) fn url(&self, path: &str) -> String {
        format!("{}://{}/v2/{path}", self.scheme, self.host)
    }

    pub(super) fn get(&self, path: &str) -> RequestBuilder {
        self.http.client.get(self.url(path))
    }

    pub(super) fn send(&self, request: RequestBuilder, auth: &RegistryAuth) -> Attempt<Response> {
        self.http.send(match auth {
            RegistryAuth::Anonymous => request,
            RegistryAuth::Basic(user, secret) => request.basic_auth(user, Some(secret)),
            RegistryAuth::Bearer(token) => request.bearer_auth(token),
        })
    }

    /// Sends a request and reads the answer, up to the size limit of a manifest.
    pub(super) fn read(&self, request: RequestBuilder, auth: &RegistryAuth) -> Attempt<Vec<u8>> {
        let answer = self.send(request, auth)?;
        let (status, body) =
            (answer.status(), read_document(self.http.body(answer)).map_err(interrupted)?);
        if status.is_success() {
            Ok(body)
        } else {
            Err(self.refusal(status.as_u16(), &String::from_utf8_lossy(&body)))
        }
    }

    /// Answers the challenge. `oci_client` knows no refresh tokens, and would send a password to any realm.
    pub(super) fn authorize(
        &self,
        credentials: Option<&Credentials>,
        scope: &str,
    ) -> Attempt<RegistryAuth> {
        if let Some(Credentials { user, secret }) = credentials {
            self.conceal(&BASE64_STANDARD_NO_PAD.encode(format!("{user}:{secret}")));
            self.conceal(secret);
        }
        let basic = credentials.map_or(RegistryAuth::Anonymous, |it| {
            RegistryAuth::Basic(it.user.clone(), it.secret.clone())
        });
        let (realm, service) = match &self.challenge {
            Challenge::None => return Ok(RegistryAuth::Anonymous),
            Challenge::Basic => return Ok(basic),
            Challenge::Bearer { realm, service } => (realm, service.as_str()),
        };
        if self.scheme == "https" && !self.is_insecure && !realm.starts_with("https://") {
            return Err(ErrorKind::Other.error(format!("the token service of {} has no TLS; to accept that, add the registry to {INSECURE}", self.registry)));
        }
        let mut fields = vec![("service", service), ("scope", scope), ("client_id", "dvs")];
        fields.retain(|(_, value)| !value.is_empty());
        let answer = match credentials.filter(|it| it.user == IDENTITY_TOKEN) {
            Some(token) => {
                fields.extend([("grant_type", "refresh_token"), ("refresh_token", &token.secret)]);
                self.read(self.http.client.post(realm).form(&fields), &RegistryAuth::Anonymous)?
            }
            None => self.read(self.http.client.get(realm).query(&fields), &basic)?,
        };
        let answer: Value = serde_json::from_slice(&answer).unwrap_or_default();
        let is_token = |it: &&str| !it.is_empty() && it.bytes().all(|byte| byte.is_ascii_graphic());
        let token =
            ["token", "access_token"].iter().find_map(|key| answer[key].as_str().filter(is_token));
        token
            .inspect(|it| self.conceal(it))
            .map(|it| RegistryAuth::Bearer(it.into()))
            .ok_or_else(|| ErrorKind::Other.error("the token service sent no token"))
    }

    /// A client for blobs with the same settings.
    pub(super) fn client(&self) -> Result<oci_client::Client> {
        // `oci_client` builds such a client too, and panics if that fails.
        reqwest::Client::builder().build().context("install the package ca-certificates")?;
        let certificate =
            |data: &Vec<u8>| Certificate { encoding: CertificateEncoding::Der, data: data.clone() };
        let config = ClientConfig {
            protocol: if self.scheme == "http" {
                ClientProtocol::Http
            } else {
                ClientProtocol::Https
            },
            accept_invalid_certificates: self.is_insecure,
            extra_root_certificates: self.authorities.iter().map(certificate).collect(),
            use_monolithic_push: true,
            connect_timeout: Some(http::CONNECT_TIMEOUT),
            user_agent: http::USER_AGENT,
            // Only an explicit proxy turns off those of the environment. This one is never used.
            https_proxy: self.is_loopback.then(|| self.url("")),
            no_proxy: Some("*,0.0.0.0/0,::/0".into()),
            ..ClientConfig::default()
        };
        oci_client::Client::try_from(config).context("the registry client")
    }

    fn conceal(&self, secret: &str) {
        let mut secrets = lock(&self.secrets);
        if !secret.is_empty() && !secrets.iter().any(|it| it == secret) {
            secrets.push(secret.to_owned());
        }
    }

    /// The error for an HTTP status, with the registry's own words.
    pub(super) fn refusal(&self, status: u16, body: &str) -> Error {
        let (registry, json) =
            (&self.registry, serde_json::from_str::<Value>(body).unwrap_or_default());
        let error = &json["errors"][0];
        let code = error["code"]
            .as_str()
            .map(|it| format!(" {:.40}", self.printable(it)))
            .unwrap_or_default();
        let (kind, message) = match status {
            401 | 403 => (
                ErrorKind::Other,
                format!("{registry} denies access; check the name, or run: dvs login {registry}"),
            ),
            404 => (
                ErrorKind::NotFound,
                format!("not found in {registry}; check the name and the tag"),
            ),
            408 | 429 | 500.. => (
                ErrorKind::Unavailable,
                format!("{registry} answers {status}{code}; try again later"),
            ),
            _ => (ErrorKind::Other, format!("{registry} refuses the request with {status}{code}")),
        };
        // Token services use the other keys. An HTML page comes from a proxy.
        let texts =
            [&error["message"], &json["details"], &json["error_description"], &json["message"]];
        let plain = (json.is_null() && !body.trim_start().starts_with('<')).then_some(body);
        match self
            .printable(texts.into_iter().find_map(Value::as_str).or(plain).unwrap_or_default())
            .trim()
        {
            "" => kind.error(message),
            text => kind.error(format!("{message} (the registry says: {text:.400})")),
        }
    }

    /// A server's text without our credentials and without control characters.
    fn printable(&self, text: &str) -> String {
        let hidden =
            lock(&self.secrets).iter().fold(text.to_owned(), |text, it| text.replace(it, "***"));
        hidden.replace(char::is_control, " ")
    }
}

pub(super) fn challenge(answer: &Response) -> Challenge {
    let headers =
        answer.headers().get_all(header::WWW_AUTHENTICATE).iter().flat_map(|it| it.to_str());
    let all = Vec::from_iter(headers.flat_map(http_auth::parse_challenges).flatten());
    let Some(bearer) = all.iter().find(|it| it.scheme.eq_ignore_ascii_case("bearer")) else {
        return if all.is_empty() { Challenge::None } else { Challenge::Basic };
    };
    let [realm, service] = ["realm", "service"].map(|name| {
        let found = bearer.params.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.to_unescaped()).unwrap_or_default()
    });
    Challenge::Bearer { realm, service }
}

/// The certificates in `certs.d/REGISTRY/*.crt`, where Docker and Podman look for them.
fn authorities(registry: &str) -> Result<Vec<Vec<u8>>> {
    let folders =
        [credentials::folder(), PathBuf::from("/etc/docker"), PathBuf::from("/etc/containers")];
    let files = folders
        .iter()
        .flat_map(|it| it.join("certs.d").join(registry).read_dir())
        .flatten()
        .flatten();
    let mut all = Vec::new();
    for path in files.map(|it| it.path()).filter(|it| it.extension().is_some_and(|it| it == "crt"))
    {
        for certificate in CertificateDer::pem_file_iter(&path).context(path.display())? {
            all.push(certificate.context(path.display())?.to_vec());
        }
    }
    Ok(all)
}
