//! Clusters of hosts (network namespaces): made, joined, used, cut, cleaned up.

use crate::world::net::{self, Net};
use crate::world::{REBUILD, World, eventually, kill_for_good, owner, serving_shims, wait};
use std::process::{Child, Stdio};

/// Skips a test where hosts cannot be made.
macro_rules! needs_hosts {
    () => {
        needs_containers!();
        if let Some(reason) = net::missing() {
            println!("SKIPPED: {reason}");
            return;
        }
    };
}
pub(crate) use needs_hosts;

/// Names of the nodes that a host's node reaches, itself among them.
fn reached(net: &Net, host: u16) -> Vec<String> {
    let list = net.output(host, &["node", "ls", "--json"]).json();
    let nodes = list.as_array().unwrap().iter().filter(|node| node["reached"] == true);
    nodes.map(|node| node["node"].as_str().unwrap().to_owned()).collect()
}

pub(crate) fn all_linked(net: &Net, hosts: &[u16], names: &[&str]) {
    for host in hosts {
        eventually("all are linked", || reached(net, *host) == names);
    }
}

#[test]
fn a_joining_node_takes_the_default_port_if_it_is_free() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 2);
    net.output(1, &["node", "start", "--listen", &Net::address(1)]).good();
    let token = net.output(1, &["node", "token", "--uses", "3"]).good().trim().to_owned();
    // Three nodes share the second host, and two of them compete for the port.
    let on_second = |number: u16, words: &[&str]| {
        let mut command = net.dvs(2, words);
        command.env("DVS_RUN_DIR", net.run_folder(number));
        command.env("DVS_STATE_DIR", net.state_folder(number));
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    };
    let join = |number| on_second(number, &["node", "join", "--json", "--token", &token]);
    let has_default = |joining| wait(joining).json()[0]["address"] == "10.77.0.2:7117";
    assert_eq!([2, 3].map(join).map(has_default).iter().filter(|it| **it).count(), 1);
    assert!(!has_default(join(4)));
    all_linked(&net, &[1], &["n1", "n2", "n3", "n4"]);
    for number in [3, 4] {
        wait(on_second(number, &["node", "stop", "--all"])).good();
    }
    net.end();
}

#[test]
fn cut_cables_lose_nothing() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 3);
    net.cluster();
    all_linked(&net, &[1], &["n1", "n2", "n3"]);
    // Every round makes programs elsewhere, moves data through pipes and files, and checks it.
    let script = r#"
        i=0
        while [ ! -e stop ]; do
            i=$((i + 1))
            [ "$(seq $i | sort -n | tail -n 1)" = $i ] || { echo "wrong in round $i"; exit 1; }
            echo $i | tee -a log >last.new && mv last.new last
        done
        [ "$(wc -l <log)" = $i ] && [ "$(sort -n log | uniq | wc -l)" = $i ] && echo whole"#;
    let mut command =
        net.dvs(1, &["run", "--nodes", "3", "--place", "spread", "--", "sh", "-c", script]);
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let rounds = || {
        let last = std::fs::read_to_string(world.work().join("last")).unwrap_or_default();
        last.trim().parse::<u32>().unwrap_or(0)
    };
    let goes_on = |what: &str| {
        let before = rounds();
        eventually(what, || rounds() > before + 2);
    };
    goes_on("it runs");
    // Short cuts, which TCP heals by itself, and one that is longer than a connection may be silent.
    for (host, milliseconds) in [(2, 300), (3, 700), (2, 5000)] {
        net.cable(host, "down");
        std::thread::sleep(std::time::Duration::from_millis(milliseconds));
        net.cable(host, "up");
        goes_on("it goes on after a cut");
    }
    std::fs::write(world.work().join("stop"), "").unwrap();
    let ran = wait(child);
    assert_eq!((ran.code, ran.out.as_str(), ran.err.as_str()), (0, "whole\n", ""), "{ran:?}");
    net.end();
}

/// A container whose first program waits for one on n2.
fn sleeps_on_n2(net: &Net) -> Child {
    let script = "echo up; sleep 1000; echo $?; /bin/echo goes on";
    let mut command =
        net.dvs(1, &["run", "--nodes", "2", "--place", "spread", "--", "sh", "-c", script]);
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    eventually("the program runs on n2", || {
        let list = net.output(1, &["ps", "--json"]).json();
        list.as_array()
            .unwrap()
            .iter()
            .any(|process| process["command"] == "sleep 1000" && process["node"] == "n2")
    });
    child
}

