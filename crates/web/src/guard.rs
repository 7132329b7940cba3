//! What every request passes: checks of its host, origin, token, rate and size, and the audit log.

use super::error::{self, Kind, Problem};
use super::server::{Peer, READ_TIMEOUT};
use super::tokens::{MAX_REQUESTS, RATE, Token, Tokens};
use axum::extract::{Extension, Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use rustls::pki_types::CertificateDer;
use serde_json::{Value, json};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

const MAX_BODY: usize = 64 << 10;
/// The page loads only its own files, and the browser refuses to turn any string into markup.
const HEADERS: [(&str, &str); 4] = [
    (
        "content-security-policy",
        "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
    ),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
];

pub(super) struct Guard {
    pub(super) tokens: Tokens,
    /// With TLS. Its names are the server's.
    pub(super) certificate: Option<CertificateDer<'static>>,
    /// Further names.
    pub(super) hosts: Vec<String>,
    pub(super) audit: fn(&str),
}

pub(super) async fn check(
    State(guard): State<Arc<Guard>>,
    Extension(peer): Extension<Arc<Peer>>,
    request: Request,
    next: Next,
) -> Response {
    // In a task of its own, so that a change is logged and counted even if its client goes away.
    let answer = tokio::spawn(async move { guard.answer(&peer, request, next).await }).await;
    (HEADERS, answer.map_err(|error| Kind::Internal.problem(error))).into_response()
}

impl Guard {
    async fn answer(&self, peer: &Peer, request: Request, next: Next) -> Result<Response, Problem> {
        self.check_site(peer, request.headers())?;
        if request.method().is_safe() && super::page::has(request.uri().path()) {
            return Ok(next.run(request).await);
        }
        let token = self.token(request.headers()).ok_or_else(|| {
            Kind::Unauthorized.problem("send a valid token: Authorization: Bearer TOKEN")
        })?;
        peer.is_known.store(true, Relaxed);
        let _permit = token.requests.try_acquire().ok().filter(|_| token.admits(Instant::now())).ok_or_else(|| {
            Kind::RateLimited.problem(format!("a token may make {RATE} requests a second, and {MAX_REQUESTS} at once; slow down"))
        })?;
        let (mut head, body) = request.into_parts();
        let body = tokio::time::timeout(READ_TIMEOUT, axum::body::to_bytes(body, MAX_BODY))
            .await
            .map_err(|_| Kind::Timeout.problem(format!("send the body within {READ_TIMEOUT:?}")))?
            .map_err(|_| {
                Kind::TooLarge
                    .problem(format!("send a complete body of at most {} KiB", MAX_BODY >> 10))
            })?;
        let entry = (!head.method.is_safe()).then(|| {
            json!({ "token": token.name, "peer": peer.address, "method": head.method.as_str(), "path": head.uri.to_string(), "body": summary(&body) })
        });
        head.extensions.insert(Arc::clone(token));
        let response = if entry.is_none() || token.is_admin {
            error::normalise(next.run(Request::from_parts(head, body.into())).await).await
        } else {
            Kind::Forbidden
                .problem(format!(
                    "the token {} is read-only; use an administrative one",
                    token.name
                ))
                .into_response()
        };
        if let Some(mut entry) = entry {
            (entry["time"], entry["status"]) = (
                dvs_engine::syntax::times::shown(dvs_sys::clock::real()).into(),
                response.status().as_u16().into(),
            );
            // A full pipe must hold up only this change.
            let audit = self.audit;
            let _ = tokio::task::spawn_blocking(move || audit(&entry.to_string())).await;
        }
        Ok(response)
    }

    /// Refuses requests that other sites make a browser send, directly or by rebinding a name.
    fn check_site(&self, peer: &Peer, headers: &HeaderMap) -> Result<(), Problem> {
        let host = headers.get(header::HOST).and_then(|it| it.to_str().ok()).unwrap_or_default();
        if host.contains('@')
            || !host
                .parse::<Authority>()
                .is_ok_and(|it| self.is_own_name(peer, it.host().trim_matches(['[', ']'])))
        {
            return Err(Kind::Forbidden.problem(format!(
                "this server is not called {host:.100}; start it with --allow-host to add a name"
            )));
        }
        match headers
            .get(header::ORIGIN)
            .map(|it| it.to_str().ok().and_then(|it| it.strip_suffix(host)))
        {
            None | Some(Some("https://")) => Ok(()),
            Some(Some("http://")) if self.certificate.is_none() => Ok(()),
            Some(_) => {
                Err(Kind::Forbidden.problem("pages of other origins may not use this server"))
            }
        }
    }

    fn is_own_name(&self, peer: &Peer, name: &str) -> bool {
        let certified = || {
            rustls::client::verify_server_name(
                &self.certificate.as_ref()?.try_into().ok()?,
                &name.try_into().ok()?,
            )
            .ok()
        };
        name.parse().is_ok_and(|it: IpAddr| it.is_loopback() || it == peer.local)
            || self
                .hosts
                .iter()
                .map(String::as_str)
                .chain(["localhost"])
                .any(|it| it.eq_ignore_ascii_case(name))
            || certified().is_some()
    }

    fn token(&self, headers: &HeaderMap) -> Option<&Arc<Token>> {
        let (scheme, secret) =
            headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
        self.tokens
            .get(&dvs_image::digest_of(secret.trim().as_bytes()))
            .filter(|_| scheme.eq_ignore_ascii_case("bearer"))
    }
}

/// A body without its lists and objects. Commands and environments may hold secrets.
fn summary(body: &[u8]) -> Value {
    let fields: serde_json::Map<_, _> = serde_json::from_slice(body).unwrap_or_default();
    fields.into_iter().filter(|(_, value)| !value.is_array() && !value.is_object()).collect()
}
