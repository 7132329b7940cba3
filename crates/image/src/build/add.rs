//! What `ADD` does beyond `COPY`: downloads and archives.

use crate::error::{Context, Result, fail};
use crate::hash;
use crate::layer::pack::{Content, Entry};
use crate::layer::{self, MAX_BYTES, unpack};
use crate::registry::http::Http;
use crate::store::{Scratch, Store};
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::process::{Command, Stdio};

/// Downloads a URL into a folder. Returns its file name and its entry.
pub(super) fn download(
    source: &str,
    checksum: Option<&str>,
    folder: &Path,
) -> Result<(String, Entry)> {
    let url = reqwest::Url::parse(source)
        .ok()
        .filter(|it| it.scheme().starts_with("http") && !it.path().ends_with(".git"));
    let Some(url) = url else {
        return fail(
            "ADD supports http and https files, but no git repositories; use RUN git clone",
        );
    };
    let shown = format!("{}{}", url.host_str().unwrap_or_default(), url.path());
    let http = Http::new(&[], false, false)?;
    let answer = http.send(http.client.get(url.clone())).context(&shown)?;
    if !answer.status().is_success() {
        return fail(format!("{shown}: the server answers {}", answer.status()));
    }
    let path = folder.join("download");
    let copied = File::create(&path)
        .and_then(|file| hash::copy(http.body(answer).take(MAX_BYTES + 1), file))
        .context(&shown)?;
    if let Some(expected) = checksum {
        hash::verify(&copied.digest(), &expected.to_owned().try_into()?).context(&shown)?;
    }
    Ok((
        url.path().to_owned(),
        Entry::new(Content::File { path, size: copied.length, inode: None }, 0o600),
    ))
}

/// Unpacks a file if it is a tar archive. The host's programs decompress xz and bzip2.
pub(super) fn extract(store: &Store, path: &Path) -> Result<Option<Scratch>> {
    let open = || File::open(path).context("reading");
    let program @ ("xz" | "bzip2") = layer::format_of(&layer::head(open()?).context("reading")?)
    else {
        return unpack_if_tar(store, layer::decompress(open()?).context("reading")?);
    };
    let (reader, writer) = io::pipe().context(program)?;
    let child = Command::new(program)
        .arg("-dc")
        .stdin(open()?)
        .stdout(writer)
        .stderr(Stdio::null())
        .spawn();
    let mut child = child.context(format!("unpacking it needs the program {program}"))?;
    let extracted = unpack_if_tar(store, reader);
    match (child.wait().context(program)?.success(), extracted?) {
        (false, Some(_)) => fail(format!("{program} finds the archive damaged")),
        (_, extracted) => Ok(extracted),
    }
}

fn unpack_if_tar(store: &Store, mut from: impl Read) -> Result<Option<Scratch>> {
    let head = layer::head(&mut from).unwrap_or_default();
    if head.get(257..262) != Some(b"ustar") {
        return Ok(None);
    }
    let scratch = store.scratch()?;
    unpack::unpack(head.as_slice().chain(&mut from), &scratch.0).context("unpacking")?;
    // The checksum of the compression comes last.
    io::copy(&mut from.take(MAX_BYTES), &mut io::sink()).context("unpacking")?;
    Ok(Some(scratch))
}