fn has_lost_n2(child: Child) {
    let ran = wait(child);
    assert!(ran.out.contains("137\ngoes on\n"), "{ran:?}");
    assert!(ran.err.contains("node n2 was lost"), "{ran:?}");
}

/// Pid of a host's daemon, once it answers.
pub(crate) fn daemon(net: &Net, host: u16) -> i32 {
    net.output(host, &["ls"]).good();
    owner(&net.run_folder(host).join(format!("nodes/n{host}"))).unwrap()
}

pub(crate) fn kill(pid: i32) {
    dvs_sys::process::kill(pid, libc::SIGKILL).unwrap();
}

#[test]
fn a_build_goes_on_while_the_daemons_of_its_hosts_crash_and_are_restarted() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 2);
    net.cluster();
    let mut command = net.dvs(
        1,
        &["run", "--nodes", "2", "--place", "spread", "--", "sh", "-c", REBUILD, "sh", "4"],
    );
    let build = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    world.builds_on();
    for host in [1, 2] {
        kill(daemon(&net, host));
        world.builds_on();
        net.output(host, &["node", "restart", "--all"]).good();
    }
    all_linked(&net, &[1, 2], &["n1", "n2"]);
    // The shims connect anew, through the new daemons and with new certificates.
    for host in [2, 1] {
        net.output(host, &["node", "rotate"]).good();
    }
    world.finish_builds(build);
    net.end();
}

#[test]
fn a_container_loses_a_host_whose_shim_dies_or_whose_certificate_is_revoked() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 2);
    net.cluster();
    let child = sleeps_on_n2(&net);
    serving_shims(&net.run_folder(2), "n2").into_iter().for_each(kill);
    has_lost_n2(child);
    let child = sleeps_on_n2(&net);
    net.output(1, &["node", "restart", "--all"]).good();
    net.output(1, &["node", "rm", "n2"]).good();
    has_lost_n2(child);
    net.end();
}

#[test]
fn a_member_that_was_down_hears_of_a_removal_without_the_registrar() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 4);
    net.cluster();
    all_linked(&net, &[1, 2, 3, 4], &["n1", "n2", "n3", "n4"]);
    net.output(2, &["node", "stop", "--all"]).good();
    net.output(1, &["node", "rm", "n3"]).good();
    let has_heard = |host| {
        let listed = net.output(host, &["node", "ls", "--json"]).out;
        listed.contains("\"n4\"") && !listed.contains("\"n3\"")
    };
    eventually("n4 has heard", || has_heard(4));
    net.output(1, &["node", "stop", "--all"]).good();
    net.output(4, &["node", "stop", "--all"]).good();
    for host in [4, 2] {
        assert_eq!(net.output(host, &["node", "start"]).code, 0);
    }
    eventually("n2 has heard", || has_heard(2));
    net.end();
}

#[test]
fn a_host_that_can_only_call_out_takes_part() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 2);
    net.output(1, &["node", "start", "--listen", &Net::address(1)]).good();
    let token = net.output(1, &["node", "token"]).good().to_owned();
    net.output_of(2, &["node", "join", "--advertise", "10.77.0.2:9", "--token-file", "-"], &token)
        .good();
    let ran = net.output(
        1,
        &["run", "--nodes", "2", "--place", "spread", "--", "sh", "-c", "echo $(uname)"],
    );
    assert_eq!(ran.good(), "Linux\n");
    net.end();
}

#[test]
fn a_host_that_is_gone_is_a_lost_node_and_can_return() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 2);
    net.cluster();
    let child = sleeps_on_n2(&net);
    kill_for_good(daemon(&net, 2));
    serving_shims(&net.run_folder(2), "n2").into_iter().for_each(kill);
    net.output(2, &["node", "start"]).good();
    has_lost_n2(child);
    all_linked(&net, &[1, 2], &["n1", "n2"]);
    let ran = net.output(1, &["run", "--nodes", "2", "--place", "spread", "--", "echo", "again"]);
    assert_eq!(ran.good(), "again\n");
    net.end();
}

