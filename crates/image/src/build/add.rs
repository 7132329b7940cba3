//! What `ADD` does beyond `COPY`: downloads and archives.

use super::context::Files;
use super::new_layer::Selection;
use crate::error::{Context, Result, fail};
use crate::hash;
use crate::layer::pack::{Content, Entry};
use crate::layer::{self, MAX_BYTES, unpack};
use crate::registry::http::Http;
use crate::store::{Scratch, Store};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::process::{Command, Stdio};

/// Downloads a URL into a folder.
pub(super) fn download(source: &str, checksum: Option<&str>, folder: &Path) -> Result<Selection> {
    let url = reqwest::Url::parse(source).ok().filter(|it| matches!(it.scheme(), "http" | "https"));
    let Some(url) = url else {
        return fail("ADD supports http and https URLs, and git repositories");
    };
    let shown = format!("{}{}", url.host_str().unwrap_or_default(), url.path());
    let http = Http::new(&[], false, false)?;
    let answer = http.send(http.client.get(url.clone())).context(&shown)?;
    if !answer.status().is_success() {
        return fail(format!("{shown}: the server answers {}", answer.status()));
    }
    let modified = answer.headers().get(reqwest::header::LAST_MODIFIED).and_then(|it| {
        jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(it.as_bytes()).ok()
    });
    let path = folder.join("download");
    let copied = File::create(&path)
        .and_then(|file| hash::copy(http.body(answer).take(MAX_BYTES + 1), file))
        .context(&shown)?;
    if copied.length > MAX_BYTES {
        return fail(format!("{shown} is longer than {MAX_BYTES} bytes"));
    }
    if let Some(expected) = checksum {
        hash::verify(&copied.digest(), &expected.to_owned().try_into()?).context(&shown)?;
    }
    let mut entry = Entry::new(Content::File { path, size: copied.length, inode: None }, 0o600);
    entry.modified = modified.map_or(entry.modified, |it| it.as_second());
    let decoded = OsString::from_vec(percent_encoding::percent_decode_str(url.path()).collect());
    Ok(Selection::of_file(Path::new(&decoded).file_name().unwrap_or("__unnamed__".as_ref()), entry))
}

/// Unpacks a file if it is a tar archive. The host's programs decompress xz and bzip2.
pub(super) fn extract(store: &Store, path: &Path) -> Result<Option<(Selection, Scratch)>> {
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

fn unpack_if_tar(store: &Store, mut from: impl Read) -> Result<Option<(Selection, Scratch)>> {
    let head = layer::head(&mut from).unwrap_or_default();
    if !is_tar_header(&head) {
        return Ok(None);
    }
    let scratch = store.scratch()?;
    let implied = unpack::unpack_with_implied(head.as_slice().chain(&mut from), &scratch.0)
        .context("unpacking")?;
    // The checksum of the compression comes last.
    io::copy(&mut from.take(MAX_BYTES), &mut io::sink()).context("unpacking")?;
    let content = Files::of_layers(std::slice::from_ref(&scratch.0)).select("/", &[])?.pop();
    Ok(content.map(|it| (Selection { implied, is_archive: true, ..it }, scratch)))
}

/// The oldest format has no magic number, so the checksum decides.
fn is_tar_header(block: &[u8]) -> bool {
    if block.len() != size_of::<tar::Header>() {
        return false;
    }
    let header = tar::Header::from_byte_slice(block);
    let mut summed = header.clone();
    summed.set_cksum();
    header.cksum().ok() == summed.cksum().ok()
}
