//! The caller's tools and project on the host image.

use super::{SPREAD, User};

/// A home with rustup's layout, a pipx application, and private files inside and outside the toolchains.
fn developer() -> User {
    let user = User::new();
    for (path, text) in [
        (".cargo/bin/build", "#!/bin/sh\ncat ~/.rustup/toolchains/version ~/.cargo/config.toml"),
        (".rustup/toolchains/version", "stable\n"),
        (".cargo/config.toml", "jobs=2\n"),
        (".cargo/registry/src/aws/credentials.json", "source\n"),
        (".local/share/pipx/lint/bin/lint", "#!/bin/sh\ncat ~/.local/lib/data"),
        (".local/share/pipx/lint/pyvenv.cfg", "home = /usr/bin"),
        (".local/lib/data", "linted\n"),
        (".cargo/credentials.toml", "SECRET"),
        (".cargo/credentials", "SECRET"),
        (".cargo/config", "[registry]\ntoken = 'SECRET'"),
        (".cargo/session", "SECRET"),
        (".local/share/pipx/lint/pip.conf", "index-url = https://me:SECRET@example.org/"),
        (".local/share/keyrings/login", "SECRET"),
        (".ssh/id", "SECRET"),
        ("diary/bin/tool", "#!/bin/sh\necho SECRET"),
        ("notes", "SECRET\n"),
    ] {
        user.write(&format!("../home/{path}"), text);
    }
    user.ok("cd; chmod 600 .cargo/session; mkdir .local/bin; ln -s ../share/pipx/lint/bin/lint .local/bin");
    user
}

const PATH: &str = "PATH=~/.cargo/bin:~/.local/bin:~:$PATH";

#[test]
fn toolchains_work_on_all_nodes_and_secrets_stay_hidden() {
    needs_containers!();
    let user = developer();
    // What a hostile project could plant.
    user.ok(
        "mkdir -p .venv/bin venv; ln -s ~/.ssh venv/bin; ln -s ~/diary/bin/tool .venv/bin/python
             echo home = ~/.ssh >.venv/pyvenv.cfg; echo gitdir: ~/.ssh >.git",
    );
    let script = "build; lint; cat ~/.cargo/registry/src/aws/*; grep -rl SECRET ~; test -e ~/.cargo/credentials && echo found
                  echo changed >~/.cargo/config.toml; build";
    let check = |run: &str| {
        assert_eq!(
            user.ok(&format!("{PATH} {run} sh -c '{script}'")),
            "stable jobs=2 linted source stable changed"
        );
    };
    check(SPREAD);
    user.ok("dvs node start");
    // Later runs get a prepared container.
    (0..3).for_each(|_| check("dvs run"));
    user.ok(&format!("{PATH} dvs run -d --name it --home tools sleep 1000"));
    user.0.kill_daemon();
    check("dvs exec it");
    assert_eq!(user.ok("dvs restart it; dvs exec it build"), "it stable changed");
    user.end();
}

#[test]
fn the_home_flag_chooses_what_is_shown() {
    needs_containers!();
    let user = developer();
    assert_eq!(
        user.ok("dvs run --home cow sh -c 'cat ~/notes; echo cow >~/notes'; cat ~/notes"),
        "SECRET SECRET"
    );
    assert_eq!(user.ok("dvs run --home rw sh -c 'echo rw >~/notes'; cat ~/notes"), "rw");
    user.ok("dvs node start");
    for flag in ["--home none", "-d"] {
        user.sh(&format!("{PATH} dvs run {flag} build"))
            .complains(127, &[".cargo/bin/build", "--home tools"]);
    }
    user.end();
}

#[test]
fn hidden_paths_and_discarded_writes_get_one_line() {
    needs_containers!();
    let user = developer();
    user.sh("dvs run test -e ~/diary/bin/tool").complains(1, &["hidden", "-v ", "diary/bin/tool"]);
    user.write("../input", "");
    user.write("script", "#!/bin/sh\ntest -e ../input");
    user.sh("dvs run ./script").complains(1, &["hidden", "/input"]);
    user.sh("dvs run sh -c 'mkdir ../dist; echo >../dist/out'")
        .complains(0, &["discarded", "dist/out", "-v "]);
    user.sh("dvs run touch /usr/local/bin/new").complains(0, &["discarded", "-v /usr/local/bin"]);
    user.ok("dvs run --isolated touch ../out; dvs run touch /tmp/scratch; dvs run test -e ../nowhere || true");
    user.end();
}

#[test]
fn the_repository_is_readable_from_a_subfolder() {
    needs_containers!();
    let user = User::new();
    user.write("src/main", "source\n");
    user.ok("git init -qb main; git add .; git -c user.name=t -c user.email=t@example.org commit -qm first
             git worktree add -q ../other; mkdir build");
    let script = "cat ../src/main; git status -s; git log --format=%s; touch out";
    for folder in ["build", "../other/src"] {
        assert_eq!(
            user.ok(&format!("cd {folder}; {SPREAD} sh -c '{script}'; rm out")),
            "source first"
        );
    }
    user.sh("cd build; dvs run touch ../src/new").complains(0, &["discarded", "src/new"]);
    // A home that is a repository of dot files stays hidden.
    assert_eq!(
        user.ok("cd; mkdir .git project; touch notes; cd project; dvs run ls -A .."),
        "project"
    );
    user.end();
}

#[test]
fn the_working_directory_may_be_a_link_or_not_utf8() {
    needs_containers!();
    let user = User::with_nodes(1);
    let link = user.path("../home/link");
    let seen =
        user.ok("ln -s ../work ~/link; cd ~/link; dvs run touch $PWD/made; dvs run sh -c pwd; ls");
    assert_eq!(seen, format!("{} made", link.display()));
    user.ok(r"mkdir $'caf\xe9'; cd caf*; dvs run touch a; dvs run -d --name it touch b; dvs wait it; dvs inspect it; rm a b");
    user.end();
}
