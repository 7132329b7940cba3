//! Translates a service's `secrets` and `configs` to read-only files.

use super::{Context, Failure, Field, expand_home};
use dvs_api::secret::Kind;
use dvs_engine::syntax::secrets;
use std::path::PathBuf;

/// A secret or config as one service sees it. Earlier releases labelled containers with a digest of this as JSON.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub(crate) struct Secret {
    #[serde(skip)]
    pub(crate) kind: Kind,
    pub(crate) source: SecretSource,
    pub(crate) target: PathBuf,
    /// User, group and permission bits, if the service sets any of them.
    pub(crate) access: Option<(u32, u32, u32)>,
}

#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub(crate) enum SecretSource {
    File(String),
    Text(String),
    /// One from `dvs secret create` or `dvs config create`.
    External(String),
}

/// One item of the list `section`.
pub(super) fn translate(
    context: &Context<'_>,
    section: &str,
    item: &Field<'_>,
) -> Result<Secret, Failure> {
    let (declared, target) = declaration(context, section, item)?;
    let external = declared.get("external");
    let is_external = external
        .as_ref()
        .map_or(Ok(false), |it| if it.value.is_mapping() { Ok(true) } else { it.flag() })?;
    let source = match ["file", "environment", "content"].map(|key| declared.get(key)) {
        [None, None, None] if is_external => {
            let name = declared
                .get("name")
                .or(external.and_then(|it| it.get("name")))
                .or(item.get("source"));
            SecretSource::External(name.as_ref().unwrap_or(item).text()?)
        }
        [Some(file), None, None] => {
            SecretSource::File(expand_home(&file.text()?, &file, context.around.variable)?)
        }
        [None, Some(field), None] => {
            let name = field.text()?;
            SecretSource::Text(
                (context.around.variable)(&name)
                    .ok_or_else(|| field.error(format!("the variable {name} is not set")))?,
            )
        }
        [None, None, Some(content)] => SecretSource::Text(content.text()?),
        _ => {
            return Err(declared.error("give one of file, environment, content and external"));
        }
    };
    let number = |key: &str, default| {
        let Some(field) = item.get(key) else { return Ok(default) };
        let text = field.text()?;
        let radix = if key == "mode" && text.starts_with('0') { 8 } else { 10 };
        u16::from_str_radix(text.trim_start_matches("0o"), radix)
            .map(u32::from)
            .map_err(|_| field.error("a number below 65536 is expected"))
    };
    let access =
        (number("uid", 0)?, number("gid", 0)?, number("mode", secrets::DEFAULT_MODE)? & 0o777);
    let has_access = ["uid", "gid", "mode"].iter().any(|key| item.get(key).is_some());
    let kind = if section == "secrets" { Kind::Secret } else { Kind::Config };
    let target = secrets::target(kind, &target).map_err(|what| item.error(what))?;
    Ok(Secret { kind, source, target, access: has_access.then_some(access) })
}

/// The build secret for an item of `build.secrets`.
pub(super) fn for_build(context: &Context<'_>, item: &Field<'_>) -> Result<String, Failure> {
    let (declared, id) = declaration(context, "secrets", item)?;
    Ok(match declared.get("environment") {
        Some(name) => format!("id={id},env={}", name.text()?),
        None => format!(
            "id={id},src={}",
            expand_home(&declared.require("file")?.text()?, item, context.around.variable)?
        ),
    })
}

/// The top-level entry that an item refers to, and the item's target.
fn declaration<'a>(
    context: &Context<'a>,
    section: &str,
    item: &Field<'_>,
) -> Result<(Field<'a>, String), Failure> {
    let name = if item.value.is_mapping() {
        item.check_keys("source, target, uid, gid, mode")?;
        item.require("source")?.text()?
    } else {
        item.text()?
    };
    let declared = context.root.get(section).and_then(|all| all.get(&name));
    let declared = declared.ok_or_else(|| {
        item.error(format!("{name} is not declared; add it to the top-level {section}"))
    })?;
    Ok((declared, item.get("target").map_or(Ok(name), |it| it.text())?))
}
