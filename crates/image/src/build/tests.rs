use super::dockerfile::{self, Command, Operation};
use super::pattern::Matcher;
use super::stage::Stage;
use super::words::Expander;
use super::{Dockerfile, GitSource, Ignore, mode};
use rand::prelude::*;

fn expander() -> Expander {
    let variables =
        [("A", "1.2.3"), ("EMPTY", "")].map(|(name, value)| (name.into(), value.into()));
    Expander { variables: variables.into(), escape: '\\' }
}

#[test]
fn words_expand_as_in_a_shell() {
    for word in [
        r#"$A-${A}x$NONE"#,
        r#"'$A'"$A \" \n"\$A\ b"#,
        r#"${EMPTY:-"a}"}${EMPTY-b}${NONE-${A:+c}}${EMPTY:+d}${EMPTY+e}"#,
        "${A#*.}/${A##*.}/${A%.*}/${A%%.*}/${A%x}/$",
    ] {
        let mut shell = std::process::Command::new("sh");
        let expected = shell
            .args(["-c", &format!("printf %s {word}")])
            .envs(expander().variables)
            .output()
            .unwrap();
        assert_eq!(
            expander().word(word).unwrap(),
            String::from_utf8(expected.stdout).unwrap(),
            "{word}"
        );
    }
    for wrong in
        ["'a", "\"a", "${A", "${}", "${A/1}", "${A:1}", "${NONE:?x}", &"${A:-".repeat(100_000)]
    {
        assert!(expander().word(wrong).is_err(), "{wrong:.20}");
    }
    assert_eq!(expander().pairs("B  two $A").unwrap(), [("B".into(), "two 1.2.3".into())]);
    assert_eq!(
        expander().pairs("B=\"x y\" C=").unwrap(),
        [("B".into(), "x y".into()), ("C".into(), String::new())]
    );
}

#[test]
fn random_patterns_match_as_in_bash() {
    let random = &mut StdRng::seed_from_u64(1);
    let (mut script, mut expected) = (String::new(), String::new());
    for _ in 0..2000 {
        let mut text = |parts: &[&str]| {
            String::from_iter(
                (0..random.random_range(1..6)).map(|_| *parts.choose(random).unwrap()),
            )
        };
        let (value, pattern) = (text(&["a", "b", "*"]), text(&["a", "b", "*", "?"]));
        script += &format!(
            "v='{value}' p='{pattern}'; echo \"${{v#$p}} ${{v##$p}} ${{v%$p}} ${{v%%$p}} ${{v/$p/-}} ${{v//$p/-}}\"\n"
        );
        let matcher = || Matcher::new(&pattern, &value).unwrap();
        let results = [
            [false, true].map(|it| matcher().remove_prefix(it)),
            [false, true].map(|it| matcher().remove_suffix(it)),
            [false, true].map(|it| matcher().replace("-", it).unwrap()),
        ];
        expected += &(results.concat().join(" ") + "\n");
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, &script).unwrap();
    let output = std::process::Command::new("bash").arg(file.path()).output().unwrap();
    let output = String::from_utf8(output.stdout).unwrap();
    assert_eq!(output.lines().count(), 2000);
    for ((theirs, ours), line) in output.lines().zip(expected.lines()).zip(script.lines()) {
        assert_eq!(ours, theirs, "{line}");
    }
}

#[test]
fn symbolic_modes_work_as_in_chmod() {
    for (word, before, is_directory, after) in [
        ("+x", 0o644, false, 0o755),
        ("u=rwX,go=rX", 0o600, false, 0o644),
        ("u=rwX,go=rX", 0o600, true, 0o755),
        ("a+X", 0o700, false, 0o711),
        ("g=u-w,o=", 0o777, false, 0o750),
        ("ug+s,+t", 0o755, true, 0o7755),
        ("0640", 0o4777, false, 0o640),
    ] {
        assert_eq!(mode::change(word, before, is_directory).unwrap(), after, "{word}");
    }
    for wrong in ["", "x", "u", "z+x", "+z", "u+x,", "999", "17777", "é+é"] {
        assert!(mode::change(wrong, 0, false).is_err(), "{wrong}");
    }
}

#[test]
fn only_git_urls_are_repositories() {
    for word in ["git://h/a", "ssh://h/a#main", "https://h/a.git#v1:folder", "git@h:a/b.git"] {
        assert!(GitSource::parse(word).is_some(), "{word}");
    }
    for word in
        ["a.git", "./git@h:a", "https://h/a", "https://h.git", "file:///a.git", "ext::a.git"]
    {
        assert!(GitSource::parse(word).is_none(), "{word}");
    }
}

