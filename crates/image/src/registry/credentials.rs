//! Reads and writes credentials as Docker does: in `config.json`, or through the helper that it names.
//!
//! No error quotes the file or a helper's answer, and secrets reach a helper only on its standard input.

use crate::error::{Context, Result, fail};
use crate::manifest::read_document;
use crate::name::{DOCKER_HUB, registry_of};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use serde_json::{Value, json};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// The user name that marks a secret as an OAuth refresh token.
pub(super) const IDENTITY_TOKEN: &str = "<token>";

/// A user's login. It has no `Debug`, so that it cannot be logged.
#[derive(Clone)]
pub struct Credentials {
    /// The user's name.
    pub user: String,
    /// A password or token.
    pub secret: String,
}

impl Credentials {
    /// An OAuth refresh token.
    #[must_use]
    pub fn of_identity_token(secret: String) -> Credentials {
        Credentials { user: IDENTITY_TOKEN.into(), secret }
    }
}

/// `$DOCKER_CONFIG` or `~/.docker`.
pub(super) fn folder() -> PathBuf {
    let named = std::env::var_os("DOCKER_CONFIG").filter(|it| !it.is_empty()).map(PathBuf::from);
    named.unwrap_or_else(|| std::env::home_dir().unwrap_or_else(|| "/".into()).join(".docker"))
}

/// The credentials of one registry.
pub struct CredentialStore {
    path: PathBuf,
    json: Value,
    registry: String,
}

impl CredentialStore {
    /// Reads `config.json`. A missing or empty file has no credentials.
    ///
    /// # Errors
    /// It cannot be read or is malformed.
    pub fn open(registry: &str) -> Result<CredentialStore> {
        let path = folder().join("config.json");
        let bytes = match std::fs::File::open(&path).and_then(read_document) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            read => read.context(path.display())?,
        };
        let json: Value = match dvs_api::text::decode(&bytes).context(path.display())? {
            text if text.trim_ascii().is_empty() => json!({}),
            text => serde_json::from_str(&text)
                .context(format!("{} is not valid JSON", path.display()))?,
        };
        if !json.is_object() || !(json["auths"].is_object() || json["auths"].is_null()) {
            return fail(format!(
                "{}: the file and its \"auths\" must be JSON objects",
                path.display()
            ));
        }
        Ok(CredentialStore {
            path: path.canonicalize().unwrap_or(path),
            json,
            registry: registry_of(registry),
        })
    }

    pub(super) fn get(&self) -> Result<Option<Credentials>> {
        let pair = |user: &str, secret: &str| {
            (!secret.is_empty()).then(|| Credentials { user: user.into(), secret: secret.into() })
        };
        let text = |json: &Value| json.as_str().unwrap_or_default().to_owned();
        if let Some(helper) = self.helper()
            && let Some(answer) = ask(helper, "get", self.key())?
        {
            let answer: Value = serde_json::from_slice(&answer)
                .context(format!("the answer of docker-credential-{helper}"))?;
            return Ok(pair(&text(&answer["Username"]), &text(&answer["Secret"])));
        }
        let Some(entry) = self.entry("auths") else { return Ok(None) };
        let Ok(decoded) = STANDARD_NO_PAD.decode(text(&entry["auth"]).trim().trim_end_matches('='))
        else {
            return fail(format!(
                "{}: the entry is not base64; run: dvs login {}",
                self.path.display(),
                self.registry
            ));
        };
        Ok(pair(IDENTITY_TOKEN, &text(&entry["identitytoken"]))
            .or_else(|| {
                String::from_utf8_lossy(&decoded).split_once(':').and_then(|it| pair(it.0, it.1))
            })
            .or_else(|| pair(&text(&entry["username"]), &text(&entry["password"]))))
    }

    /// Stores credentials. Returns the file if they are in it, unencrypted.
    ///
    /// # Errors
    /// The helper fails, or the file cannot be written.
    pub fn set(mut self, Credentials { user, secret }: &Credentials) -> Result<Option<PathBuf>> {
        let key = self.key().to_owned();
        self.forget();
        self.json["auths"][&key] = match self.helper() {
            Some(helper) => {
                ask(
                    helper,
                    "store",
                    &json!({ "ServerURL": key, "Username": user, "Secret": secret }).to_string(),
                )?;
                json!({})
            }
            None => json!({ "auth": STANDARD.encode(format!("{user}:{secret}")) }),
        };
        self.write().map(|()| self.helper().is_none().then_some(self.path))
    }

    /// Removes the credentials. Returns whether there were any.
    ///
    /// # Errors
    /// As [`CredentialStore::set`].
    pub fn remove(mut self) -> Result<bool> {
        let erased = self.helper().map_or(Ok(None), |helper| ask(helper, "erase", self.key()))?;
        if self.entry("auths").is_none() {
            return Ok(erased.is_some());
        }
        self.forget();
        self.write().map(|()| true)
    }

    fn key(&self) -> &str {
        if self.registry == DOCKER_HUB { "https://index.docker.io/v1/" } else { &self.registry }
    }

    fn entry(&self, section: &str) -> Option<&Value> {
        let all = self.json[section].as_object()?;
        all.get(self.key())
            .or_else(|| Some(all.iter().find(|(key, _)| registry_of(key) == self.registry)?.1))
    }

    fn helper(&self) -> Option<&str> {
        self.entry("credHelpers")
            .unwrap_or(&self.json["credsStore"])
            .as_str()
            .filter(|it| !it.is_empty())
    }

    fn forget(&mut self) {
        if let Some(all) = self.json["auths"].as_object_mut() {
            all.retain(|key, _| registry_of(key) != self.registry);
        }
    }

    fn write(&self) -> Result<()> {
        let (folder, name) =
            (self.path.parent().unwrap_or(&self.path), self.path.file_name().unwrap_or_default());
        let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(folder);
        let text = format!("{:#}\n", self.json);
        made.and_then(|()| {
            dvs_store::durable::replace(folder, &name.to_string_lossy(), text.as_bytes())
        })
        .context(self.path.display())
    }
}

/// Runs a helper. `None` if it has no such credentials.
fn ask(helper: &str, action: &str, input: &str) -> Result<Option<Vec<u8>>> {
    let program = format!("docker-credential-{helper}");
    let child =
        Command::new(&program).arg(action).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut child = child.context(format!("{program}, which config.json names, cannot be run"))?;
    // A helper that does not read its input is judged by its status.
    let _ = child.stdin.take().map(|mut to| to.write_all(input.as_bytes()));
    let output = child.wait_with_output().context(&program)?;
    if output.status.success() {
        Ok(Some(output.stdout))
    } else if action != "store"
        && String::from_utf8_lossy(&output.stdout).contains("credentials not found")
    {
        Ok(None)
    } else {
        fail(format!("{program} {action} failed ({}); run it yourself to see why", output.status))
    }
}
