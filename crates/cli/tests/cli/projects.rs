//! Copies into and out of containers, containers from a file, other machines, manual pages.

use crate::world::{World, finish};
use serde_json::json;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::process::Stdio;

/// A shell command in this world's folder and environment, with `dvs` as `$DVS`.
fn shell(world: &World, script: &str) -> crate::world::Ran {
    let template = world.dvs(&[]);
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", script]).current_dir(world.work()).stdin(Stdio::null());
    shell.envs(template.get_envs().filter_map(|(name, value)| Some((name, value?))));
    shell.env("DVS", env!("CARGO_BIN_EXE_dvs"));
    finish(shell)
}

#[test]
fn files_are_copied_both_ways() {
    needs_containers!();
    let world = World::new();
    world.output(&["node", "start"]).good();
    let run = ["run", "-d", "--name", "box", "--", "sleep", "1000"];
    assert_eq!(world.output(&run).good(), "box\n");
    let work = world.work();
    fs::create_dir_all(work.join("src/deep")).unwrap();
    fs::write(work.join("src/deep/file"), "text").unwrap();
    std::os::unix::fs::symlink("deep/file", work.join("src/link")).unwrap();
    let inside = |words: &[&str]| {
        let mut all = vec!["exec", "box", "--"];
        all.extend(words);
        world.output(&all)
    };
    let good = |words: &[&str]| assert_eq!(world.output(words).good(), "", "{words:?}");
    // A folder that is not there takes the name; one that is there takes it in.
    good(&["cp", "src", "box:/srv/new"]);
    assert_eq!(inside(&["cat", "/srv/new/link"]).good(), "text");
    good(&["cp", "src/deep/..", "box:/srv"]);
    assert_eq!(inside(&["cat", "/srv/src/deep/file"]).good(), "text");
    good(&["cp", "src/.", "box:/srv"]);
    assert_eq!(inside(&["cat", "/srv/deep/file"]).good(), "text");
    good(&["cp", "src/deep/file", "box:/srv/renamed"]);
    assert_eq!(inside(&["cat", "/srv/renamed"]).good(), "text");
    inside(&["sh", "-c", "echo more > /srv/src/deep/file; chmod 4755 /srv/src/deep/file"]).good();
    good(&["cp", "box:/srv/src", "out"]);
    assert_eq!(fs::read_to_string(work.join("out/link")).unwrap(), "more\n");
    let mode = fs::metadata(work.join("out/deep/file")).unwrap().permissions().mode();
    assert_eq!(mode & 0o7777, 0o755, "no set-user-id bit comes out");
    good(&["cp", "box:/srv/renamed", "."]);
    assert_eq!(fs::read_to_string(work.join("renamed")).unwrap(), "text");
    let piped = shell(&world, "$DVS cp box:/srv/src - | tar tf - | sort | head -1");
    assert_eq!(piped.good(), "src/\n");
    let piped = shell(&world, "tar cf - src | $DVS cp - box:/mnt");
    assert_eq!((piped.code, inside(&["cat", "/mnt/src/link"]).good()), (0, "text"));
    let links = "cd /srv; mkdir -m 700 own; echo x >own/a; ln own/a own/b; ln -s a own/soft\n\
                 ln -s own way; ln -s nothing dangling";
    inside(&["sh", "-c", links]).good();
    let of = |name: &str| work.join(name).symlink_metadata().unwrap();
    good(&["cp", "box:/srv/own", "."]);
    assert_eq!((of("own").mode() & 0o777, of("own/a").ino()), (0o700, of("own/b").ino()));
    good(&["cp", "box:/srv/way/.", "content"]);
    good(&["cp", "-L", "box:/srv/way", "followed"]);
    good(&["cp", "-L", "box:/srv/own/soft", "file"]);
    good(&["cp", "box:/srv/way", "."]);
    good(&["cp", "box:/srv/dangling", "."]);
    assert!(of("content").is_dir() && of("followed").is_dir() && of("file").is_file());
    for link in ["content/soft", "followed/soft", "way", "dangling"] {
        assert!(of(link).is_symlink(), "{link}");
    }
    good(&["cp", "dangling", "box:/mnt"]);
    good(&["cp", "way", "box:/mnt"]);
    good(&["cp", "-L", "way", "box:/mnt/followed"]);
    good(&["cp", "way/.", "box:/tmp"]);
    let seen =
        "cd /mnt; readlink dangling way followed/soft; stat -c %a followed /tmp; stat -c %h /tmp/a";
    assert_eq!(inside(&["sh", "-c", seen]).good(), "nothing\nown\na\n700\n1777\n2\n");
    let complains = |words: &[&str], told: &[&str]| world.output(words).complains(125, told);
    complains(&["cp", "-L", "box:/srv/dangling", "."], &["No such file"]);
    complains(&["cp", "box:/no/such", "."], &["box:/no/such", "No such file"]);
    complains(&["cp", "no-such", "box:/srv"], &["no-such"]);
    complains(&["cp", "src", "box:/no/such/place"], &["/no/such/place", "create it first"]);
    complains(&["cp", "src", "box:/srv/renamed"], &["/srv/renamed", "is a file"]);
    complains(&["cp", "box:/srv/src", "src/deep/file"], &["is a file"]);
    complains(&["cp", "a", "b"], &["CONTAINER:PATH"]);
    complains(&["cp", "box:/a", "box:/b"], &["this machine"]);
    complains(&["cp", "nobody:/a", "."], &["nobody"]);
    complains(&["cp", "box:../x", "."], &["'..'"]);
    world.output(&["rm", "-f", "box"]).good();
    world.output(&["node", "stop", "--all"]).good();
    world.nothing_left();
}

