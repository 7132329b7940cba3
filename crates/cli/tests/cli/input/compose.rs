//! Compose projects: what their files mean, and which data belongs to them.

use super::User;
use crate::world::eventually;
use serde_json::json;

/// The project in `shop/`, saved as a Windows editor would.
fn shop() -> User {
    let user = User::with_nodes(1);
    for (name, text) in [
        ("compose.yaml", include_str!("shop/compose.yaml")),
        ("compose.override.yaml", include_str!("shop/compose.override.yaml")),
        (".env", "PAUSE=1000\n"),
        ("web.env", "export URL=\"x/${KEPT}\" QUOTED='$KEPT'\nCHANGED=file\n"),
    ] {
        user.write(name, &format!("\u{feff}{}", text.replace('\n', "\r\n")));
    }
    user
}

fn check_shop(user: &User) {
    let web = user.inspect("work-web");
    for (pointer, expected) in [
        ("/program/arguments", json!(["sleep", "1000"])),
        ("/program/terminal", json!(true)),
        ("/restart", json!("on-failure:2")),
        ("/stop_signal", json!(37)),
        ("/limits", json!({"cpus": null, "memory_bytes": 3 << 29, "pids": null})),
        ("/labels/tier", json!("front")),
        ("/labels/dropped", json!(null)),
        ("/ports/0/host_ip", json!("127.0.0.1")),
        ("/ports/1", json!(null)),
        ("/volumes/1", json!({"host": user.path("site"), "path": "/site", "mode": "rw"})),
        ("/tmpfs", json!(["/cache", "/scratch"])),
        ("/extra_hosts", json!(["one=192.0.2.1", "two=::1"])),
        ("/health_check/interval_seconds", json!(90.0)),
        ("/health_check/retries", json!(3)),
        ("/read_only", json!(true)),
        ("/shm_size_bytes", json!(8 << 20)),
        ("/cap_drop", json!(["CHOWN"])),
    ] {
        assert_eq!(web.pointer(pointer).unwrap_or_default(), &expected, "{pointer}");
    }
    let script = "pwd; stat -c %a /cache; echo $KEPT $CHANGED $(hostname) $PROJECT $URL $QUOTED";
    let seen = user.ok(&format!("dvs exec work-web sh -c '{script}'"));
    assert_eq!(seen, "/not/there/yet 700 base override work-web work x/base $KEPT");
}

#[test]
fn files_are_found_and_merged() {
    needs_cgroups!();
    let user = shop();
    assert_eq!(user.ok("mkdir sub; cd sub; dvs up"), "create work-web");
    check_shop(&user);
    user.ok("dvs diff -f compose.yaml -f compose.override.yaml");
    user.ok("COMPOSE_FILE=compose.yaml:compose.override.yaml dvs diff");
    for other in
        ["dvs diff -f - <compose.yaml", "PAUSE=9 dvs diff", "dvs diff --env-file <(echo PAUSE=9)"]
    {
        assert_eq!(user.sh(other).out, "replace work-web\n", "{other}");
    }
    user.sh("COMPOSE_PROFILES=tools dvs diff").complains(125, &["services.tools.image"]);
    user.end();
}

#[test]
fn docker_compose_reads_the_same_project() {
    needs_cgroups!();
    let Ok(compose) = std::env::var("DVS_TEST_COMPOSE") else {
        return println!("SKIPPED: DVS_TEST_COMPOSE names no docker-compose");
    };
    let user = shop();
    user.ok(&format!("{compose} config >resolved.yaml 2>/dev/null; dvs up -f resolved.yaml"));
    check_shop(&user);
    user.end();
}

#[test]
fn a_lone_path_is_an_anonymous_volume() {
    needs_containers!();
    let user = User::with_nodes(1);
    user.write("data/file", "host");
    user.write("compose.yaml", "services: {a: {command: sleep 1000, volumes: [$PWD/data]}}");
    user.sh("dvs up").complains(0, &["empty volume"]);
    user.ok("dvs exec work-a sh -c 'echo volume >data/file'; dvs up --force-recreate");
    assert_eq!(user.ok("dvs exec work-a cat data/file; cat data/file"), "volume host");
    user.ok("dvs down -v");
    assert_eq!(user.volumes(), "");
    user.end();
}

#[test]
fn down_removes_only_volumes_that_the_project_created() {
    needs_containers!();
    let user = User::with_nodes(1);
    user.write(
        "compose.yaml",
        "services: {a: {command: 'true', volumes: [own:/1, named:/2, work_x:/3, found:/4]}}\n\
         volumes: {own: , named: {name: custom}, work_x: {external: true}, found: }",
    );
    user.ok("dvs volume create work_x work_found; dvs up");
    user.sh("dvs down -v").complains(0, &["work_found stays"]);
    assert_eq!(user.volumes(), "work_found work_x");
    user.end();
}

