//! Links between busy daemons heal after a partition, and the status names the hosts that cannot talk meanwhile.

use crate::cluster::hosts::{all_linked, daemon, needs_hosts};
use crate::world::net::{self, Net};
use crate::world::{World, eventually, finish, read_until, wait};
use serde_json::json;

const SERVER: &str = "python3 -m http.server -d /usr 80";
/// Holds a connection to `db` until it ends.
const HOLD: &str = "bash -c 'exec 3<>/dev/tcp/db/80 && echo open && { cat <&3; echo ended; }'";

fn get(host: &str, port: u16) -> String {
    format!(
        r#"exec 3<>/dev/tcp/{host}/{port} && printf "HEAD / HTTP/1.0\r\n\r\n" >&3 && head -n 1 <&3"#
    )
}

/// `directions`: 1 drops the packets of one of the two hosts, and 2 those of both.
fn two_followers_lose_each_other(directions: usize) {
    let world = World::new();
    let net = Net::new(&world, 3);
    net.cluster();
    let leader = net.await_voters(&[1, 2, 3]);
    let followers: Vec<u16> = (1..=3).filter(|host| *host != leader).collect();
    let (a, b) = (followers[0], followers[1]);
    all_linked(&net, &[a, b], &["n1", "n2", "n3"]);
    // Only the links are under test, so a slow machine must not cause a verdict.
    net.ok(1, "cluster update --lost-after 1h");
    net.ok(a, &format!("run -d --name db -w /tmp --nodes 1 --network back -- {SERVER}"));
    net.ok(b, "run -d --name app -w /tmp --nodes 1 --network back -- sleep 600");
    net.ok(a, &format!("service create --name web --constraint node.hostname==n{a} -w /tmp -p 8080:80 --network back -- {SERVER}"));
    net.ok(a, &format!("run -d --name job -w /tmp --on n{a},n{b} --place spread -- sh -c 'sleep 600; echo $?; exec sleep 700'"));
    let job_uses_b = || net.ok(a, "ps job").contains(&format!("n{b}"));
    eventually("the program is placed", job_uses_b);
    let await_answers = || {
        for name in ["db", "web"] {
            let line = format!("exec app -- bash -c '{}'", get(name, 80));
            eventually("the named network answers", || net.run(b, &line).out.contains("200"));
        }
        eventually("the published port answers", || {
            let mut command = net.on(b, "bash");
            command.args(["-c", &get(&Net::address(b), 8080)]);
            finish(command).out.contains("200")
        });
    };
    await_answers();
    let mut holder = net.spawn(b, &format!("exec app -- {HOLD}"));
    read_until(holder.stdout.as_mut().unwrap(), "open\n");
    let daemons = [a, b].map(|host| daemon(&net, host));

    let cut = &[(a, b), (b, a)][..directions];
    cut.iter().for_each(|&(from, to)| net.black_hole(from, to, "replace"));
    for host in 1..=3 {
        let pair = json!([[format!("n{a}"), format!("n{b}")]]);
        net.status_when(host, |status| status["broken_links"] == pair);
        let text = net.run(host, "cluster status");
        assert!(
            text.code == 0 && text.err.contains(&format!("n{a} and n{b} cannot talk")),
            "{text:?}"
        );
    }
    // The daemons and the shims give each other up.
    assert_eq!(wait(holder).out, "ended\n");
    eventually("the container loses the node", || net.run(a, "logs job").out.contains("137"));
    net.ok(a, &format!("node drain n{a}"));
    cut.iter().for_each(|&(from, to)| net.black_hole(from, to, "del"));

    net.status_when(b, |status| {
        status["broken_links"] == json!([]) && status["warnings"] == json!([])
    });
    all_linked(&net, &[a, b], &["n1", "n2", "n3"]);
    await_answers();
    net.run(b, "run -w /tmp --nodes 3 true").complains(125, &[&format!("n{a} is drained")]);
    net.ok(b, &format!("node resume n{a}"));
    assert_eq!(net.ok(b, "run -w /tmp --nodes 3 --place spread -- sh -c 'uname | cat'"), "Linux");
    assert_eq!(net.ok(a, "exec job -- sh -c 'uname | cat'"), "Linux");
    assert!(!job_uses_b(), "a lost node stays lost for the container");
    assert_eq!([a, b].map(|host| daemon(&net, host)), daemons);
    net.end();
}

#[test]
fn a_partial_partition_is_reported_and_heals_without_a_restart() {
    needs_hosts!();
    two_followers_lose_each_other(1);
    if std::env::var_os("DVS_TEST_FULL").is_some() {
        two_followers_lose_each_other(2);
    }
}
