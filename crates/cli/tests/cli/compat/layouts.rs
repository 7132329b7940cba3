//! The layouts of messages and stored records are frozen, so that consecutive releases understand each other.
//!
//! postcard encodes fields and variants by position. The test reads every serde type from the source, which also covers
//! private ones, and compares it with `fixtures/layouts.txt`. Only appended variants and new types pass.

use super::{fixture, recorded};
use quote::ToTokens;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use syn::{Attribute, Fields, Item};

/// Prefixes of the types that no other release decodes by position.
const EXEMPT: &[&str] = &[
    "cli/",
    "compose/",
    "docker/",
    "engine/",
    "web/",
    "image/",
    "sim/",
    "vos/uml/",
    // A daemon sends these only to shims of its own binary.
    "daemon/src/shim/messages.rs struct Birth",
    "daemon/src/shim/messages.rs struct First",
];
/// The exception in `cli/`: commands that run on another host.
const REMOTE_COMMANDS: &str = "cli/src/cluster/forward/";

/// Prefixes of the types that exist only as JSON. They may also gain fields that have a default.
const JSON: &[&str] = &[
    "api/src/image.rs struct ContainerImage",
    "api/src/deploy.rs struct Successor",
    "api/src/settings.rs struct HostView",
    "api/src/settings.rs struct Settings",
    "cluster/src/eligibility.rs",
    "cluster/src/messages.rs",
    "daemon/src/images.rs",
    "runtime/src/messages.rs struct Extensions",
    "store/src/checkpoints.rs",
    "store/src/images.rs",
    "store/src/replicas.rs struct Description",
];

/// Marks a field that JSON may omit.
const DEFAULT: &str = " (default)";

/// By `FILE KIND NAME`: one line for each variant, and one with a dot for each field.
type Layouts = BTreeMap<String, Vec<String>>;

/// Source text without spaces and module paths, so that imports and formatting do not matter.
fn text(tokens: &impl ToTokens) -> String {
    let source = tokens.to_token_stream().to_string().replace(' ', "");
    let mut parts: Vec<&str> = source.split("::").collect();
    let last = parts.pop().unwrap_or_default();
    let is_name = |it: char| it.is_alphanumeric() || it == '_';
    parts.into_iter().map(|part| part.trim_end_matches(is_name)).chain([last]).collect()
}

/// The arguments of all attributes with this name.
fn arguments(attributes: &[Attribute], name: &str) -> Vec<String> {
    let named = attributes.iter().filter(|it| it.path().is_ident(name));
    let lists = named.filter_map(|it| Some(text(&it.meta.require_list().ok()?.tokens)));
    lists.flat_map(|list| list.split(',').map(String::from).collect::<Vec<_>>()).collect()
}

fn has(attributes: &[Attribute], name: &str, argument: &str) -> bool {
    arguments(attributes, name).iter().any(|it| it.split('=').next() == Some(argument))
}

/// The serde options that affect the encoding.
fn options(attributes: &[Attribute]) -> String {
    let affects = |it: &String| !it.starts_with("default") && it != "deny_unknown_fields";
    arguments(attributes, "serde")
        .into_iter()
        .filter(affects)
        .map(|it| format!(" [{it}]"))
        .collect()
}

fn fields(variant: &str, fields: &Fields, all_have_defaults: bool) -> Vec<String> {
    let encoded = fields.iter().filter(|field| !has(&field.attrs, "serde", "skip"));
    let line = |(index, field): (usize, &syn::Field)| {
        let name = field.ident.as_ref().map_or_else(|| index.to_string(), ToString::to_string);
        let has_default = all_have_defaults || has(&field.attrs, "serde", "default");
        let default = if has_default { DEFAULT } else { "" };
        format!("{variant}.{name}: {}{}{default}", text(&field.ty), options(&field.attrs))
    };
    encoded.enumerate().map(line).collect()
}

fn layouts_in(file: &str, source: &str) -> Layouts {
    let is_serde = |attributes: &[Attribute]| {
        has(attributes, "derive", "Serialize") || has(attributes, "derive", "Deserialize")
    };
    let layout = |item| {
        let (name, attributes, lines) = match item {
            Item::Struct(it) if is_serde(&it.attrs) => {
                let lines = fields("", &it.fields, has(&it.attrs, "serde", "default"));
                (format!("struct {}", it.ident), it.attrs, lines)
            }
            Item::Enum(it) if is_serde(&it.attrs) => {
                let lines = it.variants.iter().flat_map(|variant| {
                    let name = variant.ident.to_string();
                    let head = format!("{name}{}", options(&variant.attrs));
                    [head].into_iter().chain(fields(&name, &variant.fields, false))
                });
                (format!("enum {}", it.ident), it.attrs, lines.collect())
            }
            Item::Type(it) if it.generics.params.is_empty() => {
                (format!("type {}", it.ident), it.attrs, vec![format!(".0: {}", text(&it.ty))])
            }
            _ => return None,
        };
        Some((format!("{file} {name}{}", options(&attributes)), lines))
    };
    syn::parse_file(source).expect(file).items.into_iter().filter_map(layout).collect()
}