const FILE: &str = "
nodes: 1
services:
  web:
    command: sh -c 'echo $$GREETING; exec sleep 1000'
    environment: {GREETING: hello}
    depends_on: [db]
  db:
    command: [sleep, '1000']
    restart: unless-stopped
";

#[test]
fn options_and_files_of_compose_users_work() {
    needs_containers!();
    let world = World::new();
    world.output(&["node", "start"]).good();
    let write = |name: &str, text: &str| fs::write(world.work().join(name), text).unwrap();
    let file = r#"
services:
  a:
    command: sh -c 'trap "" TERM; echo $$A $WORD >/data/said; exec sleep 1000'
    stop_grace_period: 1h
    env_file: vars
    volumes: ["./new/folder:/data"]
    depends_on: [b]
  b: {command: sleep 1000}
  c: {command: sleep 1000}
"#;
    write("dvs.yaml", file);
    write(".env", "WORD=beside");
    write("vars", "export A='one' # note");
    let dvs = |line: &str| world.output(&line.split(' ').collect::<Vec<_>>());
    assert_eq!(dvs("diff").code, 1);
    dvs("up nobody").complains(125, &["nobody"]);
    assert!(!world.work().join("new").exists());
    assert_eq!(dvs("up -p x a").good(), "create x-b\ncreate x-a\n");
    let said = || fs::read_to_string(world.work().join("new/folder/said")).unwrap_or_default();
    crate::world::eventually("it has both", || said() == "one beside\n");
    assert_eq!(dvs("up -p x --remove-orphans c").good(), "create x-c\n");
    assert_eq!(dvs("up -p x -t 0 --force-recreate a").good(), "keep x-b\nreplace x-a\n");
    write("vars", "A=two");
    assert_eq!(dvs("diff -p x").out, "replace x-a\n");
    write("dvs.yaml", file.split("  c:").next().unwrap());
    let down = dvs("down -p x -t 0");
    down.complains(0, &["x-c", "--remove-orphans"]);
    assert_eq!(down.out, "remove x-a\nremove x-b\n");
    assert_eq!(dvs("down -p x --remove-orphans").good(), "remove x-c\n");
    world.output(&["node", "stop", "--all"]).good();
    world.nothing_left();
}

#[test]
fn services_start_when_what_they_wait_for_is_so() {
    needs_containers!();
    let world = World::new();
    world.output(&["node", "start"]).good();
    let file = r#"
volumes: {data: }
services:
  web:
    command: sh -c 'ls done ready; exec sleep 1000'
    depends_on: {db: {condition: service_healthy}, job: {condition: service_completed_successfully}}
  db:
    command: sh -c 'sleep 0.3; touch ready /data/file; exec sleep 1000'
    volumes: ["data:/data"]
    healthcheck: {test: test -e ready, interval: 1s}
  job:
    command: sh -c 'sleep 0.2; touch done; exit 0'
"#;
    fs::write(world.work().join("dvs.yaml"), file).unwrap();
    assert_eq!(world.output(&["up"]).good(), "create work-db\ncreate work-job\ncreate work-web\n");
    crate::world::eventually("both are there", || {
        world.output(&["logs", "work-web"]).out == "done\nready\n"
    });
    world.output(&["down"]).good();
    assert_eq!(world.output(&["volume", "ls", "--json"]).json()[0]["volume"], "work_data");
    fs::write(world.work().join("dvs.yaml"), file.replace("exit 0", "exit 3")).unwrap();
    world.output(&["up"]).complains(125, &["work-job", "failed", "dvs logs"]);
    assert!(!world.output(&["ls", "-aq"]).good().contains("web"));
    let other = ["run", "-d", "--name", "other", "-v", "work_data:/x", "--", "sleep", "1000"];
    world.output(&other).good();
    world.output(&["down", "--volumes"]).complains(125, &["work_data", "other"]);
    world.output(&["rm", "-f", "other"]).good();
    world.output(&["down", "--volumes"]).good();
    world.output(&["node", "stop", "--all"]).good();
    world.nothing_left();
}

