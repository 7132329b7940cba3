//! DNS, published addresses, ssh, Prometheus and FUSE, as their users see them.

use super::{User, has};
use crate::world::{self, eventually};

#[test]
fn a_neighbour_wins_over_the_hosts_search_domain() {
    needs_cgroups!();
    if !["dnsmasq", "dig", "ip"].into_iter().all(has) {
        return;
    }
    let user = User::new();
    user.write("resolv", "nameserver fe80::53%v0\nsearch corp.test\noptions ndots:5\n");
    user.write(
        "ask",
        "for option in rotate use-vc; do for name in db DB. wiki db.corp.test.; do
        RES_OPTIONS=$option getent ahostsv4 $name | awk 'NR == 1 { print substr($1, 1, 5), $3 }'
    done; done",
    );
    user.write("host", "ip link set lo up; ip link add v0 type veth peer name v1; ip link set v0 up; ip link set v1 up
        ip address add fe80::53/64 dev v0 nodad; mount --bind resolv /etc/resolv.conf
        dnsmasq -C /dev/null -R -x $PWD/pid --address=/corp.test/192.0.2.9
        trap 'kill $(cat pid); { dvs rm -f db; dvs node stop --all; } >/dev/null' EXIT
        until dig +time=1 wiki.corp.test >/dev/null; do sleep 0.1; done
        { dvs node start; dvs run -d --name db --network shop sleep 1000; } >/dev/null
        dvs run --network shop sh ask");
    let expected = "10.78 db 10.78 DB 192.0 wiki.corp.test 192.0 db.corp.test";
    assert_eq!(user.ok("unshare -nm bash -e host"), [expected; 2].join(" "));
    user.end();
}

#[test]
fn a_port_is_published_in_the_family_that_was_named() {
    needs_cgroups!();
    if !has("ss") {
        return;
    }
    if std::net::UdpSocket::bind("[::1]:0").is_err() {
        return println!("SKIPPED: needs IPv6");
    }
    let user = User::with_nodes(1);
    user.ok("dvs run -d --name it -p 0.0.0.0::1 -p [::]::2 -p 3 sleep 1000");
    for (port, shown, bound) in
        [(1, "0.0.0.0", "0.0.0.0"), (2, "[::]", "[::]"), (3, "0.0.0.0", "*")]
    {
        let address = user.ok(&format!("dvs port it {port}"));
        let number = address.strip_prefix(shown).expect(&address);
        let listeners = user.ok(&format!("ss -Hltn sport = {number}"));
        assert!(listeners.contains(&format!(" {bound}{number} ")), "{listeners}");
    }
    user.end();
}

#[test]
fn ssh_survives_start_files() {
    needs_containers!();
    let user = User::with_nodes(1);
    user.write(
        "../programs/ssh",
        "#!/bin/bash\nprintf '\\033]0;title\\007'; eval \"$START\"; exec sh -c \"${!#}\"",
    );
    user.write("file", "content");
    user.ok("dvs run -d --name it sleep 1000; dvs run --hosts far --ssh-only true");
    let far = "dvs --host ssh://far";
    assert_eq!(
        user.ok(&format!("{far} ls -q; {far} cp it:$PWD/file copy; cat copy")),
        "it content"
    );
    user.sh(&format!("START=exit {far} ls")).complains(125, &["start files"]);
    let stalled = "DVS_SSH_TIMEOUT=200ms START=read";
    for command in [
        "dvs run --hosts far true",
        "dvs node add far",
        &format!("START='exec sleep 999' {far} ls"),
    ] {
        user.sh(&format!("{stalled} {command}")).complains(125, &["host far", "DVS_SSH_TIMEOUT"]);
    }
    user.end();
}

#[test]
fn cpu_time_includes_children_that_nobody_waited_for() {
    needs_cgroups!();
    let user = User::with_nodes(1);
    user.write("server", "$SIG{CHLD} = 'IGNORE'; unless (fork) { 1 while (times)[0] < 0.1; exit } wait; mkdir 'done'; sleep 999");
    user.ok("dvs run -d perl server");
    eventually("the child is gone", || user.path("done").exists());
    let seconds = user.ok("dvs metrics | awk '/^dvs_container_cpu_seconds_total/ { print $2 }'");
    assert!(seconds.parse::<f64>().unwrap() >= 0.1, "{seconds}");
    user.end();
}

/// The clean-up after a killed shim aborts connections by number, so no other mount may get these numbers.
#[test]
fn a_shim_holds_every_fuse_connection_that_its_note_names() {
    needs_cgroups!();
    let user = User::with_nodes(2);
    user.ok("dvs run -d --nodes 2 sleep 1000");
    let shim = world::serving_shims(&user.0.run_folder(), "n1")[0];
    let note = user.ok(&format!("cd ../run/trees; echo {shim}.*"));
    // FUSE tells other user namespaces its device number only, and only for an empty statx mask.
    user.write("minors.py", "import ctypes, sys\nstatus = (ctypes.c_uint32 * 64)()\nfor path in sys.argv[1:]:
        if ctypes.CDLL(None).statx(0, path.encode(), 0, 0, status) == 0 and status[34] == 0: print(status[35])");
    let held = user.ok(&format!("python3 minors.py /proc/{shim}/fd/*"));
    let minors = Vec::from_iter(note.split('.').skip(1));
    assert_eq!(minors.len(), 1, "the root: {note}");
    for minor in minors {
        assert!(held.split(' ').any(|it| it == minor), "{minor} in {held:?}");
    }
    user.end();
}