fn layouts_below(crates: &Path) -> Layouts {
    let (mut layouts, mut paths) = (Layouts::new(), vec![crates.to_owned()]);
    while let Some(path) = paths.pop() {
        let file = path.strip_prefix(crates).unwrap().to_str().unwrap();
        if path.is_dir() && !path.ends_with("tests") {
            paths.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        } else if file.ends_with(".rs") && file.contains("/src/") && !file.ends_with("tests.rs") {
            let source = fs::read_to_string(&path).unwrap();
            // Parsing is slow in a debug build.
            if ["Serialize", "Deserialize", "type "].iter().any(|word| source.contains(word)) {
                layouts.extend(layouts_in(file, &source));
            }
        }
    }
    layouts.retain(|name, _| {
        name.starts_with(REMOTE_COMMANDS) || !EXEMPT.iter().any(|it| name.starts_with(it))
    });
    // An alias matters only if a field uses it, and does not mean a struct or an enum of that name.
    let (aliases, mut layouts): (Layouts, Layouts) =
        layouts.into_iter().partition(|(heading, _)| heading.contains(" type "));
    let name = |heading: &str| heading.split(' ').nth(2).unwrap().to_owned();
    let types = layouts.values().flatten().filter_map(|line| Some(line.split_once(": ")?.1));
    let mut used: BTreeSet<String> =
        types.flat_map(|it| it.split(|it: char| !it.is_alphanumeric())).map(String::from).collect();
    layouts.keys().for_each(|heading| drop(used.take(&name(heading))));
    layouts.extend(aliases.into_iter().filter(|(heading, _)| used.contains(&name(heading))));
    layouts
}

fn print(layouts: &Layouts) -> String {
    let one = |(name, lines): (&String, &Vec<String>)| {
        lines.iter().fold(name.clone(), |all, line| format!("{all}\n    {line}")) + "\n"
    };
    layouts.iter().map(one).collect()
}

fn parse(printed: &str) -> Layouts {
    let one = |entry: &str| {
        let mut lines = entry.split('\t').map(String::from);
        (lines.next().unwrap(), lines.collect())
    };
    printed.replace("\n    ", "\t").lines().map(one).collect()
}

/// The first line that an older or a newer peer would misread.
fn first_break<'a>(then: &'a [String], now: &'a [String], is_json: bool) -> Option<&'a String> {
    let is_same =
        |a: &String, b: &String| a.trim_end_matches(DEFAULT) == b.trim_end_matches(DEFAULT);
    let extends_old_fields = |line: &&String| {
        line.split_once('.').is_some_and(|(of, _)| of.is_empty() || then.iter().any(|it| it == of))
    };
    if is_json {
        let lacks = |lines: &[String], line| !lines.iter().any(|it| is_same(it, line));
        let mut added = now.iter().filter(|line| lacks(then, line)).filter(extends_old_fields);
        let removed = then.iter().find(|line| lacks(now, line));
        return removed.or_else(|| added.find(|line| !line.ends_with(DEFAULT)));
    }
    let is_changed =
        |&(at, line): &(usize, &String)| !now.get(at).is_some_and(|it| is_same(it, line));
    let changed = then.iter().enumerate().find(is_changed).map(|it| it.1);
    changed.or_else(|| now[then.len()..].iter().find(extends_old_fields))
}

fn breaks(then: &Layouts, now: &Layouts) -> Vec<String> {
    let check = |(name, lines): (&String, &Vec<String>)| {
        let Some(current) = now.get(name) else {
            return Some(format!("{name} is gone; if it only moved, correct its heading"));
        };
        let is_json = JSON.iter().any(|it| name.starts_with(it));
        first_break(lines, current, is_json).map(|line| format!("{name} changes at `{line}`"))
    };
    then.iter().filter_map(check).collect()
}

mod smoke {
    use super::*;

    #[test]
    fn layouts_only_gain_variants() {
        let now = layouts_below(Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap());
        let then = parse(&recorded("layouts.txt"));
        assert!(
            then.contains_key("runtime/src/messages.rs enum Call"),
            "the recording is incomplete"
        );
        let breaks = breaks(&then, &now);
        assert!(breaks.is_empty(), "see docs/design/compatibility.md:\n{}", breaks.join("\n"));
        if std::env::var_os("DVS_FREEZE_LAYOUTS").is_some() {
            fs::write(fixture("layouts.txt"), print(&now)).unwrap();
        }
    }

    /// Peers compare these numbers for equality.
    #[test]
    fn protocol_versions_are_frozen() {
        assert_eq!(dvs_runtime::messages::protocol_versions(), [26, 4, 11, 18, 10, 11]);
        assert_eq!(dvs_api::protocol::PROTOCOL, 12);
        assert_eq!(dvs_container::messages::VERSION, 5);
    }

    #[test]
    fn every_change_but_an_addition_is_found() {
        let then = "#[derive(Serialize)] enum E { A, B { x: u32, y: S } }
        #[derive(serde::Deserialize)] struct S { a: u64, b: u64, c: Id }
        type Id = u16;";
        let passes = |file, old: &str, new: &str| {
            assert!(then.contains(old));
            let recording = parse(&print(&layouts_in(file, then)));
            breaks(&recording, &layouts_in(file, &then.replace(old, new))).is_empty()
        };
        // The last two columns say whether the change passes in postcard and in JSON.
        for (old, new, in_postcard, in_json) in [
            ("y: S }", "y: S }, C(u8)", true, true),
            ("y: S", "y: crate::a::S", true, true),
            ("c: Id", "c: Id, #[serde(skip)] d: u8", true, true),
            ("c: Id", "c: Id, #[serde(default)] d: u8", false, true),
            ("A,", "New, A,", false, true),
            ("a: u64, b: u64", "b: u64, a: u64", false, true),
            ("c: Id", "c: Id, d: u8", false, false),
            ("y: S", "y: S, z: u8", false, false),
            (", y: S", "", false, false),
            ("A,", "A(u8),", false, false),
            ("x: u32", "x: i32", false, false),
            ("x: u32", "#[serde(with = \"fixint\")] x: u32", false, false),
            ("u16", "u8", false, false),
            ("struct S", "struct T", false, false),
        ] {
            assert_eq!(passes("a.rs", old, new), in_postcard, "{new}");
            assert_eq!(passes("cluster/src/messages.rs", old, new), in_json, "JSON: {new}");
        }
    }
}