#[test]
fn certificates_are_replaced_under_running_programs_and_revoked() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 3);
    net.cluster();
    all_linked(&net, &[1, 2, 3], &["n1", "n2", "n3"]);
    let script = "/bin/echo up; until [ -e stop ]; do sleep 0.05; done; /bin/echo whole";
    let mut command =
        net.dvs(1, &["run", "--nodes", "3", "--place", "spread", "--", "sh", "-c", script]);
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    eventually("it runs", || net.output(1, &["ps", "--json"]).json() != serde_json::json!([]));
    for host in [2, 1, 3] {
        net.output(host, &["node", "rotate"]).good();
    }
    all_linked(&net, &[1, 2, 3], &["n1", "n2", "n3"]);
    std::fs::write(world.work().join("stop"), "").unwrap();
    let ran = wait(child);
    assert_eq!((ran.code, ran.out.as_str(), ran.err.as_str()), (0, "up\nwhole\n", ""), "{ran:?}");
    net.output(1, &["node", "rm", "n1"]).complains(125, &["n1", "another member"]);
    net.output(1, &["node", "rm", "n9"]).complains(125, &["n9", "dvs node ls"]);
    assert_eq!(net.output(1, &["node", "rm", "n3"]).good(), "n3\n");
    all_linked(&net, &[1, 2], &["n1", "n2"]);
    // Out for good, also after a new start.
    net.output(3, &["node", "stop", "--all"]).good();
    let ran = net.output(3, &["node", "start"]);
    assert!(ran.code == 0 && ran.err.contains("was removed from there"), "{ran:?}");
    let list = net.output(3, &["node", "ls", "--json"]);
    let list: serde_json::Value = serde_json::from_str(&list.out).unwrap();
    let reached: Vec<_> =
        list.as_array().unwrap().iter().filter(|node| node["reached"] == true).collect();
    assert!(reached.len() == 1 && reached[0]["node"] == "n3", "{list}");
    all_linked(&net, &[1, 2], &["n1", "n2"]);
    // As a new node it may come in again.
    net.output(3, &["node", "stop", "--all"]).good();
    assert_eq!(net.output(3, &["node", "leave"]).good(), "n3\n");
    let token = net.output(1, &["node", "token", "--json"]).json();
    let token = token["token"].as_str().unwrap().to_owned();
    net.output_of(3, &["node", "join", "--name", "back", "--token-file", "-"], &token).good();
    all_linked(&net, &[1, 2, 3], &["n1", "n2", "back"]);
    net.end();
}

#[test]
fn strangers_are_counted_and_change_nothing() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 2);
    net.cluster();
    all_linked(&net, &[1, 2], &["n1", "n2"]);
    let refused = || {
        let list = net.output(1, &["node", "ls", "--json"]).json();
        let node = list.as_array().unwrap().iter().find(|node| node["node"] == "n1").cloned();
        node.unwrap()["refused_connections"].as_u64().unwrap()
    };
    let before = refused();
    let script = "exec 3<>/dev/tcp/10.77.0.1/7117 && head -c 4096 /dev/urandom >&3; exec 3>&-";
    for _ in 0..5 {
        // The other side may close before all is written.
        let _ = net.on(2, "bash").args(["-c", script]).output().unwrap();
    }
    eventually("they are counted", || refused() >= before + 5);
    let ran = net.output(
        1,
        &["run", "--nodes", "2", "--place", "spread", "--", "sh", "-c", "echo $(uname)"],
    );
    assert_eq!(ran.good(), "Linux\n");
    net.end();
}

