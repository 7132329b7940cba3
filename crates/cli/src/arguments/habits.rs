//! Docker's other spellings of commands that dvs has.

use std::ffi::OsString;

/// What docker also has below `container`, and `dvs dc` has not, or with another meaning.
const VERBS: [&str; 19] = [
    "attach", "cp", "exec", "inspect", "kill", "logs", "pause", "port", "rename", "restart", "rm",
    "run", "start", "stats", "stop", "top", "unpause", "update", "wait",
];

/// A command line, with the program's name first, as dvs spells it.
pub(crate) fn respelled(line: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut words: Vec<OsString> = line.collect();
    let at = if words.get(1).is_some_and(|word| word == "--host") { 3 } else { 1 };
    if let Some([group, verb, ..]) = words.get(at..)
        && group == "container"
        && VERBS.iter().any(|known| verb == known)
    {
        words.remove(at);
    }
    if let Some([verb, container, ..]) = words.get_mut(at..)
        && verb == "top"
        && !container.as_encoded_bytes().starts_with(b"-")
    {
        *verb = "ps".into();
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_command_is_respelled() {
        for (typed, meant) in [
            ("dvs container rm web", "dvs rm web"),
            ("dvs --host h container top web", "dvs --host h ps web"),
            ("dvs container prune", "dvs container prune"),
            ("dvs top --json", "dvs top --json"),
            ("dvs run top container", "dvs run top container"),
            ("dvs --host", "dvs --host"),
        ] {
            assert_eq!(respelled(typed.split(' ').map(Into::into)).join(" ".as_ref()), meant);
        }
    }
}
