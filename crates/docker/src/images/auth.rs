//! The registry credentials that a client sends. Without them, those that the server's user has stored apply.

use crate::http::{Problem, Request, Result};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use dvs_image::registry::Credentials;
use serde_json::Value;

/// No error quotes the header.
fn decode(request: &Request, header: &str) -> Result<Value> {
    let Some(text) = request.header(header).filter(|it| !it.is_empty()) else {
        return Ok(Value::Null);
    };
    let bytes =
        URL_SAFE_NO_PAD.decode(text.trim_end_matches('=').replace('+', "-").replace('/', "_")).ok();
    let json = bytes.and_then(|it| serde_json::from_slice(&it).ok());
    json.ok_or_else(|| Problem::invalid(format!("the header {header} is not JSON in base64")))
}

/// Reads an `AuthConfig`, whose keys clients write in either case.
pub(super) fn credentials(config: &Value) -> Option<Credentials> {
    let text = |name| field(config, name).map(str::to_owned);
    match text("identitytoken") {
        Some(token) => Some(Credentials::of_identity_token(token)),
        None => Some(Credentials { user: text("username")?, secret: text("password")? }),
    }
}

pub(super) fn field<'a>(config: &'a Value, name: &str) -> Option<&'a str> {
    config
        .as_object()?
        .iter()
        .find(|it| it.0.eq_ignore_ascii_case(name))?
        .1
        .as_str()
        .filter(|it| !it.is_empty())
}

/// The credentials of a pull or push.
pub(super) fn of_transfer(request: &Request) -> Result<Option<Credentials>> {
    Ok(credentials(&decode(request, "x-registry-auth")?))
}

/// The credentials of a build, by the addresses of their registries.
pub(super) fn of_build(request: &Request) -> Result<Vec<(String, Credentials)>> {
    let all = decode(request, "x-registry-config")?;
    Ok(all
        .as_object()
        .into_iter()
        .flatten()
        .filter_map(|(address, config)| Some((address.clone(), credentials(config)?)))
        .collect())
}