#[test]
fn who_may_not_join_is_told_why() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 2);
    let join = |words: &[&str], token: &str| {
        let words: Vec<&str> =
            ["node", "join", "--token-file", "-"].iter().chain(words).copied().collect();
        net.output_of(2, &words, token)
    };
    net.output(1, &["node", "rotate"]).complains(125, &["belongs to no cluster"]);
    net.output(1, &["node", "token"]).complains(125, &["belongs to no cluster", "--listen"]);
    net.output(1, &["node", "start", "--listen", "0.0.0.0"]).complains(125, &["--advertise"]);
    net.output(1, &["node", "start", "--listen", "nonsense:"]).complains(125, &["IP:PORT"]);
    net.output(1, &["node", "start", "--listen", "10.77.0.1", "--count", "2"])
        .complains(125, &["one node", "--count"]);
    net.output(1, &["node", "start", "--listen", "10.77.0.1", "--name", "first"]).good();
    net.output(1, &["node", "start"]).complains(125, &["first", "already"]);
    join(&[], "nonsense").complains(125, &["not a join token", "dvs node token"]);
    net.output(2, &["node", "join"]).complains(125, &["--token-file"]);
    net.output(2, &["node", "join", "--token-file", "/no/such"]).complains(125, &["/no/such"]);
    net.output(1, &["node", "token", "--for", "never"]).complains(125, &["never", "15m"]);
    net.output(1, &["node", "token", "--for", "30d"]).complains(125, &["a week"]);
    net.output(1, &["node", "token", "--uses", "0"]).complains(125, &["1 to 256"]);
    let token = net.output(1, &["node", "token"]).good().to_owned();
    join(&["10.77.0.1:9"], &token).complains(125, &["10.77.0.1:9", "refused"]);
    join(&["--name", "first"], &token).complains(125, &["first", "--name"]);
    // A token of another cluster, as far as anybody can tell.
    let forged = token.trim().to_owned();
    let end = if forged.ends_with('0') { "1" } else { "0" };
    let forged = format!("{}{end}", &forged[..forged.len() - 1]);
    join(&[], &forged).complains(125, &["not valid", "dvs node token"]);
    assert_eq!(join(&["--name", "second", "--json"], &token).json()[0]["node"], "second");
    join(&[], &token).complains(125, &["second", "already"]);
    net.output(2, &["node", "stop", "--all"]).good();
    assert_eq!(net.output(2, &["node", "leave", "--json"]).json()["left"], "second");
    join(&[], &token).complains(125, &["not valid"]);
    net.output(1, &["node", "leave"]).complains(125, &["first", "stop it first"]);
    net.output(1, &["node", "stop", "--all"]).good();
    net.output(1, &["node", "leave"]).complains(125, &["authority", "--force"]);
    net.output(1, &["node", "leave", "--force"]).good();
    net.output(1, &["node", "leave"]).complains(125, &["no cluster"]);
    net.end();
}

/// Names of the nodes that a new container of a host spans, after programs have run on them.
fn spanned(mut dvs: std::process::Command) -> Vec<String> {
    dvs.args([
        "run",
        "-w",
        "/tmp",
        "--place",
        "spread",
        "--stats=json",
        "--",
        "sh",
        "-c",
        "uname | cat",
    ]);
    let ran = crate::world::finish(dvs);
    assert_eq!((ran.code, ran.out.as_str()), (0, "Linux\n"), "{ran:?}");
    let statistics: serde_json::Value = serde_json::from_str(&ran.err).unwrap();
    let nodes = statistics["nodes"].as_array().unwrap().iter();
    let mut names: Vec<String> =
        nodes.map(|node| node["node"].as_str().unwrap().to_owned()).collect();
    names.sort();
    names
}

#[test]
fn a_drained_node_finishes_its_work_and_gets_no_more() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 3);
    net.output(1, &["node", "drain", "n2"]).complains(125, &["dvs node start"]);
    net.cluster();
    all_linked(&net, &[1, 2, 3], &["n1", "n2", "n3"]);
    let script = "sleep 1000 & sleep 1000 & wait";
    net.output(1, &["run", "-d", "--name", "old", "--place", "spread", "--", "sh", "-c", script])
        .good();
    let has_program = || {
        let list = net.output(1, &["ps", "--json"]).json();
        list.as_array()
            .unwrap()
            .iter()
            .any(|it| it["node"] == "n2" && it["command"] == "sleep 1000")
    };
    eventually("a program runs on n2", has_program);
    // Each node's part has a pid namespace of its own.
    let nodes_used = || {
        let script = "for i in 1 2 3 4; do readlink /proc/self/ns/pid; done";
        let ran = net.output(1, &["exec", "old", "sh", "-c", script]);
        ran.good().lines().collect::<std::collections::BTreeSet<_>>().len()
    };
    assert_eq!(nodes_used(), 2);
    let top = net.output(1, &["top", "--json"]).json();
    assert_eq!(top["nodes"][2]["node"], "n3");
    let parts = top["containers"].as_array().unwrap().iter();
    assert_eq!(parts.filter(|part| part["placed"].as_u64() > Some(0)).count(), 2, "{top}");
    assert_eq!(net.output(3, &["node", "drain", "--json", "n2"]).json()[0]["drained"], true);
    assert_eq!(spanned(net.dvs(1, &[])), ["n1", "n3"]);
    net.output(1, &["run", "--nodes", "3", "true"]).complains(125, &["dvs node resume n2"]);
    eventually("a running container avoids it, too", || nodes_used() == 1);
    assert!(has_program());
    assert_eq!(net.output(1, &["node", "resume", "--json", "n2"]).json()[0]["drained"], false);
    eventually("and uses it again", || nodes_used() == 2);

    let mut drain = net.dvs(1, &["node", "drain", "--wait", "--json", "n2"]);
    let waiting = drain.stdout(Stdio::piped()).spawn().unwrap();
    eventually("it is drained", || net.output(1, &["node", "ls"]).out.contains("drained"));
    net.output(1, &["rm", "-f", "old"]).good();
    assert_eq!(wait(waiting).json()[0]["containers"], 0);
    net.output(2, &["node", "stop", "n2"]).good();
    net.output(1, &["node", "resume", "n2"]).complains(125, &["n2", "not reached"]);
    assert!(net.output(2, &["node", "start"]).good().contains("drained"));
    assert_eq!(spanned(net.dvs(1, &[])), ["n1", "n3"]);
    net.end();
}

