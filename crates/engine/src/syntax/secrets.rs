//! The syntax of `--secret` and `--config`.

use super::mounts;
use crate::secrets::{Content, SecretSpec};
use dvs_api::secret::{Kind, SecretMount};
use std::path::{Path, PathBuf};

/// The permission bits unless others are given.
pub const DEFAULT_MODE: u32 = 0o444;

/// The absolute path for a target, which may be relative to the folder of its kind.
pub fn target(kind: Kind, written: &str) -> Result<PathBuf, String> {
    let folder = Path::new(if kind == Kind::Secret { "/run/secrets" } else { "/" });
    let path = mounts::target(&folder.join(written))?;
    if path.starts_with("/dev") || path == folder {
        return Err(format!("nothing can be mounted at {}; choose another path", path.display()));
    }
    Ok(path)
}

/// Parses `NAME`, or `source=NAME[,target=PATH][,uid=N][,gid=N][,mode=OCTAL]`.
pub fn parse(kind: Kind, word: &str) -> Result<SecretSpec, String> {
    let (mut name, mut path, mut uid, mut gid, mut mode) = ("", None, 0, 0, DEFAULT_MODE);
    for field in word.split(',') {
        let (key, value) = field.split_once('=').unwrap_or(("source", field));
        let id = || {
            value
                .parse::<u16>()
                .map(u32::from)
                .map_err(|_| format!("{field}: give a number below 65536"))
        };
        match key {
            "source" | "src" if name.is_empty() => name = value,
            "target" => path = Some(value),
            "uid" => uid = id()?,
            "gid" => gid = id()?,
            "mode" => {
                let bits = u32::from_str_radix(value, 8).ok().filter(|it| *it <= 0o777);
                mode = bits.ok_or_else(|| format!("{field}: give permission bits such as 0400"))?;
            }
            _ => return Err("write NAME, or source=NAME with target, uid, gid and mode".into()),
        }
    }
    dvs_api::names::check(kind.word(), name).map_err(|failure| failure.message)?;
    let target = target(kind, path.unwrap_or(name))?;
    let mount = SecretMount { source: Some((kind, name.into())), target, uid, gid, mode };
    Ok(SecretSpec { mount, content: Content::Named })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_are_parsed_and_mistakes_are_named() {
        let mount =
            |kind, word| parse(kind, word).map(|it| (it.mount.target, it.mount.uid, it.mount.mode));
        assert_eq!(mount(Kind::Secret, "key"), Ok(("/run/secrets/key".into(), 0, 0o444)));
        assert_eq!(
            mount(Kind::Config, "src=a,target=etc/b,uid=7,mode=0400"),
            Ok(("/etc/b".into(), 7, 0o400))
        );
        for (word, expected) in [
            ("", "name"),
            ("a,b", "write NAME"),
            ("a,mode=9", "mode=9"),
            ("a,uid=-1", "uid=-1"),
            ("a,target=../x", "'..'"),
            ("a,target=", "another path"),
            ("a,target=/dev/x", "another path"),
        ] {
            assert!(mount(Kind::Secret, word).unwrap_err().contains(expected), "{word}");
        }
    }
}
