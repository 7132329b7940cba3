//! Moves images between this host and registries or archives.

use super::{all, auth, find};
use crate::Api;
use crate::http::{Problem, Reply, Request, Result, Sink};
use dvs_image::manifest::Platform;
use dvs_image::pull::Pull;
use dvs_image::{Name, Progress, archive, registry};
use hyper::StatusCode;
use serde_json::json;
use std::io::{BufWriter, Write};

const BUFFER: usize = 256 << 10;

/// Reports each line as a status. The work goes on if the client has gone.
fn statuses(sink: &Sink) -> Progress {
    let sink = sink.clone();
    Progress::to(move |line| drop(sink.json(&json!({ "status": line }))))
}

/// Whether a name is written without a tag or digest.
fn is_repository(word: &str) -> bool {
    word.rsplit('/').next().is_some_and(|last| !last.contains([':', '@']))
}

/// The tags that a word selects: one, or all of a repository.
fn tags(api: &Api, word: &str) -> Result<Vec<Name>> {
    let Ok(wanted) = Name::parse(word) else { return Ok(Vec::new()) };
    let fits = |it: &Name| {
        *it == wanted || is_repository(word) && it.short_repository() == wanted.short_repository()
    };
    Ok(all(api)?.into_iter().flat_map(|it| it.tags).filter(fits).collect())
}

/// Applies the parameter `tag`, which may be a digest.
fn with_tag(request: &Request, word: &str) -> Result<String> {
    let repository = Name::parse(word).map_err(Problem::invalid)?.short_repository();
    Ok(request.query.get("tag").map_or(word.into(), |tag| {
        format!("{repository}{}{tag}", if tag.contains(':') { '@' } else { ':' })
    }))
}

pub(crate) fn login(request: &mut Request) -> Result<Reply> {
    let config = request.json()?;
    let credentials = auth::credentials(&config)
        .ok_or_else(|| Problem::invalid("a username and a password are needed"))?;
    let address = auth::field(&config, "serveraddress").unwrap_or("docker.io");
    registry::check_login(address, &credentials)
        .map_err(|it| Problem::new(StatusCode::UNAUTHORIZED, it))?;
    Reply::json(json!({ "Status": "Login Succeeded" }))
}

pub(crate) fn pull(api: &Api, request: &mut Request) -> Result<Reply> {
    let word = with_tag(request, request.query.required("fromImage")?)?;
    if is_repository(&word) {
        return Err(Problem::unsupported("a pull of all tags"));
    }
    let (name, platform) = (
        Name::parse(&word).map_err(Problem::invalid)?,
        request.query.parsed::<Platform>("platform")?,
    );
    let (credentials, store, sink) =
        (auth::of_transfer(request)?, api.engine.images(), request.stream(Sink::JSON));
    let (before, progress) = (store.find(&word).ok().flatten(), &statuses(&sink));
    let pull =
        Pull { transaction: &store.begin()?, platform: platform.unwrap_or_default(), progress };
    let (pulled, warnings) =
        api.collect_warnings(|engine| engine.refresh_image_as(&pull, &name, credentials.as_ref()));
    let (image, digest) = pulled?;
    warnings.iter().for_each(|it| progress.line(it));
    let outcome = if before.is_some_and(|it| it.id() == image.id()) {
        "Image is up to date"
    } else {
        "Downloaded newer image"
    };
    progress.line(&format!("Digest: {digest}"));
    progress.line(&format!("Status: {outcome} for {}", name.short()));
    Ok(Reply::Streamed)
}

pub(crate) fn push(api: &Api, request: &mut Request, word: &str) -> Result<Reply> {
    let word = with_tag(request, word)?;
    let (names, credentials, store) =
        (tags(api, &word)?, auth::of_transfer(request)?, api.engine.images());
    if names.is_empty() {
        return Err(Problem::no_such("image", &word));
    }
    let sink = request.stream(Sink::JSON);
    for name in names {
        let image = find(api, &name.to_string())?;
        registry::push_as(&store.begin()?, &image, &name, credentials.as_ref(), &statuses(&sink))?;
        let manifest = &image.manifest.blob;
        sink.json(&json!({ "status": format!("{}: digest: {} size: {}", name.tag, manifest.digest, manifest.size) }))?;
        sink.json(&json!({ "aux": { "Tag": name.tag, "Digest": manifest.digest, "Size": manifest.size } }))?;
    }
    Ok(Reply::Streamed)
}

pub(crate) fn load(api: &Api, request: &mut Request) -> Result<Reply> {
    request.query.refuse(&["platform"])?;
    let store = api.engine.images();
    let pull = Pull {
        transaction: &store.begin()?,
        platform: Platform::default(),
        progress: &Progress::new(true),
    };
    let loaded = archive::load(&pull, &mut request.body).map_err(Problem::invalid)?;
    let sink = request.stream(Sink::JSON);
    for (image, names) in loaded {
        let lines = names.iter().map(|name| format!("Loaded image: {}\n", name.short()));
        let mut lines =
            lines.chain(names.is_empty().then(|| format!("Loaded image ID: {}\n", image.id())));
        lines.try_for_each(|line| sink.json(&json!({ "stream": line })))?;
    }
    Ok(Reply::Streamed)
}

/// Without a word in the path, the parameter `names` has them.
pub(crate) fn save(api: &Api, request: &mut Request, word: Option<&str>) -> Result<Reply> {
    request.query.refuse(&["platform"])?;
    let store = api.engine.images();
    let (transaction, mut images) = (store.begin()?, Vec::new());
    for word in word.into_iter().chain(request.query.all("names")) {
        let names = tags(api, word)?;
        if names.is_empty() {
            images.push((find(api, word)?, Vec::new()));
        }
        for name in names {
            images.push((find(api, &name.to_string())?, vec![name]));
        }
    }
    let mut output = BufWriter::with_capacity(BUFFER, request.stream(Sink::TAR));
    archive::save(&transaction, &images, &mut output, &Progress::new(true))?;
    output.flush()?;
    Ok(Reply::Streamed)
}