/// The old version is this one with another protocol number.
#[test]
fn a_cluster_is_upgraded_one_node_at_a_time() {
    needs_hosts!();
    let world = World::new();
    let net = Net::new(&world, 3);
    let old = |host: u16, words: &[&str]| {
        let mut command = net.dvs(host, words);
        command.env("DVS_TEST_PROTOCOL", "1");
        command
    };
    let done = |command| {
        let ran = crate::world::finish(command);
        assert_eq!(ran.code, 0, "{ran:?}");
        ran.out
    };
    done(old(1, &["node", "start", "--listen", &Net::address(1)]));
    let token = done(old(1, &["node", "token", "--uses", "2"]));
    for host in [2, 3] {
        done(old(host, &["node", "join", "--token", token.trim()]));
    }
    let service =
        ["run", "-d", "--nodes", "1", "--restart", "always", "--name", "kept", "sleep", "1000"];
    done(old(1, &service));
    done(old(1, &["exec", "kept", "sh", "-c", "echo before >/tmp/file"]));
    let upgrade = |host| done(net.dvs(host, &["node", "restart", "--all", "--force"]));

    upgrade(3);
    assert_eq!(spanned(old(1, &[])), ["n1", "n2"]);
    assert_eq!(spanned(net.dvs(3, &[])), ["n3"]);
    let listed = crate::world::finish(old(1, &["node", "ls"]));
    assert!(
        listed.err.contains("n3 runs another version") && !listed.out.contains("not reached"),
        "{listed:?}"
    );
    // The versions still manage each other.
    done(net.dvs(3, &["node", "rotate"]));
    assert!(done(net.dvs(3, &["node", "drain", "n1"])).contains("drained"));

    upgrade(1);
    done(net.dvs(1, &["node", "resume", "n1"]));
    eventually("the new ones work together", || spanned(net.dvs(1, &[])) == ["n1", "n3"]);
    eventually("the container has its files", || {
        net.output(1, &["exec", "kept", "cat", "/tmp/file"]).out == "before\n"
    });

    upgrade(2);
    assert_eq!(spanned(net.dvs(1, &[])), ["n1", "n2", "n3"]);
    net.end();
}

mod claims {
    use super::*;

    #[test]
    fn programs_run_on_other_hosts_and_files_are_at_home() {
        needs_hosts!();
        let world = World::new();
        let net = Net::new(&world, 3);
        net.cluster();
        all_linked(&net, &[1, 2, 3], &["n1", "n2", "n3"]);
        let script = "
        seq 100 >numbers
        sort -rn numbers | head -n 1
        for i in 1 2 3 4 5 6; do ip -o -4 address show dev eth0 >/dev/null 2>&1; cat numbers | wc -l; done | sort -u
        sh -c 'exit 7'; echo $?
        sleep 1000 & kill $!; wait $!; echo $?
        echo done | tee made
        pwd";
        let ran = net.output(
            1,
            &["run", "--nodes", "3", "--place", "spread", "--stats=json", "--", "sh", "-c", script],
        );
        let work = std::fs::canonicalize(world.work()).unwrap();
        assert_eq!(ran.code, 0, "{ran:?}");
        assert_eq!(ran.out, format!("100\n100\n7\n143\ndone\n{}\n", work.display()), "{ran:?}");
        assert_eq!(std::fs::read_to_string(world.work().join("made")).unwrap(), "done\n");
        let statistics: serde_json::Value =
            serde_json::from_str(ran.err.lines().last().unwrap()).unwrap();
        for node in [1, 2] {
            let placed = statistics["nodes"][node]["placed"].as_u64().unwrap();
            assert!(placed > 0, "{statistics}");
        }
        // Any host can be a home.
        let ran = net.output(
            3,
            &["run", "-w", "/tmp", "--place", "spread", "--", "sh", "-c", "echo $(uname)"],
        );
        assert_eq!(ran.good(), "Linux\n");
        net.end();
    }
}