#[test]
fn folders_that_link_one_file_are_separate_projects_unless_older_state_exists() {
    needs_containers!();
    let user = User::with_nodes(1);
    user.write(
        "common/compose.yaml",
        "services: {a: {command: sleep 1000, volumes: [d:/d]}}\nvolumes: {d: }",
    );
    user.ok("for it in prod test; do mkdir $it; ln -s ../common/compose.yaml $it; done; cd prod; dvs up");
    assert_eq!(user.ok("cd test; dvs down -v; dvs ls -q"), "prod-a");
    // As release 0.1.0 left a project: named after the link's target, without records of ownership.
    user.ok("dvs run -d --name common-a -l dvs.project=common -l dvs.service=a -v common_d:/d touch /d/old; dvs wait common-a");
    user.sh("cd test; dvs up").complains(0, &["existing project common", "--project-directory"]);
    assert_eq!(user.ok("dvs exec common-a ls /d; cd prod; dvs up"), "old keep prod-a");
    assert_eq!(user.sh("cd test; dvs down -v").code, 125);
    user.ok("cd common; dvs down -v");
    assert_eq!(user.volumes(), "prod_d");
    user.end();
}

#[test]
fn diff_and_up_refuse_the_same_files_and_leave_nothing() {
    let user = User::new();
    for (keys, expected) in [
        ("volumes: [dtaa:/x]", "dtaa is not declared"),
        ("volumes: [gone:/x]", "dvs volume create gone"),
        ("volumes: [./new:/x:bogus]", "'bogus'"),
        ("volumes: [./new:/dev/x]", "/dev/x"),
        ("user: no-such-user", "no-such-user"),
        ("user: 100000", "100000"),
        ("stop_grace_period: 99h", "at most"),
        ("container_name: work-a", "container name work-a"),
        ("ports: ['8080:81']", "port 8080"),
        ("cap_add: [SYS_ADMIN]", "SYS_ADMIN"),
        ("depends_on: {a: {condition: service_healthy}}", "no healthcheck"),
    ] {
        let first = "a: {command: x, ports: ['8080:80'], volumes: [./new:/x, data:/y]}";
        let volumes = "volumes: {data: , gone: {external: true}}";
        user.write(
            "dvs.yaml",
            &format!("services: {{{first}, b: {{command: x, {keys}}}}}\n{volumes}"),
        );
        user.sh("dvs diff").complains(125, &["services.b", expected]);
        user.sh("dvs up").complains(125, &["services.b", expected]);
    }
    assert!(!user.path("new").exists());
    user.0.nothing_left();
}

#[test]
fn dependencies_can_be_optional_or_restart_their_dependents() {
    needs_containers!();
    let user = User::with_nodes(1);
    let file = "services:
      db: {command: sleep 1000}
      job: {command: 'false'}
      web: {command: sleep 1000, depends_on: {db: {restart: true}}}
      extra: {command: sleep 1000, depends_on: {job: {condition: service_completed_successfully, required: false}}}";
    user.write("dvs.yaml", file);
    user.sh("dvs up").complains(0, &["starting extra although"]);
    let before = user.inspect("work-web")["id"].clone();
    user.write("dvs.yaml", &file.replacen("1000", "999", 1));
    assert_eq!(user.ok("dvs up web"), "replace work-db restart work-web");
    assert_ne!(user.inspect("work-web")["id"], before);
    user.end();
}

#[test]
fn a_health_check_needs_no_shell_and_runs_early_in_the_start_period() {
    needs_containers!();
    let user = User::with_nodes(1);
    let check = "{test: [CMD, /bin/true], interval: 1h, start_period: 1h, start_interval: 50ms}";
    user.write("dvs.yaml", &format!("services: {{a: {{command: /bin/sleep 1000, environment: [PATH=/none], healthcheck: {check}}}}}"));
    user.ok("dvs up");
    eventually("it is healthy", || user.inspect("work-a")["health"] == "healthy");
    user.end();
}

#[test]
fn several_label_filters_say_how_they_combine() {
    needs_containers!();
    let user = User::with_nodes(1);
    user.ok("dvs run -d --name both -l a -l b true; dvs run -d --name one -l a true");
    let list = "dvs ps -aq -f label=a -f label=b";
    let any = user.sh(list);
    any.complains(0, &["docker", "--match all"]);
    assert_eq!(any.out, "both\none\n");
    assert_eq!(user.ok(&format!("{list} --match all; {list} --match any")), "both both one");
    user.end();
}
