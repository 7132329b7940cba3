//! `dvs login` and `dvs logout`.

use super::print_result;
use crate::arguments::ListArguments;
use crate::failure::{Failure, of_file, print_warning};
use dvs_image::registry::{self, CredentialStore, Credentials};
use serde_json::json;
use std::io::{self, IsTerminal};

/// Arguments of `dvs logout`.
#[derive(Debug, clap::Args)]
pub(crate) struct RegistryArguments {
    /// The registry.
    #[arg(default_value = "docker.io", value_name = "HOST[:PORT]")]
    registry: String,
    #[command(flatten)]
    list: ListArguments,
}

/// Arguments of `dvs login`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dvs login
  dvs login -u me --password-stdin registry.example.com <token.txt

The credentials are shared with Docker: they go into ~/.docker/config.json, or to the helper that it names.")]
pub(crate) struct LoginArguments {
    /// The user's name [default: ask].
    #[arg(short, long)]
    username: Option<String>,
    /// Read the password or token from standard input [default: ask].
    #[arg(long, requires = "username")]
    password_stdin: bool,
    /// The password. Other users can see it in the process list, so prefer --password-stdin.
    #[arg(short, long, conflicts_with = "password_stdin")]
    password: Option<String>,
    #[command(flatten)]
    server: RegistryArguments,
}

/// Asks for a line; `None` without a terminal.
pub(super) fn ask(prompt: &str) -> Result<Option<String>, Failure> {
    if !io::stdin().is_terminal() {
        return Ok(None);
    }
    eprint!("{prompt}");
    let mut line = String::new();
    io::stdin().read_line(&mut line).map_err(of_file("standard input"))?;
    Ok(Some(line.trim().to_owned()))
}

pub(crate) fn login(arguments: LoginArguments) -> Result<u8, Failure> {
    let RegistryArguments { registry, list } = arguments.server;
    let user = arguments
        .username
        .map_or_else(|| ask("Username: "), |name| Ok(Some(name)))?
        .unwrap_or_default();
    let secret = match arguments.password {
        Some(password) => {
            print_warning("other users can see --password; use --password-stdin");
            Ok(password)
        }
        None if arguments.password_stdin => dvs_engine::text_file::read_text(io::stdin()),
        None if io::stdin().is_terminal() => rpassword::prompt_password("Password: "),
        None => Ok(String::new()),
    };
    let secret = secret.map_err(of_file("the password"))?.trim_end_matches('\n').to_owned();
    if user.is_empty() || secret.is_empty() {
        return Err(Failure::new(
            "a user name and a password are needed; without a terminal give -u NAME --password-stdin",
        ));
    }
    let credentials = Credentials { user, secret };
    registry::check_login(&registry, &credentials)?;
    if let Some(file) = CredentialStore::open(&registry)?.set(&credentials)? {
        print_warning(&format!(
            "the password is stored unencrypted in {}; set credsStore there to use a helper",
            file.display()
        ));
    }
    print_result(
        list.json,
        "Login Succeeded",
        &json!({ "registry": registry, "user": credentials.user }),
    )
}

pub(crate) fn logout(
    RegistryArguments { registry, list }: &RegistryArguments,
) -> Result<u8, Failure> {
    let removed = CredentialStore::open(registry)?.remove()?;
    let line = format!(
        "{} {registry}",
        if removed { "Removed the credentials for" } else { "Not logged in to" }
    );
    print_result(list.json, &line, &json!({ "registry": registry, "removed": removed }))
}
