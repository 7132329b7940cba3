//! `/containers/ID/archive`: files as tar streams.

use super::Container;
use crate::Api;
use crate::http::{Problem, Reply, Request, Result, Sink};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use dvs_api::Failure;
use dvs_api::manage::ContainerState;
use dvs_engine::files::{FileStatus, Owner, UnpackOptions, ends_with_slash, means_content};
use dvs_engine::syntax::times;
use hyper::{Method, StatusCode};
use serde_json::json;
use std::io::{self, BufReader, PipeReader, PipeWriter};
use std::path::{Path, PathBuf};

const BUFFER: usize = 256 << 10;

/// Converts `st_mode` to Go's `FileMode`.
fn go_mode(mode: u32) -> u32 {
    let kind = match mode & libc::S_IFMT {
        libc::S_IFDIR => 1 << 31,
        libc::S_IFLNK => 1 << 27,
        libc::S_IFBLK => 1 << 26,
        libc::S_IFCHR => 1 << 26 | 1 << 21,
        libc::S_IFIFO => 1 << 25,
        libc::S_IFSOCK => 1 << 24,
        _ => 0,
    };
    let special = [(libc::S_ISUID, 1 << 23), (libc::S_ISGID, 1 << 22), (libc::S_ISVTX, 1 << 20)];
    special.iter().filter(|it| mode & it.0 != 0).fold(kind | mode & 0o777, |all, it| all | it.1)
}

/// The container, and the absolute path without `..`. A trailing `/` or `/.` keeps its meaning.
fn locate(api: &Api, request: &Request, name: &str) -> Result<(Container, PathBuf)> {
    let (container, given) = (api.container(name)?, Path::new(request.query.required("path")?));
    if container.details.state == ContainerState::Paused {
        return Err(Problem::conflict(format!(
            "container {name} is paused; unpause it to copy files"
        )));
    }
    api.local_home(&container, "a copy")?;
    let mut path =
        dvs_sys::symlinks::resolve(&Path::new("/").join(given), |_| None).unwrap_or_default();
    if means_content(given) || ends_with_slash(given) {
        path.push(if means_content(given) { "." } else { "" });
    }
    Ok((container, path))
}

fn status(api: &Api, container: &Container, path: &Path) -> Result<FileStatus> {
    let missing =
        || format!("Could not find the file {} in container {}", path.display(), container.name());
    api.engine
        .file_status(container.name(), path)?
        .ok_or_else(|| Problem::new(StatusCode::NOT_FOUND, missing()))
}

/// Runs the tool on another thread, while `copy` serves the other end of its pipe.
fn with_tool<T>(
    tool: impl FnOnce() -> std::result::Result<(), Failure> + Send,
    copy: impl FnOnce() -> io::Result<T>,
) -> Result<Reply> {
    let (ran, copied) = std::thread::scope(|scope| {
        let running = std::thread::Builder::new().name("copy".into()).spawn_scoped(scope, tool)?;
        let copied = copy();
        running.join().map(|ran| (ran, copied)).map_err(|_| io::Error::other("the copy has failed"))
    })?;
    match (copied, ran) {
        // A broken pipe only follows from the tool's failure.
        (Err(error), _) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
        (copied, ran) => Ok(ran.map(|()| copied)?.map(|_| Reply::Streamed)?),
    }
}

pub(crate) fn download(api: &Api, request: &mut Request, name: &str) -> Result<Reply> {
    let (container, path) = locate(api, request, name)?;
    let FileStatus { mode, size, modified, link_target } = status(api, &container, &path)?;
    let described = json!({
        "name": if means_content(&path) { ".".into() } else { path.file_name().map_or("/".into(), |it| it.to_string_lossy()) },
        "size": size,
        "mode": go_mode(mode),
        "mtime": times::shown(modified),
        "linkTarget": link_target.unwrap_or_default(),
    });
    let mut sink = request.stream(Sink::TAR);
    sink.set_header("x-docker-container-path-stat", &STANDARD.encode(described.to_string()));
    if request.method == Method::HEAD {
        return Ok(Reply::Streamed);
    }
    let (reader, writer): (PipeReader, PipeWriter) = io::pipe()?;
    with_tool(
        || api.engine.pack(container.name(), &path, false, writer.into()),
        || io::copy(&mut BufReader::with_capacity(BUFFER, reader), &mut sink),
    )
}

pub(crate) fn upload(api: &Api, request: &mut Request, name: &str) -> Result<Reply> {
    let (container, path) = locate(api, request, name)?;
    let (options, user) = (
        &container.details.options,
        container.details.program.as_ref().and_then(|it| it.user.as_deref()),
    );
    let has_one_user =
        dvs_sys::process::effective_ids().0 != 0 && !container.settings().subordinate_ids;
    let owner = match user.filter(|_| request.query.flag("copyUIDGID")) {
        _ if has_one_user => Owner::Root,
        Some(user) => dvs_runtime::preflight::user_ids(user, &options.image)
            .map(|(uid, gid)| Owner::Ids(uid, gid))?,
        None => Owner::Archived,
    };
    let is_folder = status(api, &container, &path.join("."))
        .is_ok_and(|it| it.mode & libc::S_IFMT == libc::S_IFDIR);
    if !is_folder {
        status(api, &container, &path)?;
        return Err(Problem::invalid(format!(
            "{} in container {name} is not a directory",
            path.display()
        )));
    }
    let options =
        UnpackOptions { owner, folders_replace_files: !request.query.flag("noOverwriteDirNonDir") };
    let (reader, writer) = io::pipe()?;
    with_tool(
        || api.engine.unpack_with(container.name(), &path, reader.into(), options),
        || io::copy(&mut BufReader::with_capacity(BUFFER, &mut request.body), &mut { writer }),
    )
}
