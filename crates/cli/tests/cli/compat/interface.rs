//! What programs written against the release use. Additions are allowed; removals are not.

use super::{fixture, recorded};
use crate::world::{Ran, finish};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

fn help(words: &[&str]) -> Ran {
    let mut command = Command::new(env!("CARGO_BIN_EXE_dvs"));
    command.args(words).arg("--help").env_remove("DVS_HOST").env("NO_COLOR", "1");
    finish(command)
}

/// The flags that a help text lists. One that needs a value ends in `=`.
fn flags_in(help: &str) -> BTreeSet<String> {
    let mut flags = BTreeSet::new();
    for line in help.lines().filter(|line| line.starts_with("  -") || line.starts_with("      --"))
    {
        let usage = line.trim_start().split("  ").next().unwrap();
        let value = if usage.contains(" <") { "=" } else { "" };
        let names = usage.split([' ', ',', '[', '.']).filter(|word| word.starts_with('-'));
        flags.extend(names.map(|name| format!("{name}{value}")));
    }
    flags
}

/// Adds `PATH` and `PATH TYPE` for each key below a value, spelled as jq does.
fn add_keys(value: &Value, path: &str, keys: &mut BTreeSet<String>) {
    let kind = match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(items) => {
            items.iter().for_each(|item| add_keys(item, &format!("{path}[]"), keys));
            "array"
        }
        Value::Object(fields) => {
            fields.iter().for_each(|(key, field)| add_keys(field, &format!("{path}.{key}"), keys));
            "object"
        }
    };
    keys.extend([path.to_owned(), format!("{path} {kind}")]);
}

fn json_keys(text: &str) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    for value in serde_json::Deserializer::from_str(text).into_iter() {
        add_keys(&value.unwrap_or_else(|error| panic!("{error}: {text}")), "", &mut keys);
    }
    keys
}

/// `NAME KIND` for each metric, and `NAME label LABEL` for each of its labels.
fn metrics(text: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for line in text.lines() {
        if let Some(kind) = line.strip_prefix("# TYPE ") {
            found.insert(kind.to_owned());
        } else if let Some((name, labels)) = line.split_once('{') {
            let labels = labels.split(',').filter_map(|label| label.split_once('='));
            found.extend(labels.map(|(label, _)| format!("{name} label {label}")));
        }
    }
    found
}

#[test]
fn a_session_has_the_same_exit_codes_json_keys_metrics_and_compose_keys() {
    machine!(world, machine);
    let work = machine.root.join("work");
    fs::copy(fixture("compose.yaml"), work.join("compose.yaml")).unwrap();
    for step in recorded("session.txt").split("$ ").skip(1) {
        let mut lines = step.lines();
        let (host, rest) = lines.next().unwrap().split_once(' ').unwrap();
        let (code, line) = rest.split_once(' ').unwrap();
        let ran = machine.dvs(host, line);
        assert_eq!(ran.code.to_string(), code, "dvs {line}: {ran:?}");
        // For `node join`, which reads the token that the step before printed.
        fs::write(work.join("previous"), &ran.out).unwrap();
        if line == "diff" {
            assert_eq!(ran.err, "", "a compose key is no longer supported");
        }
        // A null says nothing about the key's type.
        let wanted: Vec<&str> = lines.map(|key| key.trim_end_matches(" null")).collect();
        let found = match line {
            _ if wanted.is_empty() => continue,
            "metrics" => metrics(&ran.out),
            _ if line.contains("--stats=json") => json_keys(ran.err.lines().last().unwrap()),
            _ => json_keys(&ran.out),
        };
        let lost: Vec<_> = wanted.iter().filter(|key| !found.contains(**key)).collect();
        assert!(lost.is_empty(), "dvs {line} lacks {lost:?}: {ran:?}");
    }
}

mod smoke {
    use super::*;

    #[test]
    fn every_command_and_flag_is_still_there() {
        for line in recorded("commands.txt").lines() {
            let (command, flags) = line.split_once(':').unwrap();
            let words: Vec<&str> = command.split(' ').skip(1).collect();
            let listed = flags_in(help(&words).good());
            // The parser is asked about aliases and hidden flags.
            for flag in flags.split_whitespace().filter(|flag| !listed.contains(*flag)) {
                let flag = flag.replace('=', "=1");
                let ran = help(&[&words[..], &[&flag]].concat());
                assert!(ran.code == 0 && ran.out.contains("Usage:"), "{command} {flag}: {ran:?}");
            }
        }
    }

    /// The compiler rejects a function that dvk.h lacks or declares with other types, and a constant
    /// with another value. The linker rejects a function that the library lacks.
    #[test]
    fn every_c_function_and_constant_is_still_there() {
        let mut source = String::from("#include <dvk.h>\n");
        for line in recorded("dvk.txt").lines() {
            source += &if let Some((name, value)) = line.split_once(" = ") {
                format!("_Static_assert({name} == {value}, \"{name}\");\n")
            } else {
                let name = line.split('(').next().unwrap().rsplit([' ', '*']).next().unwrap();
                format!("void *uses_{name} = (void *){name};\n{line}\n")
            };
        }
        source += "int main(void) { return 0; }\n";
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("old.c"), source).unwrap();

        let mut cc = Command::new("cc");
        let include = Path::new(env!("CARGO_MANIFEST_DIR")).join("../dvk-capi/include");
        cc.current_dir(folder.path()).args(["-std=c11", "old.c", "-I"]).arg(include);
        let library = std::env::current_exe().unwrap().with_file_name("libdvk.so");
        if library.exists() {
            cc.arg(library);
        } else {
            println!("SKIPPED: linking needs libdvk.so, which cargo test --workspace builds");
            cc.arg("-c");
        }
        let ran = finish(cc);
        assert_eq!(ran.code, 0, "{}", ran.err);
    }
}
