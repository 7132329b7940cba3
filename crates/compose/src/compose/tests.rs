//! Files of services, good and bad.

use super::*;

fn read(text: &str) -> Result<Project, Failure> {
    read_beside(text, &[])
}

fn read_beside(text: &str, files: &[(&str, &str)]) -> Result<Project, Failure> {
    read_selected(text, files, &[], &[])
}

fn read_selected(
    text: &str,
    files: &[(&str, &str)],
    profiles: &[String],
    services: &[String],
) -> Result<Project, Failure> {
    let variable = |name: &str| match name {
        "TAG" => Some("7".to_owned()),
        "B" => Some("b".to_owned()),
        "HOME" => Some("/home/u".to_owned()),
        _ => None,
    };
    let file = |path: &str| {
        Ok(files.iter().find(|(name, _)| *name == path).map(|(_, text)| (*text).to_owned()))
    };
    let around = Surroundings {
        folder: "My Shop!",
        name: None,
        profiles,
        services,
        variable: &variable,
        file: &file,
    };
    parse(&[("f".to_owned(), text.to_owned())], around)
}

/// The values of one flag of the first service.
fn values(project: &Project, flag: &str) -> Vec<String> {
    let words = project.services[0].words.iter();
    words.filter_map(|word| Some(word.strip_prefix(flag)?.strip_prefix('=')?.to_owned())).collect()
}

const FILE: &str = r#"
nodes: 2
x-common: &common
  restart: unless-stopped
