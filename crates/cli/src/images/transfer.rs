//! `dvs push`, `dvs load` and `dvs save`.

use super::{Report, list, print_result};
use crate::caller::engine;
use crate::failure::{Failure, of_file};
use crate::output;
use dvs_image::archive::{self, Tagged};
use dvs_image::manifest::Platform;
use dvs_image::pull::Pull;
use dvs_image::{Name, Progress, registry};
use serde_json::json;
use std::fs::File;
use std::io::{self, IsTerminal};
use std::path::Path;

pub(super) fn push(word: &str, report: &Report) -> Result<u8, Failure> {
    let (name, store) = (Name::parse_tag(word)?, engine().images());
    let (image, shown) = (store.get(&name.short())?, name.short());
    registry::push(&store.begin()?, &image, &name, &report.progress())
        .map_err(|failure| Failure::new(format!("pushing {shown}: {failure}")))?;
    let manifest = &image.manifest.blob;
    let line = format!("{}: digest: {} size: {}", name.tag, manifest.digest, manifest.size);
    print_result(
        report.json,
        &line,
        &json!({ "image": shown, "id": image.id(), "digest": manifest.digest }),
    )
}

pub(super) fn load(input: Option<&Path>, report: &Report) -> Result<u8, Failure> {
    let input = input.filter(|path| *path != Path::new("-"));
    if input.is_none() && io::stdin().is_terminal() {
        return Err(Failure::new("no archive was given; add -i FILE, or pipe one in"));
    }
    let store = engine().images();
    let pull = Pull {
        transaction: &store.begin()?,
        platform: Platform::default(),
        progress: &report.progress(),
    };
    let loaded = match input {
        Some(folder) if folder.is_dir() => archive::load_folder(&pull, folder),
        Some(path) => archive::load(&pull, File::open(path).map_err(of_file(path))?),
        None => archive::load(&pull, io::stdin().lock()),
    };
    let source = input.unwrap_or(Path::new("standard input")).display();
    let loaded = loaded.map_err(|failure| Failure::new(format!("{source}: {failure}")))?;
    let mut lines = Vec::new();
    for (image, names) in &loaded {
        lines.extend(names.iter().map(|name| format!("Loaded image: {}", name.short())));
        lines.extend(names.is_empty().then(|| format!("Loaded image ID: {}", image.id())));
    }
    lines.iter().filter(|_| !report.json).try_for_each(|line| output::print_line(line))?;
    output::done(report.json, &to_json(&loaded))
}

pub(super) fn save(path: Option<&Path>, words: &[String], is_json: bool) -> Result<u8, Failure> {
    let store = engine().images();
    let (transaction, mut images) = (store.begin()?, Vec::new());
    let all = Vec::from_iter(store.layout.index()?.names.keys().flat_map(|it| Name::parse_tag(it)));
    for word in words {
        let mut tags = all.iter().filter(|name| list::selects(word, name)).peekable();
        if tags.peek().is_none() {
            images.push((store.get(word)?, Vec::new()));
        }
        for name in tags {
            images.push((store.get(&name.to_string())?, vec![name.clone()]));
        }
    }
    let write =
        |to: &mut dyn io::Write| archive::save(&transaction, &images, to, &Progress::new(is_json));
    match path {
        None if io::stdout().is_terminal() => {
            return Err(Failure::new(
                "an archive is not for a terminal; add -o FILE, or redirect it",
            ));
        }
        None => write(&mut io::stdout().lock())?,
        Some(path) if path.symlink_metadata().is_ok_and(|it| !it.is_file()) => {
            write(&mut File::create(path).map_err(of_file(path))?)?;
        }
        // An earlier archive stays until the new one is complete.
        Some(path) => {
            let mut file =
                tempfile::NamedTempFile::new_in(path.with_file_name(".")).map_err(of_file(path))?;
            write(&mut file)?;
            file.persist(path).map_err(|it| of_file(path)(it.error))?;
        }
    }
    output::done(is_json, &to_json(&images))
}

fn to_json(images: &[Tagged]) -> serde_json::Value {
    images.iter().map(|(image, names)| json!({ "id": image.id(), "names": Vec::from_iter(names.iter().map(Name::short)) })).collect()
}
