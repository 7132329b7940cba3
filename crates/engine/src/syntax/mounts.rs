//! The syntax of `-v`, `--mount` and `--tmpfs`, for flags and compose files. Nothing here reads the file system.

use super::quantities;
use dvs_api::names;
use dvs_api::protocol::ShareMode;
use dvs_api::settings::Tmpfs;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

/// Docker's options that change nothing here: SELinux labels, macOS caching, and what is the default anyway.
const NO_EFFECT: [&str; 9] =
    ["z", "Z", "cached", "delegated", "consistent", "private", "rprivate", "slave", "rslave"];
/// Options of `--tmpfs` that set a mount flag, those that clear it, and the flag.
const TMPFS_FLAGS: [(&str, &str, u64); 7] = [
    ("ro", "rw", libc::MS_RDONLY),
    ("noexec", "exec", libc::MS_NOEXEC),
    ("nosuid", "suid", libc::MS_NOSUID),
    ("nodev", "dev", libc::MS_NODEV),
    ("noatime", "atime", libc::MS_NOATIME),
    ("nodiratime", "diratime", libc::MS_NODIRATIME),
    ("relatime", "norelatime", libc::MS_RELATIME),
];

/// Where the content of a share comes from.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Source {
    /// A path of the host.
    Host {
        /// It may be relative.
        path: PathBuf,
        /// A missing path becomes a folder.
        create: bool,
    },
    /// A named volume.
    Volume(String),
    /// A new volume with a generated name.
    Anonymous,
}

/// A bind mount or a volume.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Share {
    /// Its content.
    pub source: Source,
    /// `None`: the same path as on the host.
    pub target: Option<PathBuf>,
    /// Where writes go.
    pub mode: ShareMode,
    /// An empty volume does not get the image's files.
    pub no_copy: bool,
}

/// What one `--mount` asks for.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Mount {
    /// A bind mount or a volume.
    Share(Share),
    /// A file system in memory.
    Tmpfs(Tmpfs),
}

impl Mount {
    /// The path inside, if one is given.
    #[must_use]
    pub fn target(&self) -> Option<&Path> {
        match self {
            Mount::Share(share) => share.target.as_deref(),
            Mount::Tmpfs(tmpfs) => Some(&tmpfs.path),
        }
    }
}

/// Writes the form that [`short`] parses.
impl std::fmt::Display for Share {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.source {
            Source::Host { path, .. } => write!(out, "{}", path.display())?,
            Source::Volume(name) => out.write_str(name)?,
            Source::Anonymous => {}
        }
        self.target.iter().try_for_each(|path| write!(out, ":{}", path.display()))?;
        match self.mode {
            ShareMode::ReadOnly => out.write_str(":ro"),
            ShareMode::CopyOnWrite => out.write_str(":cow"),
            ShareMode::ReadWrite => Ok(()),
        }
    }
}

/// Parses `SOURCE[:TARGET][:OPTION,...]`.
pub fn short(word: &OsStr) -> Result<Share, String> {
    let mut parts: Vec<&OsStr> =
        word.as_bytes().split(|byte| *byte == b':').map(OsStr::from_bytes).collect();
    let has_options = parts.len() > 1;
    let options = parts.pop_if(|last| has_options && !last.as_bytes().contains(&b'/'));
    let (mut mode, mut no_copy) = (ShareMode::ReadWrite, false);
    for option in options.map_or("rw".into(), OsStr::to_string_lossy).split(',') {
        match option {
            "ro" => mode = ShareMode::ReadOnly,
            "rw" => mode = ShareMode::ReadWrite,
            "cow" => mode = ShareMode::CopyOnWrite,
            "nocopy" => no_copy = true,
            _ if NO_EFFECT.contains(&option) => {}
            _ => {
                return Err(format!(
                    "'{option}' is neither an absolute path nor an option such as ro, rw or cow"
                ));
            }
        }
    }
    let (source, target) = match parts[..] {
        [source] if !source.is_empty() => (source, None),
        [source, path] if !source.is_empty() => (source, Some(target(Path::new(path))?)),
        _ => return Err("write HOST, HOST:PATH or HOST:PATH:ro".into()),
    };
    let source = match source.to_str().filter(|name| names::check("volume", name).is_ok()) {
        Some(name) if target.is_some() => Source::Volume(name.to_owned()),
        _ => Source::Host { path: source.into(), create: false },
    };
    Ok(Share { source, target, mode, no_copy })
}

