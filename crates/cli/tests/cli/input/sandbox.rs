//! What programs expect to find in a docker container.

use super::{SPREAD, User, has};
use crate::world::eventually;

#[test]
fn limits_are_readable_in_sys_fs_cgroup() {
    needs_cgroups!();
    let user = User::with_nodes(3);
    let limit = "cd /sys/fs/cgroup; cd memory 2>/dev/null; cat memory.max memory.limit_in_bytes 2>/dev/null";
    for network in ["dc", "host"] {
        let seen = user.ok(&format!(
            "{SPREAD} --network {network} -m 64m sh -c '{limit}; mkdir x 2>&1 | grep -o Read-only'"
        ));
        assert_eq!(seen, "67108864 Read-only");
    }
    user.ok("dvs run -d --name it -m 64m sleep 1000; dvs update -m 256m it");
    assert_eq!(user.ok(&format!("dvs exec it sh -c '{limit}; true'")), "268435456");
    user.end();
}

#[test]
fn an_oom_kill_shows_in_inspect_ls_and_events() {
    needs_cgroups!();
    let user = User::with_nodes(3);
    let hog = "dd if=/dev/zero of=/dev/null bs=200M count=1";
    user.ok(&format!("dvs run -d --nodes 1 --name dies -m 32m sh -c 'test -e fixed || {hog}'"));
    user.ok(&format!("{SPREAD} -d --name lives -m 32m sh -c '{hog}; sleep 1000'"));
    assert_eq!(user.ok("dvs wait dies"), "137");
    assert_eq!(user.inspect("dies")["oom_killed"], true);
    eventually("both are reported", || {
        user.ok("dvs events --since 1h --until 0s -f event=oom | wc -l") == "2"
    });
    assert_eq!(user.ok("dvs ls -a | grep -c 'out of memory'"), "2");
    user.ok("touch fixed; dvs start dies; dvs wait dies");
    assert_eq!(user.inspect("dies")["oom_killed"], false);
    user.end();
}

#[test]
fn standard_streams_can_be_opened_when_they_are_files() {
    needs_containers!();
    let user = User::with_nodes(3);
    let script = "echo a; cat /dev/stdin >>/dev/stderr; echo c | tee -a /dev/fd/2 >/dev/null";
    assert_eq!(
        user.ok(&format!(
            "umask 077; echo b >in; {SPREAD} sh -c '{script}' <in >>log 2>&1; cat log"
        )),
        "a b c"
    );
    assert_eq!(
        user.ok(
            "dvs run cp in /dev/stdout >out; dvs run sh -c 'echo e >/dev/stderr' 2>err; cat out err"
        ),
        "b e"
    );
    assert_eq!(user.ok("seq 3 >in; { read; dvs run head -n1; echo -; cat; } <in"), "2 - 3");
    user.ok("dvs run -d --nodes 1 --name it sleep 1000");
    user.ok("dvs exec it sh -c '(until test -e go; do sleep 0.05; done; echo late) &' >log 2>&1; touch go");
    eventually("a background writer keeps its file", || user.ok("cat log") == "late");
    let full = user.sh("trap '' XFSZ; ulimit -f 1; dvs run seq 1000 >>log");
    assert!(full.code != 0 && full.err.contains("too large"), "{full:?}");
    user.end();
}

#[test]
fn a_read_only_root_leaves_mounts_writable() {
    needs_containers!();
    let user = User::with_nodes(3);
    let flags =
        "--read-only --tmpfs /tmp --mount dst=/anonymous --mount type=bind,src=.,dst=/ro,readonly";
    let script = "for it in / /etc /usr /run /ro . /tmp /dev/shm /anonymous; do touch $it/new 2>/dev/null && echo $it; done";
    for run in [SPREAD, "dvs run --nodes 1", "dvs run --nodes 1"] {
        assert_eq!(
            user.ok(&format!("{run} {flags} sh -c '{script}' 2>>warnings; rm new")),
            ". /tmp /dev/shm /anonymous"
        );
    }
    assert_eq!(user.ok("grep -c . warnings; grep -o 'on the home' warnings"), "1 on the home");
    let changes = "rm /etc/passwd; mv /etc/group /etc/x; chmod 700 /etc; mkdir /x; ln -s a /y; echo >>/etc/hosts";
    assert_eq!(
        user.ok(&format!("dvs run --read-only sh -c '{changes}' 2>&1 | grep -c Read-only")),
        "6"
    );
    assert_eq!(user.volumes(), "");
    user.end();
}

#[test]
fn tmpfs_sizes_hosts_and_capabilities_are_applied() {
    needs_containers!();
    let user = User::new();
    let script = "df -k --output=size /a /dev/shm | tail -n2; for it in /a /b; do cp /bin/true $it; $it/true 2>/dev/null; echo $?; done";
    let seen = user
        .ok(&format!("dvs run --tmpfs /a:size=1m --tmpfs /b:exec --shm-size 2m sh -c '{script}'"));
    assert_eq!(seen, "1024 2048 126 0");
    let script = "grep -E \"Cap(Eff|Bnd)\" /proc/self/status; getent hosts db; true";
    let seen = user.ok(&format!(
        "{SPREAD} --cap-drop all --cap-add kill --add-host db:192.0.2.7 sh -c '{script}'"
    ));
    assert_eq!(seen, "CapEff: 0000000000000020 CapBnd: 0000000000000020 192.0.2.7 db");
    for (flag, value) in
        [("tmpfs", "/a:big"), ("shm-size", "lots"), ("add-host", "db"), ("cap-drop", "FLY")]
    {
        user.sh(&format!("dvs run --{flag} {value} true")).complains(125, &[flag, value]);
    }
    user.end();
}

#[test]
fn links_resolve_in_the_image_and_a_new_volume_gets_its_folders_owner() {
    needs_cgroups!();
    let user = User::new();
    user.write("image/accounts", "app:x:77:78::/:\n");
    user.ok("cp -L --parents /bin/stat $(ldd /bin/stat | grep -o '/[^ ]*') image; cd image
             mkdir etc; ln -s /accounts etc/passwd; install -d -o 77 -g 78 -m 750 data; ln -s /data link");
    let stat = "-c '%u %g %a'";
    let seen = user.ok(&format!("dvs run --image image -u app -v new:/link /bin/stat {stat} /data; stat {stat} ../state/volumes/new"));
    assert_eq!(seen, "77 78 750 77 78 750");
    user.end();
}

#[test]
fn sudo_reads_sudoers_d() {
    needs_cgroups!();
    if has("sudo") {
        let user = User::new();
        let rule = r#"echo "daemon ALL=(ALL) NOPASSWD:ALL" >/etc/sudoers.d/rule"#;
        assert_eq!(
            user.ok(&format!("dvs run sh -c '{rule}; setpriv --reuid daemon sudo -n id -un'")),
            "root"
        );
        user.end();
    }
}
