//! `dvs kv`.

use crate::arguments::ListArguments;
use crate::caller::engine;
use crate::failure::{Failure, of_file, one_line, print_warning};
use crate::output::{self, Table};
use base64::prelude::{BASE64_STANDARD, Engine};
use dvs_api::coordination::operator_transport;
use dvs_dvk::coordination::protocol::MAX_VALUE;
use dvs_dvk::coordination::{Client, Entry, Error, EventKind, PutOptions};
use dvs_engine::syntax::times;
use serde_json::{Value, json};
use std::ffi::OsString;
use std::io::Read;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

/// The exit code for a missing key or a failed comparison.
const EXIT_FALSE: u8 = 1;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum KvCommand {
    /// Store a value and print its revision.
    #[command(after_help = "Examples:
  dvs kv put app/colour blue
  dvs kv put app/config <config.json
  dvs kv put --if-revision 0 --ttl 1h jobs/nightly taken

Exit code 1: the key is not at the given revision.")]
    Put {
        /// The key.
        key: String,
        /// The value [default: standard input].
        #[arg(allow_negative_numbers = true)]
        value: Option<OsString>,
        /// Only if the key is at this revision; 0 means that it must not exist.
        #[arg(long, value_name = "N")]
        if_revision: Option<u64>,
        /// Delete the key after this time.
        #[arg(long, value_name = "TIME")]
        ttl: Option<String>,
        #[command(flatten)]
        list: ListArguments,
    },
    /// Print a value, or list the keys with a prefix.
    #[command(after_help = "Examples:
  dvs kv get app/colour
  dvs kv get --raw app/config >config.json
  dvs kv get --prefix app/

Exit code 1: the key does not exist.")]
    Get {
        /// The key.
        key: String,
        /// List all keys that start with KEY.
        #[arg(long)]
        prefix: bool,
        /// Do not add a newline to the value.
        #[arg(long, conflicts_with_all = ["prefix", "json"])]
        raw: bool,
        #[command(flatten)]
        list: ListArguments,
    },
    /// Delete a key.
    #[command(
        after_help = "Examples:\n  dvs kv rm app/colour\n\nExit code 1: the key does not exist, or is not at the given revision."
    )]
    Rm {
        /// The key.
        key: String,
        /// Only if the key is at this revision.
        #[arg(long, value_name = "N")]
        if_revision: Option<u64>,
        #[command(flatten)]
        list: ListArguments,
    },
    /// Print changes as they happen, one on each line.
    #[command(
        after_help = "Examples:\n  dvs kv watch app/colour\n  dvs kv watch --prefix app/ --after 120 --json"
    )]
    Watch {
        /// The key.
        key: String,
        /// Watch all keys that start with KEY.
        #[arg(long)]
        prefix: bool,
        /// Start after this revision [default: the current one].
        #[arg(long, value_name = "N")]
        after: Option<u64>,
        #[command(flatten)]
        list: ListArguments,
    },
}

pub(crate) fn execute(command: KvCommand) -> Result<u8, Failure> {
    let client = Client::over(operator_transport(engine().daemon_folder()?));
    match command {
        KvCommand::Put { key, value, if_revision, ttl, list } => {
            let ttl = ttl.map(|ttl| times::duration("--ttl", &ttl)).transpose()?;
            let value = value.map_or_else(read_value, |value| Ok(value.into_vec()))?;
            let revision = put(&client, &key, value, if_revision, ttl).map_err(failure)?;
            if !list.json {
                output::print_line(&revision.to_string())?;
            }
            output::done(list.json, &json!({ "key": key, "revision": revision }))
        }
        KvCommand::Get { key, prefix: true, list, .. } => {
            print_entries(&client.list(&key).map_err(failure)?.0, list.json)
        }
        KvCommand::Get { key, raw, list, .. } => {
            let entry = client.get(&key).map_err(failure)?.ok_or_else(|| missing(&key))?;
            if !list.json {
                let newline = if raw || entry.value.ends_with(b"\n") { "" } else { "\n" };
                output::put(std::io::stdout(), &[&entry.value, newline.as_bytes()].concat())?;
            }
            output::done(list.json, &as_json(&key, &entry.value, entry.revision))
        }
        KvCommand::Rm { key, if_revision, list } => {
            client
                .delete(&key, if_revision)
                .map_err(failure)?
                .then_some(())
                .ok_or_else(|| missing(&key))?;
            output::done(list.json, &json!({ "removed": [key] }))
        }
        KvCommand::Watch { key, prefix, after, list } => {
            watch(&client, &key, prefix, after, list.json)
        }
    }
}