/// Like [`short`], with an error that quotes the word.
pub fn volume(word: &OsStr) -> Result<Share, dvs_api::Failure> {
    short(word).map_err(|what| dvs_api::Failure::new(format!("-v {}: {what}", word.display())))
}

/// Parses the CSV line of `--mount`.
pub fn long(word: &str) -> Result<Mount, String> {
    let mut reader = csv::Reader::from_reader(word.as_bytes());
    let record = reader.headers().map_err(|error| error.to_string())?;
    let field = |field| match str::split_once(field, '=') {
        Some((key, value)) => (key, value),
        None => (field, ""),
    };
    from_fields(record.iter().map(field))
}

/// Builds a mount from the keys and values of `--mount`.
fn from_fields<'a>(fields: impl Iterator<Item = (&'a str, &'a str)>) -> Result<Mount, String> {
    let canonical = |key: &str| match key.trim().to_ascii_lowercase().as_str() {
        "src" => "source".to_owned(),
        "dst" | "destination" => "target".to_owned(),
        "ro" => "readonly".to_owned(),
        other => other.to_owned(),
    };
    let mut fields: BTreeMap<String, &str> =
        fields.map(|(key, value)| (canonical(key), value)).collect();
    let mut flag = |key: &str| match fields.remove(key).map(str::to_ascii_lowercase).as_deref() {
        None | Some("false" | "0") => Ok(false),
        Some("" | "true" | "1") => Ok(true),
        Some(other) => Err(format!("{key}={other}: write true or false")),
    };
    let (read_only, create) = (flag("readonly")?, flag("bind-create-src")?);
    let no_copy = flag("volume-nocopy")?;
    let path =
        target(Path::new(fields.remove("target").ok_or("target, the path inside, is missing")?))?;
    let mode = if read_only { ShareMode::ReadOnly } else { ShareMode::ReadWrite };
    let share = |source| Mount::Share(Share { source, target: Some(path.clone()), mode, no_copy });
    let kind = fields.remove("type").unwrap_or("volume");
    let mount = match (kind, fields.remove("source").filter(|source| !source.is_empty())) {
        ("bind", Some(source)) => share(Source::Host { path: source.into(), create }),
        ("bind", None) => return Err("source, the path on the host, is missing".into()),
        ("volume", Some(name)) => {
            names::check("volume", name)
                .map_err(|error| format!("{error}; for a path use the type bind"))?;
            share(Source::Volume(name.to_owned()))
        }
        ("volume", None) => share(Source::Anonymous),
        ("tmpfs", None) => {
            let option = |key| Some(format!("{key}={}", fields.remove(&format!("tmpfs-{key}"))?));
            let mut options: Vec<String> =
                ["size", "mode"].into_iter().filter_map(option).collect();
            options.extend(read_only.then(|| "ro".to_owned()));
            Mount::Tmpfs(tmpfs_at(path, &options.join(","))?)
        }
        ("tmpfs", Some(_)) => return Err("a tmpfs has no source; remove it".into()),
        (other, _) => {
            return Err(format!("unknown type '{other}'; there are bind, volume and tmpfs"));
        }
    };
    fields.retain(|key, value| {
        !(key == "consistency" || key == "bind-propagation" && NO_EFFECT.contains(value))
    });
    match fields.pop_first() {
        Some((key, value)) => {
            Err(format!("{key}={value} is not supported for a {kind} mount; remove it"))
        }
        None => Ok(mount),
    }
}

