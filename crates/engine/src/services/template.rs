//! Stores a [`RunSpec`] in a service's template, and reads it again for an update.
//!
//! The template's arguments are one word with the specification as JSON. Earlier releases stored the arguments of
//! `dvs run` there, which lack some of what compose can set.

use crate::secrets::Content;
use crate::spec::HealthTest;
use crate::{Caller, Plan, RunSpec};
use dvs_api::Failure;
use dvs_api::service::Template;
use dvs_api::settings::Settings;
use dvs_daemon::portable;
use dvs_store::record::Record;
use std::path::Path;

/// Begins that word. The name has the version of the format.
const SPEC: &str = "--spec-v1=";

pub(super) fn encode(
    state: &Path,
    spec: &RunSpec,
    caller: &Caller,
    plan: &Plan,
) -> Result<Template, Failure> {
    Ok(Template {
        arguments: vec![format!("{SPEC}{}", without_defaults(spec)?)],
        directory: caller.directory()?.display().to_string(),
        record: portable::export(state, &plan.record())?,
    })
}

/// An older release can then read a specification that uses none of the newer fields.
fn without_defaults(spec: &RunSpec) -> Result<serde_json::Value, Failure> {
    let to_json = |spec: &RunSpec| {
        serde_json::to_value(spec).map_err(|error| {
            Failure::new(format!("the options of a service must be UTF-8: {error}"))
        })
    };
    let (mut json, defaults) = (to_json(spec)?, to_json(&RunSpec::default())?);
    json.as_object_mut()
        .into_iter()
        .for_each(|all| all.retain(|key, value| *value != defaults[key]));
    Ok(json)
}

/// The specification that a template was made from. `record` is the template's.
pub(super) fn decode(template: &Template, record: &Record) -> Result<RunSpec, Failure> {
    if let Some(json) = template.arguments.first().and_then(|word| word.strip_prefix(SPEC)) {
        let mut spec: RunSpec = serde_json::from_str(json).map_err(|error| {
            Failure::new(format!(
                "the service's options need a newer dvs ({error}); upgrade this host"
            ))
        })?;
        let files = Settings::of(&record.options)?.secrets;
        for secret in spec.secrets.iter_mut().chain(&mut spec.configs) {
            let file =
                files.iter().find(|it| it.mount == secret.mount && it.mount.source.is_none());
            secret.content = file.map_or(Content::Named, |it| Content::Sealed(it.sealed.clone()));
        }
        return Ok(spec);
    }
    let (mut spec, settings) =
        (RunSpec::from_words(&template.arguments)?, Settings::of(&record.options)?);
    spec.minimal_environment = true;
    spec.create_workdir = !settings.directories.is_empty();
    if matches!(spec.health.test, Some(HealthTest::Shell(_)))
        && !settings.health_arguments.is_empty()
    {
        spec.health.test = Some(HealthTest::Program(settings.health_arguments));
    }
    let no_copy = settings.image.map(|it| it.no_copy).unwrap_or_default();
    for share in spec.shares_mut() {
        share.no_copy |= share.target.as_ref().is_some_and(|it| no_copy.contains(it));
    }
    Ok(spec)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_template_regains_what_its_words_lack() {
        let words =
            ["--volume=data:/data", "--workdir=/new", "--health-cmd='true'", "--", "sleep", "9"];
        let template =
            Template { arguments: words.map(String::from).into(), ..Template::default() };
        let mut record = Record::default();
        Settings::update(&mut record.options, |it| {
            (it.directories, it.health_arguments) = (vec!["/new".into()], vec!["true".into()]);
            it.image = Some(dvs_api::image::ContainerImage {
                name: "box".into(),
                id: dvs_image::digest_of(&[]),
                no_copy: vec!["/data".into()],
                anonymous_volumes: Vec::new(),
            });
        })
        .unwrap();
        let spec = decode(&template, &record).unwrap();
        assert!(spec.create_workdir && spec.volumes[0].no_copy);
        assert_eq!(spec.health.test, Some(HealthTest::Program(vec!["true".into()])));
        let again =
            encode(Path::new("/state"), &spec, &Caller::in_directory("/"), &Plan::default());
        assert_eq!(decode(&again.unwrap(), &Record::default()).unwrap(), spec);
    }
}