#[test]
fn volumes_stay_when_containers_go() {
    needs_containers!();
    let world = World::new();
    world.run(&["-v", "data:/data", "--", "sh", "-c", "echo kept > /data/file"]).good();
    assert_eq!(world.run(&["-v", "data:/x:ro", "--", "cat", "/x/file"]).good(), "kept\n");
    world.output(&["node", "start"]).good();
    let user = ["run", "-d", "--name", "user", "-v", "data:/data", "--", "sleep", "1000"];
    world.output(&user).good();
    assert_eq!(world.output(&["exec", "user", "--", "cat", "/data/file"]).good(), "kept\n");
    let listed = world.output(&["volume", "ls", "--json"]).json();
    assert_eq!(
        (&listed[0]["volume"], &listed[0]["containers"]),
        (&json!("data"), &json!(["user"]))
    );
    world.output(&["volume", "rm", "data"]).complains(125, &["data", "user", "dvs rm"]);
    world.output(&["node", "stop", "--all", "--force"]).good();
    world.output(&["volume", "rm", "data"]).complains(125, &["data", "user", "dvs node start"]);
    world.output(&["node", "start"]).good();
    world.output(&["rm", "-f", "user"]).good();
    assert_eq!(world.output(&["volume", "create", "other"]).good(), "other\n");
    assert_eq!(world.output(&["volume", "rm", "data", "other"]).good(), "data\nother\n");
    world.output(&["volume", "rm", "data"]).complains(125, &["data", "dvs volume ls"]);
    assert_eq!(world.output(&["volume", "ls", "--json"]).json(), json!([]));
    world.output(&["node", "stop", "--all"]).good();
    world.nothing_left();
}

#[test]
fn mistakes_in_a_file_are_found_before_anything_is_done() {
    let world = World::new();
    world.output(&["up"]).complains(125, &["dvs.yaml", "-f"]);
    world.output(&["up", "-f", "nothing.yaml"]).complains(125, &["nothing.yaml"]);
    let wrong = |text: &str, told: &[&str]| {
        fs::write(world.work().join("dvs.yaml"), text).unwrap();
        for command in ["up", "diff"] {
            world.output(&[command]).complains(125, told);
        }
    };
    wrong("services: [", &["dvs.yaml", "line"]);
    wrong("services: {web: {command: x, frob: 1}}", &["services.web", "'frob'"]);
    wrong("services: {web: {command: x, cpus: many}}", &["services.web", "--cpus many"]);
    wrong("services: {web: {command: x, image: Nginx}}", &["services.web.image", "lower case"]);
    world.nothing_left();
}

