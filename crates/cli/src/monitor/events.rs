//! `dvs events`: what happens to containers, told by all nodes.

use crate::arguments::containers::EventsArguments;
use crate::caller::engine;
use crate::failure::Failure;
use crate::output;
use dvs_api::manage::Event;
use dvs_engine::monitor::events::watch;
use dvs_engine::syntax::times;
use dvs_sys::clock;

/// `dvs events`.
///
/// # Errors
/// When no node runs, or none does any more.
pub(crate) fn events(arguments: &EventsArguments) -> Result<u8, Failure> {
    let now = clock::real();
    let moment = |option: &str, word: &Option<String>| {
        word.as_deref().map(|word| times::moment(option, word, now)).transpose()
    };
    let since = moment("--since", &arguments.since)?;
    let until = moment("--until", &arguments.until)?;
    let filters = Filters::parse(&arguments.filter)?;
    watch(engine(), (since, until), arguments.cluster, &mut |events| {
        events
            .iter()
            .filter(|event| filters.fit(event))
            .try_fold(true, |is_open, event| Ok(is_open && print(event, arguments.list.json)?))
    })
    .map(|()| 0)
}

fn print(event: &Event, json: bool) -> Result<bool, Failure> {
    let line = if json { as_json(event).to_string() } else { as_text(event) };
    output::print_listened(&format!("{}\n", crate::failure::one_line(&line)))
}

fn as_text(event: &Event) -> String {
    let mut more = vec![format!("node={}", event.node)];
    more.extend(event.attributes.iter().map(|(name, value)| format!("{name}={value}")));
    format!(
        "{} {} {} ({})",
        times::shown(event.time),
        event.action,
        event.container,
        more.join(", ")
    )
}

fn as_json(event: &Event) -> serde_json::Value {
    let attributes: serde_json::Map<String, serde_json::Value> =
        event.attributes.iter().map(|(name, value)| (name.clone(), value.clone().into())).collect();
    serde_json::json!({
        "time": times::shown(event.time),
        "action": event.action,
        "container": event.container,
        "node": event.node,
        "attributes": attributes,
    })
}

/// Of one kind any, of different kinds all.
struct Filters(Vec<(String, String)>);

impl Filters {
    fn parse(words: &[String]) -> Result<Filters, Failure> {
        const KINDS: [&str; 4] = ["container", "event", "node", "type"];
        let parse = |word: &String| {
            let pair = word.split_once('=').filter(|(kind, _)| KINDS.contains(kind));
            pair.map(|(kind, value)| (kind.to_owned(), value.to_owned())).ok_or_else(|| {
                Failure::new(format!(
                    "--filter {word}: write KIND=VALUE; kinds are {}",
                    KINDS.join(", ")
                ))
            })
        };
        words.iter().map(parse).collect::<Result<_, _>>().map(Filters)
    }

    fn fit(&self, event: &Event) -> bool {
        let has = |kind: &str| match kind {
            "container" => event.container.as_str(),
            "event" => event.action.as_str(),
            "type" => "container",
            _ => event.node.as_str(),
        };
        self.0.iter().all(|(kind, _)| {
            let mut same = self.0.iter().filter(|(other, _)| other == kind);
            same.any(|(kind, value)| has(kind) == value)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_told_in_both_forms() {
        let event = Event {
            time: 0,
            action: "die".into(),
            container: "web".into(),
            node: "n1".into(),
            attributes: vec![("exitCode".into(), "3".into())],
        };
        assert_eq!(as_text(&event), "1970-01-01T00:00:00.000000000Z die web (node=n1, exitCode=3)");
        assert_eq!(as_json(&event)["attributes"]["exitCode"], "3");
        let fit = |words: &[&str]| {
            let words: Vec<String> = words.iter().map(ToString::to_string).collect();
            Filters::parse(&words).unwrap().fit(&event)
        };
        assert!(fit(&[]) && fit(&["event=die", "event=start", "container=web"]));
        assert!(!fit(&["event=die", "container=x"]) && fit(&["node=n1"]));
        assert!(fit(&["type=container"]) && !fit(&["type=network"]));
        assert!(Filters::parse(&["x=1".into()]).is_err());
    }
}