fn read_value() -> Result<Vec<u8>, Failure> {
    let mut value = Vec::new();
    std::io::stdin()
        .take(MAX_VALUE as u64 + 1)
        .read_to_end(&mut value)
        .map_err(of_file("standard input"))?;
    Ok(value)
}

fn put(
    client: &Client,
    key: &str,
    value: Vec<u8>,
    if_revision: Option<u64>,
    ttl: Option<Duration>,
) -> Result<u64, Error> {
    let lease = ttl.map(|ttl| client.grant(ttl)).transpose()?;
    let result = client.put_with(key, value, PutOptions { if_revision, lease });
    if let (Err(Error::Conflict(_) | Error::Invalid(_) | Error::Quota(_)), Some(lease)) =
        (&result, lease)
    {
        // It expires anyway.
        let _ = client.revoke(lease);
    }
    result
}

fn print_entries(entries: &[Entry], json: bool) -> Result<u8, Failure> {
    if json {
        return output::done(
            json,
            &entries
                .iter()
                .map(|entry| as_json(&entry.key, &entry.value, entry.revision))
                .collect(),
        );
    }
    let mut table = Table::new(&["KEY", "REVISION", "VALUE"]);
    for entry in entries {
        table.row(vec![
            entry.key.clone(),
            entry.revision.to_string(),
            String::from_utf8_lossy(&entry.value).into(),
        ]);
    }
    table.print().map(|()| 0)
}

fn watch(
    client: &Client,
    key: &str,
    is_prefix: bool,
    after: Option<u64>,
    json: bool,
) -> Result<u8, Failure> {
    let current = client.revision().map_err(failure)?;
    let (mut watch, mut has_warned) = (client.watch(key, after.unwrap_or(current)), false);
    loop {
        let event = match watch.next(Duration::MAX) {
            Ok(event) if is_prefix || event.key == key => event,
            Err(Error::Unavailable(reason)) if !has_warned => {
                print_warning(&format!("waiting: {reason}"));
                has_warned = true;
                continue;
            }
            Ok(_) | Err(Error::Unavailable(_)) => continue,
            Err(error) => return Err(failure(error)),
        };
        has_warned = false;
        let action = if event.kind == EventKind::Deleted { "rm" } else { "put" };
        let line = if json {
            let mut row = as_json(&event.key, &event.value, event.revision);
            row["action"] = action.into();
            row.to_string()
        } else {
            one_line(&format!(
                "{} {action} {} {}",
                event.revision,
                event.key,
                String::from_utf8_lossy(&event.value)
            ))
        };
        if !output::print_listened(&format!("{}\n", line.trim_end()))? {
            return Ok(0);
        }
    }
}

fn as_json(key: &str, value: &[u8], revision: u64) -> Value {
    match std::str::from_utf8(value) {
        Ok(text) => json!({ "key": key, "revision": revision, "value": text }),
        Err(_) => {
            json!({ "key": key, "revision": revision, "value_base64": BASE64_STANDARD.encode(value) })
        }
    }
}

fn missing(key: &str) -> Failure {
    Failure {
        exit: EXIT_FALSE,
        message: format!("there is no key {key}; list the keys: dvs kv get --prefix ''"),
    }
}

fn failure(error: Error) -> Failure {
    match error {
        Error::Conflict(_) => Failure { exit: EXIT_FALSE, message: error.to_string() },
        other => Failure::new(other.to_string()),
    }
}