#[test]
fn another_machine_is_reached_through_ssh() {
    let world = World::new();
    // A stand-in that shows what it was given and runs the line as the far shell would.
    let script =
        "#!/bin/sh\necho \"$1 $2 $3\" >&2\nfor word; do last=$word; done\nexec sh -c \"$last\"\n";
    let ssh = world.work().join("ssh");
    fs::write(&ssh, script).unwrap();
    fs::set_permissions(&ssh, fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!("{}:{}", world.work().display(), std::env::var("PATH").unwrap());
    let far = format!("ssh://me@box{}", env!("CARGO_BIN_EXE_dvs"));
    let reach = |words: &[&str], address: Option<&str>| {
        let mut command = world.dvs(words);
        command.env("PATH", &path);
        if let Some(address) = address {
            command.env("DVS_HOST", address);
        }
        finish(command)
    };
    let ran = reach(&["--host", &far, "version", "--json"], None);
    assert_eq!((ran.code, ran.err.as_str()), (0, "-T -- me@box\n"));
    assert!(ran.out.contains("control_protocol"), "{ran:?}");
    assert_eq!(reach(&["version"], Some(&far)).code, 0);
    let ran = reach(&["--host", &far, "ps", "no body"], None);
    assert!(ran.code == 125 && ran.err.contains("no body"), "{ran:?}");
    reach(&["--host", "box", "ps"], None).complains(125, &["--host box", "ssh://"]);
    reach(&["--host", "ssh://-oX", "ps"], None).complains(125, &["--host"]);
    fs::write(&ssh, "#!/bin/sh\nexit 255\n").unwrap();
    reach(&["--host", &far, "ps"], None).complains(125, &["ssh to me@box failed"]);
    reach(&["--host", &far, "run", "true"], None).complains(125, &["ssh to me@box failed"]);
    world.nothing_left();
}

#[test]
fn files_are_this_machines_and_exit_codes_the_programs_with_another_host() {
    needs_containers!();
    let world = World::new();
    let work = world.work();
    // The far side has a home folder of its own.
    let ssh =
        "#!/bin/sh\nfor word; do last=$word; done\ncd far && TMPDIR=$PWD exec sh -c \"$last\"";
    shell(&world, &format!("mkdir far src; echo '{ssh}' >ssh; chmod +x ssh")).good();
    for (name, text) in [("src/file", "text"), ("vars", "A=it's\nB\n"), ("labels", "l=1\nm=1")] {
        fs::write(work.join(name), text).unwrap();
    }
    let reach = |program: &str, line: &str| {
        let mut command = world.dvs(&line.split(' ').collect::<Vec<_>>());
        command.env("PATH", format!("{}:{}", work.display(), std::env::var("PATH").unwrap()));
        command.env("DVS_HOST", format!("ssh://box{program}")).env("B", "here");
        finish(command)
    };
    let far = |line: &str| reach(env!("CARGO_BIN_EXE_dvs"), line);
    world.output(&["node", "start"]).good();
    far("run -d --name web -l m=2 --label-file labels --env-file vars sleep 1000").good();
    assert_eq!(far("inspect web").json()[0]["labels"], json!({"l": "1", "m": "2"}));
    assert_eq!(far("exec web printenv A B").good(), "it's\nhere\n");
    assert_eq!(far("exec --env-file=labels web printenv l").good(), "1\n");
    far("cp src web:/srv/new").good();
    far("cp -L web:/srv/new back").good();
    assert_eq!(fs::read_to_string(work.join("back/file")).unwrap(), "text");
    far("cp web:/no/such .").complains(125, &["No such file"]);
    far("cp src nobody:/srv").complains(125, &["nobody"]);
    assert_eq!(crate::world::files(&work.join("far")), Vec::<String>::new());
    for code in [127, 255] {
        fs::write(work.join("far/end"), format!("exit {code}")).unwrap();
        let ran = far("exec web sh end");
        assert_eq!((ran.code, ran.err.as_str()), (code, ""));
    }
    reach("/no/dvs", "ps").complains(125, &["there is no /no/dvs"]);
    let up = far("up -f vars");
    assert!(up.err.contains("looked for on box") && up.err.contains("far/vars"), "{up:?}");
    far("rm -f web").good();
    world.output(&["node", "stop", "--all"]).good();
    world.nothing_left();
}

#[test]
fn the_busiest_are_on_top() {
    needs_containers!();
    use dvs_sys::terminal;
    use std::io::{Read, Write};
    use std::os::fd::AsFd;
    let world = World::new();
    world.output(&["top"]).complains(125, &["no node is running"]);
    world.output(&["node", "start"]).good();
    world.output(&["run", "-d", "--name", "idle", "--", "sleep", "1000"]).good();
    assert!(world.output(&["top"]).good().contains("idle"));
    let all = world.output(&["top", "--json"]).json();
    assert!(all["nodes"][0]["node"] == "n1" && all["processes"][0]["node"] == "n1", "{all}");
    let (ours, theirs) = terminal::open_pair(std::path::Path::new(terminal::PTMX)).unwrap();
    let before = terminal::attributes(theirs.as_fd()).unwrap();
    let mut command = world.dvs(&["top"]);
    let copy = || Stdio::from(theirs.try_clone().unwrap());
    let child = command.stdin(copy()).stdout(copy()).stderr(copy()).spawn().unwrap();
    let mut terminal_file = fs::File::from(ours);
    let mut seen = String::new();
    let mut buffer = [0; 4096];
    let mut asked = false;
    while !seen.contains("\x1b[?1049l") {
        let ready = dvs_sys::descriptor::wait_readable(terminal_file.as_fd(), Some(60_000));
        assert!(ready.unwrap(), "{seen}");
        let got = terminal_file.read(&mut buffer).unwrap();
        seen.push_str(&String::from_utf8_lossy(&buffer[..got]));
        if seen.contains("idle") && !asked {
            asked = true;
            terminal_file.write_all(b"q").unwrap();
        }
    }
    assert_eq!(crate::world::wait(child).code, 0);
    assert_eq!(terminal::attributes(theirs.as_fd()).unwrap(), before, "put back");
    let child = command.spawn().unwrap();
    crate::world::read_until(&mut terminal_file, "idle");
    dvs_sys::process::kill(child.id().cast_signed(), libc::SIGTERM).unwrap();
    assert_eq!(crate::world::wait(child).code, 143);
    assert_eq!(terminal::attributes(theirs.as_fd()).unwrap(), before, "also after a signal");
    world.output(&["rm", "-f", "idle"]).good();
    world.output(&["node", "stop", "--all"]).good();
    world.nothing_left();
}

mod smoke {
    use super::*;

    #[test]
    fn a_file_is_made_true() {
        needs_containers!();
        let world = World::new();
        let path = world.work().join("dvs.yaml");
        fs::write(&path, FILE).unwrap();
        let before = world.output(&["diff"]);
        assert_eq!(
            (before.code, before.out.as_str()),
            (1, "create work-db\ncreate work-web\n"),
            "{before:?}"
        );
        let planned = world.output(&["diff", "--json"]);
        let steps: serde_json::Value = serde_json::from_str(&planned.out).unwrap();
        let create = |name: &str| json!({"container": name, "step": "create"});
        assert_eq!((planned.code, steps), (1, json!([create("work-db"), create("work-web")])));
        let up = world.output(&["up"]);
        assert_eq!((up.code, up.out.as_str()), (0, "create work-db\ncreate work-web\n"), "{up:?}");
        assert_eq!(world.output(&["diff"]).good(), "");
        assert_eq!(world.output(&["up"]).good(), "keep work-db\nkeep work-web\n");
        crate::world::eventually("it greets", || {
            world.output(&["logs", "work-web"]).out == "hello\n"
        });
        let labels = world.output(&["inspect", "work-web"]).json()[0]["labels"].clone();
        assert_eq!(labels["dvs.project"], "work");
        let found = world.output(&["exec", "work-web", "--", "getent", "ahostsv4", "db"]);
        assert!(found.good().starts_with("10.78."), "services find each other: {found:?}");
        world.output(&["stop", "work-db"]).good();
        assert_eq!(world.output(&["up"]).good(), "start work-db\nkeep work-web\n");
        fs::write(&path, FILE.replace("hello", "changed")).unwrap();
        assert_eq!(world.output(&["up"]).good(), "keep work-db\nreplace work-web\n");
        crate::world::eventually("it changed", || {
            world.output(&["logs", "work-web"]).out == "hello\nchanged\n"
        });
        let fewer = FILE.split("  db:").next().unwrap().replace("depends_on: [db]", "");
        fs::write(&path, fewer).unwrap();
        let orphan = world.output(&["up"]);
        assert!(orphan.code == 0 && orphan.err.contains("--remove-orphans"), "{orphan:?}");
        let steps = world.output(&["up", "--remove-orphans", "--json"]).json();
        assert!(
            steps.as_array().unwrap().contains(&json!({"container": "work-db", "step": "remove"}))
        );
        assert_eq!(world.output(&["down"]).good(), "remove work-web\n");
        assert_eq!(world.output(&["ls", "-aq"]).good(), "");
        assert_eq!(world.output(&["down"]).good(), "");
        world.output(&["node", "stop", "--all"]).good();
        world.nothing_left();
    }

    #[test]
    fn manual_pages_are_written() {
        let world = World::new();
        let page = world.output(&["man"]).good().to_owned();
        assert!(page.contains(".TH dvs") && page.contains("Exit codes"), "{page}");
        let written = world.output(&["man", "pages"]).good().to_owned();
        assert!(written.lines().count() > 30, "{written}");
        let run = fs::read_to_string(world.work().join("pages/dvs-run.1")).unwrap();
        assert!(run.contains("detach") && run.contains("dvs\\-run"), "{run}");
        world.output(&["man", "/proc/pages"]).complains(125, &["/proc/pages"]);
        world.nothing_left();
    }
}
