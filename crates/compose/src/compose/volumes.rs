//! Translates a service's `volumes` to `--volume` and `--mount`.

use super::{Context, Failure, Field, Resource, expand_home};
use dvs_api::protocol::ShareMode;
use dvs_engine::syntax::mounts::{self, Mount, Source};
use std::path::PathBuf;

/// One entry, translated.
#[derive(Default)]
pub(super) struct Entry {
    /// The argument of `dvs run`.
    pub(super) word: String,
    /// A host folder to create if it is missing.
    pub(super) folder: Option<String>,
    pub(super) volume: Option<Resource>,
    pub(super) target: Option<PathBuf>,
    pub(super) no_copy: bool,
}

/// Translates all entries. Of several with one target, the last counts.
pub(super) fn translate(context: &Context<'_>, field: &Field<'_>) -> Result<Vec<Entry>, Failure> {
    let mut entries: Vec<Entry> = Vec::new();
    for item in field.items()? {
        let entry = if item.value.is_mapping() {
            let no_copy =
                item.get("volume").is_some_and(|it| it.flag_of("nocopy", false) == Ok(true));
            Entry { no_copy, ..long(context, &item)? }
        } else {
            short(context, &item, &item.text()?)?
        };
        entries.retain(|other| other.target != entry.target || other.target.is_none());
        entries.push(entry);
        if entries.len() > 2 * dvs_api::protocol::MAX_SHARES {
            return Err(field.error("too many entries; share their parent folder"));
        }
    }
    Ok(entries)
}

fn short(context: &Context<'_>, field: &Field<'_>, written: &str) -> Result<Entry, Failure> {
    let text = expand_home(written, field, context.around.variable)?;
    let share =
        mounts::short(text.as_ref()).map_err(|what| field.error(format!("{written}: {what}")))?;
    let (source, rest) = text.split_at(text.find(':').unwrap_or(text.len()));
    let mut entry =
        Entry { word: format!("--volume={text}"), target: share.target, ..Entry::default() };
    match (share.source, &entry.target) {
        (_, None) if written.starts_with('/') && rest.is_empty() => {
            return mount(field, &[("target", text)]);
        }
        (_, None) if share.mode == ShareMode::ReadWrite => {
            return Err(field.error(format!(
                "{written}: write SOURCE:/PATH, or /PATH alone for an anonymous volume"
            )));
        }
        // `PATH:ro` and `PATH:cow` are our own forms, and cannot write to the host.
        (_, None) => {}
        (Source::Volume(key), _) => {
            let volume = entry.volume.insert(context.volumes.get(context.project, &key));
            dvs_api::names::check("volume", &volume.name)
                .map_err(|failure| field.error(failure))?;
            entry.word = format!("--volume={}{rest}", volume.name);
        }
        _ if source.starts_with(['.', '/']) => entry.folder = Some(source.to_owned()),
        _ => {
            return Err(field
                .error(format!("{source} is not a volume's name; for a folder write ./{source}")));
        }
    }
    Ok(entry)
}

fn long(context: &Context<'_>, field: &Field<'_>) -> Result<Entry, Failure> {
    let (mut fields, mut create) = (Vec::new(), false);
    for (key, option) in field.options()? {
        match key {
            "source" | "src" => {
                let source = expand_home(&option.text()?, field, context.around.variable)?;
                if field.get("type").is_none() && source.starts_with(['.', '/']) {
                    fields.push(("type", "bind".to_owned()));
                }
                fields.push(("source", source));
            }
            "target" | "destination" | "dst" => fields.push(("target", option.text()?)),
            "type" | "consistency" => fields.push((key, option.text()?)),
            "read_only" => fields.push(("readonly", option.flag()?.to_string())),
            "bind" => {
                option.check_keys("create_host_path, propagation, selinux")?;
                create = option.flag_of("create_host_path", true)?;
                fields.push(("bind-propagation", option.text_of("propagation")?));
            }
            "volume" => option.check_keys("nocopy, labels")?,
            "tmpfs" => {
                option.check_keys("size, mode")?;
                // The mode is a number, which is octal only with a leading zero.
                let mode = option.text_of("mode")?;
                let decimal = mode.parse::<u32>().ok().filter(|_| !mode.starts_with('0'));
                let mode = decimal.map_or(mode, |mode| format!("{mode:o}"));
                fields.extend([("tmpfs-size", option.text_of("size")?), ("tmpfs-mode", mode)]);
            }
            _ => {
                return Err(
                    field.unknown(key, "type, source, target, read_only, bind, volume, tmpfs")
                );
            }
        }
    }
    fields.retain(|(_, value)| !value.is_empty());
    let entry = mount(field, &fields)?;
    let value = |key| fields.iter().find(|it| it.0 == key).map(|it| it.1.as_str());
    let Some((source, target)) = value("source").zip(value("target")) else { return Ok(entry) };
    let is_bind = value("type") == Some("bind");
    let dot = if is_bind && !source.starts_with(['.', '/']) { "./" } else { "" };
    let mode = if value("readonly") == Some("true") { ":ro" } else { "" };
    if is_bind && (source.contains(':') || target.contains(':')) {
        return Ok(Entry { folder: create.then(|| source.to_owned()), ..entry });
    }
    let entry = short(context, field, &format!("{dot}{source}:{target}{mode}"))?;
    Ok(Entry { folder: entry.folder.filter(|_| create), ..entry })
}

/// A checked `--mount` with these keys and values.
fn mount(field: &Field<'_>, fields: &[(&str, String)]) -> Result<Entry, Failure> {
    let quoted =
        fields.iter().map(|(key, value)| format!("\"{key}={}\"", value.replace('"', "\"\"")));
    let line = quoted.collect::<Vec<_>>().join(",");
    let target = match mounts::long(&line).map_err(|what| field.error(format!("{line}: {what}")))? {
        Mount::Share(share) => share.target,
        Mount::Tmpfs(tmpfs) => Some(tmpfs.path),
    };
    Ok(Entry { word: format!("--mount={line}"), target, ..Entry::default() })
}
