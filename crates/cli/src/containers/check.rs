//! `dvs fs check`: verifies persistent files, after comparing and repairing their copies.

use super::ask;
use crate::arguments::containers::NamesArguments;
use crate::caller::engine;
use crate::failure::Failure;
use crate::{copies, output};
use dvs_api::manage::{FilesReport, ManageRequest, ManageResponse};
use dvs_api::replication::Comparison;
use serde_json::json;

/// Exits with 1 if damage remains.
pub(crate) fn check(arguments: &NamesArguments) -> Result<u8, Failure> {
    let (mut rows, mut is_damaged) = (Vec::new(), false);
    for name in &arguments.containers {
        let comparison = copies::check(name)?;
        let (mut row, mut lines) = match name.strip_prefix(copies::VOLUME_PREFIX) {
            Some(volume) => (json!({ "volume": volume }), Vec::new()),
            None => {
                let FilesReport { objects, removed, wrong, mut findings } = verify(name)?;
                let row = json!({ "container": name, "objects": objects, "removed": removed, "wrong": wrong, "findings": findings });
                findings.push(format!("{objects} files and folders, {removed} names of the image removed, {wrong} wrong"));
                is_damaged |= wrong > 0;
                (row, findings)
            }
        };
        if let Some(Comparison { copies, repaired, damaged }) = comparison {
            row["copies"] = json!({ "compared": copies, "repaired": repaired, "damaged": damaged });
            let summary = format!(
                "{copies} copies compared, {} repaired, {} still different",
                repaired.len(),
                damaged.len()
            );
            is_damaged |= !damaged.is_empty();
            lines.extend(repaired.into_iter().chain(damaged).chain([summary]));
        }
        rows.push(row);
        lines
            .iter()
            .filter(|_| !arguments.list.json)
            .try_for_each(|line| output::print_line(&format!("{name}: {line}")))?;
    }
    output::done(arguments.list.json, &rows.into()).map(|_| is_damaged.into())
}

fn verify(name: &str) -> Result<FilesReport, Failure> {
    let request = || ManageRequest::CheckFiles(name.into());
    match engine()
        .ask_home(name, |client| client.be_patient().and_then(|()| ask(client, request())))?
    {
        Some(ManageResponse::Files(report)) => Ok(report),
        _ => Err(Failure::new(format!("no report of the files of {name}"))),
    }
}