services:
  web:
    <<: *common
    command: python3 -m http.server "80 80"
    image: ./root
    volumes: ["./data:/data:ro"]
    environment:
      TAG: ${TAG}
      PLAIN:
    cpus: 0.5
    mem_limit: 512m
    cpu_shares: 512
    total_memory: 1g
    view: dc
    nodes: 2
    place: spread
    tty: true
    depends_on: {db: {condition: service_healthy}}
    healthcheck: {test: [CMD, test, -e, it's], interval: 5s}
    ports: ["80:80", 81, {target: 53, published: 5353, protocol: udp, host_ip: 127.0.0.1}]
    expose: [80]
    dns: 192.0.2.1
  db:
    entrypoint: [sh, -c]
    command: ["sleep 9"]
    labels: [a=b]
    ulimits: {nofile: {soft: 9, hard: 10}}
    deploy: {resources: {limits: {memory: 1g}}}
"#;

#[test]
fn services_become_words() {
    let project = read(FILE).unwrap();
    assert_eq!((project.name.as_str(), project.nodes), ("myshop", Some(2)));
    let names: Vec<&str> = project.services.iter().map(|service| service.name.as_str()).collect();
    assert_eq!(names, ["db", "web"], "what is depended on comes first");
    let [db, web] = project.services.as_slice() else { panic!("two") };
    for word in [
        "--name=myshop-web",
        "--label=dvs.project=myshop",
        "--restart=unless-stopped",
        "--image=./root",
        "--volume=./data:/data:ro",
        "--env=TAG=7",
        "--env=PLAIN",
        "--cpus=0.5",
        "--memory=512m",
        "--cpu-shares=512",
        "--total-memory=1g",
        "--view=dc",
        "--nodes=2",
        "--place=spread",
        "--tty",
        "--health-interval=5s",
        "--publish=80:80",
        "--publish=81",
        "--publish=127.0.0.1:5353:53/udp",
        "--health-cmd='test' '-e' 'it'\\''s'",
    ] {
        assert!(web.words.iter().any(|have| have == word), "{word} in {:?}", web.words);
    }
    assert!(
        web.words.ends_with(&["--", "python3", "-m", "http.server", "80 80"].map(String::from))
    );
    let healthy = Dependency {
        service: "db".into(),
        condition: Condition::Healthy,
        required: true,
        restart: false,
    };
    assert_eq!(web.dependencies, [healthy]);
    assert_eq!(web.health_arguments, ["test", "-e", "it's"]);
    for word in ["--entrypoint=sh", "--label=a=b", "--ulimit=nofile=9:10", "--memory=1g"] {
        assert!(db.words.iter().any(|have| have == word), "{word} in {:?}", db.words);
    }
    assert!(db.words.ends_with(&["--", "-c", "sleep 9"].map(String::from)));
    assert_eq!(project.warnings, ["f: services.web.dns: not supported yet; it has no effect"]);
    let changed = read(&FILE.replace("sleep 9", "sleep 8")).unwrap();
    assert_ne!(changed.services[0].mark, db.mark);
    assert_eq!(changed.services[1].mark, web.mark);
}

#[test]
fn services_are_in_the_networks_that_they_name() {
    let networks = |text: &str| {
        let project = read(text).unwrap();
        assert_eq!(project.warnings, Vec::<String>::new());
        let words = project.services[0].words.clone().into_iter();
        words.filter(|word| word.starts_with("--network")).collect::<Vec<_>>()
    };
    let own = ["--network=myshop", "--network-alias=web"];
    assert_eq!(networks("services: {web: {command: x}}"), own);
    assert_eq!(networks("services: {web: {command: x, networks: [default]}}"), own);
    let renamed = "networks: {default: {name: other}}\nservices: {web: {command: x}}";
    assert_eq!(networks(renamed)[0], "--network=other");
    assert_eq!(networks("services: {web: {command: x, network_mode: host}}"), ["--network=host"]);
    let several = "networks: {front: , back: {name: shared}, old: {external: true}}\n\
                       services: {web: {command: x, networks: [front, back, old]}}";
    let all = ["--network=myshop_front", "--network=shared", "--network=old"];
    assert_eq!(networks(several), [&all[..], &own[1..]].concat());
    let aliases = "services: {web: {command: x, networks: {front: {aliases: [www]}}}}";
    let expected = ["--network=myshop_front", "--network-alias=www", "--network-alias=web"];
    assert_eq!(networks(aliases), expected);
}

#[test]
fn volumes_are_folders_or_have_names() {
    let text = "volumes: {data: , old: {external: true}}\n\
                    services: {web: {command: x, volumes: [\"data:/a:ro\", \"old:/b\", \"./c:/c\", /d, \"~/f:/f\", \
                    {type: volume, source: data, target: /e, read_only: true}]}}";
    let project = read(text).unwrap();
    assert_eq!(project.warnings, Vec::<String>::new());
    let words = project.services[0].words.iter();
    let volumes: Vec<_> = words.filter_map(|word| word.strip_prefix("--volume=")).collect();
    let short = ["myshop_data:/a:ro", "old:/b", "./c:/c", "/home/u/f:/f"];
    assert_eq!(volumes, [&short[..], &["myshop_data:/e:ro"]].concat());
    assert_eq!(values(&project, "--mount"), [r#""target=/d""#]);
    assert_eq!(project.services[0].folders, ["./c", "/home/u/f"]);
}

#[test]
fn variables_come_from_files_too() {
    let text = "services: {web: {command: x $TAG $B $NO, environment: [A=own, B], \
                    env_file: [vars, {path: none, required: false}], dns: x, read_only: false}}";
    let with = |vars| read_beside(text, &[("vars", vars)]).unwrap();
    let project = with("export A='1'\nC=$B");
    let web = &project.services[0];
    let set: Vec<_> = web.words.iter().filter_map(|word| word.strip_prefix("--env=")).collect();
    assert_eq!(set, ["A=1", "C=b", "A=own", "B=b"]);
    assert!(web.words.ends_with(&["x", "7", "b"].map(String::from)));
    let [unset, dns] = project.warnings.as_slice() else { panic!("{project:?}") };
    assert!(unset.contains("NO is not set") && dns.contains("dns: not supported"));
    assert_ne!(with("A=1\nC=other").services[0].mark, web.mark);
    assert_eq!(with("A=1\nC=b # the same").services[0].mark, web.mark);
}

#[test]
fn mistakes_are_named_with_their_place() {
    let wrong = |text: &str, told: &str| {
        let message = read(text).unwrap_err().message;
        assert!(message.contains(told) && !message.contains('\n'), "{message}");
    };
    wrong("a: [", "line");
    wrong("services:\n\ta:", "line 2 is indented with a tab");
    wrong("[]", "the file: a mapping");
    wrong("name: x", "services: missing");
    wrong("frob: 1", "'frob' is not known");
    wrong("services: {web: {}}", "services.web: no command");
    wrong("services: {web: {command: x, frob: 1}}", "'frob'");
    wrong("services: {web: {command: \"'x\"}}", "services.web.command: a quotation mark");
    wrong("services: {web: {command: x, image: Nginx}}", "lower case");
    wrong("services: {web: {command: x, build: {ssh: [a]}}}", "services.web.build.ssh");
    wrong("services: {web: {command: x, privileged: true}}", "privilege");
    wrong("services: {web: {command: x, security_opt: [a]}}", "less confinement");
    wrong("services: {web: {command: x, volumes: [./data]}}", "anonymous volume");
    wrong("services: {web: {command: x, volumes: [a/b:/x]}}", "./a/b");
    wrong("services: {web: {command: x, command: y}}", "'command' appears twice");
    wrong("services: {web: {command: x, networks: [b]}}\nnetworks: {a: }", "b is not declared");
    wrong("networks: {back: {internal: true}}", "less confinement");
    wrong("services: {web: {command: x, env_file: none}}", "env_file: there is no none");
    wrong("services: {web: {command: x, volumes: [{source: x}]}}", "target, the path inside");
    wrong("services: {web: {command: x, depends_on: [db]}}", "db");
    wrong("services: {web: {command: x, depends_on: {db: {condition: up}}}}", "service_healthy");
    wrong("services: {a: {command: x, depends_on: [b]}, b: {command: x, depends_on: [a]}}", "a, b");
    wrong("services: {a: {command: x, tty: 3}}", "services.a.tty");
    wrong("services: {a: {command: '${X:?must be set}'}}", "X: must be set");
    wrong("services: {a: {command: '${X'}}", "brace");
    wrong("nodes: 0\nservices: {}", "nodes");
}

#[test]
fn words_are_split_as_a_shell_does() {
    let project =
        read("services:\n web:\n  command: |\n   a  'b c' \\\n   \"d \\\"e\" f\\ g ''").unwrap();
    assert!(
        project.services[0]
            .words
            .ends_with(&["--", "a", "b c", "d \"e", "f g", ""].map(String::from))
    );
}

/// The expected mark is the one that release 0.1.0 computed. Another one would replace users' containers.
#[test]
fn marks_stay_the_same_between_releases() {
    let text = r#"
x-base: &base {restart: always, mem_limit: 64m}
services:
  web:
    <<: *base
    command: sleep "100"
    environment: [A=1, TAG]
    volumes: ["data:/a:ro", {type: bind, source: /usr, target: /b}]
    ports: [{target: 80}]
    healthcheck: {interval: 5s, test: [CMD, "true"]}
    tty: true
"#;
    assert_eq!(read(text).unwrap().services[0].mark, "57a0e58913323dbc");
    let service = read(&format!("{text}    init: false\n")).unwrap().services.remove(0);
    assert_eq!((&*service.mark, service.program_is_init), ("57a0e58913323dbc", true));
}

#[test]
fn later_env_files_see_earlier_ones_and_the_environment() {
    let text = "services: {a: {command: x, env_file: [a, b, {path: c, format: raw}], environment: [N=shop, GONE]}}";
    let files = [("a", "H=db\nGONE=1"), ("b", "URL=$H/$N"), ("c", "RAW='$H' # x")];
    let expected = ["H=db", "URL=db/shop", "RAW='$H' # x", "N=shop", "GONE"];
    assert_eq!(values(&read_beside(text, &files).unwrap(), "--env"), expected);
}

#[test]
fn profiles_and_names_select_services() {
    let text = "services:
      web: {command: x, depends_on: {db: {required: false}}}
      db: {command: x, profiles: [data]}
      job: {command: x, profiles: [jobs], depends_on: [db]}";
    let select = |profiles: &str, services: &str| {
        let [profiles, services] =
            [profiles, services].map(|it| Vec::from_iter(it.split_whitespace().map(String::from)));
        let names = |project: Project| {
            Vec::from_iter(project.services.into_iter().map(|it| it.name)).join(" ")
        };
        read_selected(text, &[], &profiles, &services).map_or_else(|failure| failure.message, names)
    };
    assert_eq!(select("", ""), "web");
    assert_eq!(select("data", ""), "db web");
    assert_eq!(select("*", ""), "db job web");
    assert_eq!(select("", "db"), "db");
    assert_eq!(select("data", "job"), "db job");
    assert!(select("", "job").ends_with("add --profile data"));
}

#[test]
fn files_beyond_the_limits_are_refused() {
    let refusal = |text: String| read(&text).unwrap_err().message;
    assert!(refusal("[".repeat(1 << 20)).contains("levels deep"));
    assert!(refusal("- ".repeat(100)).contains("levels deep"));
    assert!(refusal("x-a: &a [*a]".into()).contains("levels deep"));
    let wide = format!("x-a: &a {}\nx-b: [{}]", "x".repeat(100_000), "*a,".repeat(1000));
    assert!(refusal(wide).contains("aliases expand"));
    let level = |n: u32| format!("x-{n}: &a{n} [{}]\n", format!("*a{},", n - 1).repeat(9));
    assert!(
        refusal("x-0: &a0 x\n".to_owned() + &String::from_iter((1..12).map(level)))
            .contains("aliases expand")
    );
}

/// Fuzzes the YAML, env-file, interpolation and mount parsers. `DVS_SEEDS` sets the number of cases.
#[test]
fn mutated_files_give_a_project_or_an_error_that_names_the_file() {
    use rand::{Rng, SeedableRng, seq::IndexedRandom};
    let pieces = Vec::from_iter(
        "$ ${ } :- \\ \\0 ' \" : , = é ~ / [ ] # \n *common !reset !override".split(' '),
    );
    let cases = std::env::var("DVS_SEEDS").map_or(1000, |count| count.parse().unwrap());
    for seed in 0..cases {
        let mut random = rand::rngs::StdRng::seed_from_u64(seed);
        let mut texts =
            [format!("{FILE}    env_file: e"), "export A='1' # c\nB=\"${A:-x}\\n\"\nC".to_owned()];
        let text = &mut texts[random.random_range(0..2)];
        for _ in 0..random.random_range(1..5) {
            let (at, _) = *Vec::from_iter(text.char_indices()).choose(&mut random).unwrap();
            text.insert_str(at, pieces.choose(&mut random).unwrap());
        }
        if let Err(failure) = read_beside(&texts[0], &[("e", &texts[1])]) {
            assert!(failure.message.starts_with("f: "), "seed {seed}: {failure}");
        }
    }
}