/// Parses `PATH[:OPTION,...]`. As in docker, the default is `noexec,nosuid,nodev`.
pub fn tmpfs(word: &str) -> Result<Tmpfs, String> {
    let (path, options) = word.split_once(':').unwrap_or((word, ""));
    tmpfs_at(target(Path::new(path))?, options)
}

fn tmpfs_at(path: PathBuf, options: &str) -> Result<Tmpfs, String> {
    let mut tmpfs = Tmpfs::default();
    (tmpfs.path, tmpfs.flags) = (path, libc::MS_NOEXEC | libc::MS_NOSUID | libc::MS_NODEV);
    for option in options.split(',').filter(|option| !["", "defaults"].contains(option)) {
        if let Some((sets, _, flag)) =
            TMPFS_FLAGS.iter().find(|it| it.0 == option || it.1 == option)
        {
            tmpfs.flags = if *sets == option { tmpfs.flags | flag } else { tmpfs.flags & !flag };
            continue;
        }
        let (key, value) = option.split_once('=').unwrap_or((option, ""));
        let value = match (key, value.strip_suffix('%')) {
            ("size", Some(percent)) => percent.parse::<u8>().ok().map(|it| format!("{it}%")),
            ("size" | "nr_inodes", _) => quantities::size(value).map(|it| it.to_string()),
            ("mode", _) => u32::from_str_radix(value, 8)
                .ok()
                .filter(|it| *it <= 0o7777)
                .map(|it| format!("{it:o}")),
            ("uid" | "gid", _) => value.parse::<u16>().ok().map(|it| it.to_string()),
            _ => None,
        };
        let value = value.ok_or_else(|| {
            format!(
                "invalid option '{option}'; write exec, ro, size=64m, mode=1777, uid=N or gid=N"
            )
        })?;
        tmpfs.options.push(format!("{key}={value}"));
    }
    Ok(tmpfs)
}

/// Checks a mount point and removes `.` and extra slashes from it.
pub fn target(path: &Path) -> Result<PathBuf, String> {
    if !path.is_absolute() || path.components().any(|part| part == Component::ParentDir) {
        return Err("the path inside must be absolute, without '..'".into());
    }
    let path: PathBuf = path.components().collect();
    if path.parent().is_none()
        || path == Path::new("/dev")
        || path.starts_with("/proc")
        || path.starts_with("/sys")
    {
        return Err(format!("nothing can be mounted at {}; choose another path", path.display()));
    }
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_and_long_forms_agree() {
        for (short_form, long_form) in [
            ("./a,b:/x/:ro,Z", r#"type=bind,"src=./a,b",dst=/x,readonly"#),
            ("data:/x:cached", "source=data,target=/x,ro=false,consistency=cached"),
        ] {
            assert_eq!(Mount::Share(short(short_form.as_ref()).unwrap()), long(long_form).unwrap());
        }
        let parsed = tmpfs("/t:size=1.5k,mode=0700").unwrap();
        assert_eq!(parsed.options, ["size=1536", "mode=700"]);
        assert_eq!(
            long("type=tmpfs,dst=/t,tmpfs-size=1536,tmpfs-mode=700"),
            Ok(Mount::Tmpfs(parsed))
        );
    }

    #[test]
    fn mistakes_name_the_value() {
        for (word, expected) in [
            ("type=nfs,dst=/x", "'nfs'"),
            ("src=/host,dst=/x", "type bind"),
            ("src=v,dst=/x,volume-subpath=a", "volume-subpath=a"),
            ("src=v,dst=/x,readonly=maybe", "readonly=maybe"),
            ("type=tmpfs,dst=/x,tmpfs-mode=9", "mode=9"),
            ("", "target"),
        ] {
            assert!(long(word).unwrap_err().contains(expected), "{word}");
        }
    }
}