#[test]
fn continuations_comments_and_here_documents_are_split() {
    let text = "# escape=`\n\nrun a ` \n # note\n\n  b $((1 << 2))\nRUN cat <<A <<-'B' >f\n# one\nA\n\ttwo\n\tB\nUSER x";
    let steps = dockerfile::parse(text).unwrap();
    assert_eq!(Vec::from_iter(steps.iter().map(|it| it.line.number)), [3, 7, 12]);
    assert_eq!(steps[0].operation, Operation::Run(Command::Shell("a   b $((1 << 2))".into())));
    let documents = steps[1].line.documents.iter().map(|it| (it.body.as_str(), it.expands()));
    assert_eq!(Vec::from_iter(documents), [("# one\n", true), ("two\n", false)]);
}

#[test]
fn mistakes_name_their_line() {
    for (text, message) in [
        ("FROM a\n\nCOPPY a b", "line 3: COPPY"),
        ("FROM a\nRUN --security=insecure x", "line 2: RUN --security is not supported"),
        ("FROM a\nRUN <<E\nx", "line 2: the here-document is not closed"),
        ("FROM a AS 1", "line 1: FROM: write IMAGE"),
        ("FROM a\nCOPY --chown=1 --chown=2 a b", "line 2: --chown is given twice"),
        ("FROM a\nCMD [1]", "line 2: CMD: the JSON array"),
        ("#escape=x\nFROM a", "line 1: the escape character"),
        ("ENV a=b", "line 1: only ARG"),
        ("# nothing", "has no FROM"),
        (&"FROM a\n".repeat(129), "line 129: more than 128 stages"),
        (&"ARG a\n".repeat(5000), "line 4097"),
    ] {
        let failure = Dockerfile::parse("Dockerfile", text, None).unwrap_err();
        assert!(failure.message.contains(message), "{failure}");
    }
    let (mut stage, steps) =
        (Stage::new(None), dockerfile::parse(&"ENV PATH=$PATH$PATH\n".repeat(64)).unwrap());
    assert!(
        steps
            .iter()
            .try_for_each(|step| stage.configure(step))
            .unwrap_err()
            .message
            .contains("exceed")
    );
}

#[test]
fn the_last_matching_ignore_rule_decides() {
    let ignore = Ignore::parse(
        "# c\n*.md\n!README.md\n./build/\n! build/keep\n**/*.o\n**.log\ntmp[^a]\n\\*\n",
    )
    .unwrap();
    for path in ["/a.md", "/build", "/build/x/y", "/a.o", "/x/y/a.o", "/x/a.log", "/tmpb", "/*"] {
        assert!(ignore.excludes(path.as_ref()), "{path}");
    }
    for path in ["/", "/README.md", "/x/a.md", "/x/build", "/build/keep/x", "/tmpa", "/# c"] {
        assert!(!ignore.excludes(path.as_ref()), "{path}");
    }
    assert!(Ignore::parse("a\n[").unwrap_err().message.starts_with("line 2"));
}

#[test]
fn random_text_is_parsed_or_refused_with_a_line() {
    let keywords = Vec::from_iter(
        "FROM RUN COPY ADD ENV LABEL EXPOSE VOLUME HEALTHCHECK ONBUILD CMD SHELL WORKDIR"
            .split(' '),
    );
    let parts = Vec::from_iter(" | | |\n|\\|\\\n|\r|\t|\"|'|[|]|,|$|${|A|}|:|-|#|%|=|<<|--|*|!|/|..|é|\u{a0}|\u{e000}|8|CMD|--link|--mount=|[\"a\"]|${A/|?".split('|'));
    let (random, mut accepted) = (&mut StdRng::seed_from_u64(1), 0);
    for _ in 0..if std::env::var_os("DVS_TEST_FULL").is_some() { 2_000_000 } else { 30_000 } {
        let rest: String =
            (0..random.random_range(0..10)).map(|_| *parts.choose(random).unwrap()).collect();
        assert!(
            Ignore::parse(&rest)
                .map_or_else(|it| it.message.starts_with("line "), |it| !it.excludes("/".as_ref()))
        );
        match dockerfile::parse(&format!("{} {rest}", keywords.choose(random).unwrap())) {
            Ok(steps) => {
                accepted +=
                    steps.iter().filter(|step| Stage::new(None).configure(step).is_ok()).count();
            }
            Err(failure) => assert!(failure.message.starts_with("line "), "{failure}"),
        }
    }
    assert!(accepted > 1000);
}
