use super::dockerfile::{self, Command, Operation};
use super::stage::Stage;
use super::words::Expander;
use super::{Dockerfile, Ignore};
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
    for wrong in ["'a", "\"a", "${A", "${}", "${A/1/2}", "${NONE:?x}", &"${A:-".repeat(100_000)] {
        assert!(expander().word(wrong).is_err(), "{wrong:.20}");
    }
    assert_eq!(expander().pairs("B  two $A").unwrap(), [("B".into(), "two 1.2.3".into())]);
    assert_eq!(
        expander().pairs("B=\"x y\" C=").unwrap(),
        [("B".into(), "x y".into()), ("C".into(), String::new())]
    );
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
        ("FROM a AS b\nFROM a AS B", "line 2: another stage"),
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
    let parts = Vec::from_iter(" | | |\n|\\|\\\n|\r|\t|\"|'|[|]|,|$|${|A|}|:|-|#|%|=|<<|--|*|!|/|..|é|\u{a0}|\u{e000}|8|CMD".split('|'));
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
