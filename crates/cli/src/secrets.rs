//! `dvs secret` and `dvs config`.

use crate::arguments::ListArguments;
use crate::caller::engine;
use crate::failure::{Failure, of_file};
use crate::output::{self, Table};
use dvs_api::secret::Kind;
use dvs_engine::secrets::{MAX_NAMED, Secret};
use dvs_engine::syntax::{self, times};
use serde_json::{Value, json};
use std::io::Read;
use std::path::{Path, PathBuf};

/// `dvs secret ...` and `dvs config ...`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum SecretCommand {
    /// Store a secret or config in the cluster, encrypted. It cannot be changed afterwards.
    #[command(after_help = "Examples:
  printf %s \"$PASSWORD\" | dvs secret create db-password -
  dvs config create nginx-v2 ./nginx.conf

The content is taken byte for byte, and may have up to 60 KiB.")]
    Create {
        /// A label.
        #[arg(short, long, value_name = "NAME[=VALUE]", value_parser = syntax::label)]
        label: Vec<(String, String)>,
        /// The name of the secret or config.
        name: String,
        /// The file with its content; - is standard input.
        file: PathBuf,
        #[command(flatten)]
        list: ListArguments,
    },
    /// List the secrets or configs.
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  dvs secret ls\n  dvs config ls --json"
    )]
    Ls {
        /// Print only the names.
        #[arg(short, long, conflicts_with = "json")]
        quiet: bool,
        #[command(flatten)]
        list: ListArguments,
    },
    /// Describe secrets or configs as JSON. Only a config's content is shown.
    #[command(
        after_help = "Examples:\n  dvs secret inspect db-password\n  dvs config inspect nginx-v2 | jq -r '.[0].content'"
    )]
    Inspect {
        /// The names.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        list: ListArguments,
    },
    /// Remove secrets or configs that no container or service uses.
    #[command(
        visible_alias = "remove",
        after_help = "Examples:\n  dvs secret rm db-password\n  dvs config rm nginx-v1"
    )]
    Rm {
        /// The names.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        list: ListArguments,
    },
}

pub(crate) fn execute(kind: Kind, command: SecretCommand) -> Result<u8, Failure> {
    match command {
        SecretCommand::Create { label, name, file, list } => {
            let content = read(&file).map_err(of_file(&file))?;
            engine().create_secret((kind, &name), &content, label.into_iter().collect())?;
            output::each(&[name], list.json, "created", |_| Ok(()))
        }
        SecretCommand::Ls { quiet, list } => print(&engine().secrets(kind)?, quiet, list.json),
        SecretCommand::Inspect { names, .. } => {
            let all = names.iter().map(|name| inspect(kind, name)).collect::<Result<_, _>>()?;
            output::done(true, &all)
        }
        SecretCommand::Rm { names, list } => output::each(&names, list.json, "removed", |name| {
            Ok(engine().remove_secret(kind, name)?)
        }),
    }
}

/// Reads one byte more than is allowed, so that the engine refuses a longer file.
fn read(path: &Path) -> std::io::Result<Vec<u8>> {
    let source: Box<dyn Read> = if path == Path::new("-") {
        Box::new(std::io::stdin())
    } else {
        Box::new(std::fs::File::open(path)?)
    };
    let mut content = Vec::new();
    source.take(MAX_NAMED as u64 + 1).read_to_end(&mut content).map(|_| content)
}

fn describe(secret: &Secret) -> Value {
    let created = times::shown_seconds(secret.created);
    json!({ "name": secret.name, "created_at": created, "bytes": secret.bytes, "labels": secret.labels })
}

fn inspect(kind: Kind, name: &str) -> Result<Value, Failure> {
    let secret = engine().secret(kind, name)?;
    let mut value = describe(&secret);
    if kind == Kind::Config {
        value["content"] = String::from_utf8(engine().open_secret(&secret.sealed)?).ok().into();
    }
    Ok(value)
}

fn print(all: &[Secret], is_quiet: bool, is_json: bool) -> Result<u8, Failure> {
    if is_quiet {
        all.iter().try_for_each(|it| output::print_line(&it.name))?;
    } else if !is_json {
        let mut table = Table::new(&["NAME", "SIZE", "CREATED"]);
        for it in all {
            table.row(vec![
                it.name.clone(),
                output::bytes(it.bytes as u64),
                times::shown_seconds(it.created),
            ]);
        }
        table.print()?;
    }
    output::done(is_json, &all.iter().map(describe).collect())
}
