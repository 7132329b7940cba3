//! Every command in its good, bad and `--json` form, as one session of a user. A command without a row fails the test.

use crate::world::World;
use std::collections::BTreeSet;
use std::fs;

/// Command | good arguments | a part of the output | a part of the JSON, or `-` | bad arguments | a part of the error.
const SESSION: &str = r#"
version       |                     | dvs 0.    | "version":"0.       | extra          | extra
completion    | bash                | drain     | -                   | tcsh           | tcsh
man           |                     | .TH       | -                   | /proc/no/such  | /proc/no
doctor        |                     | can run   | "can_run":true      | extra          | extra
node start    | --count 2           | n2        | "node":"n2"         | --count 0      | --count
node logs     | -n 99 n2            | serves at | -                   | nobody         | nobody
node restart  | n2                  | n2        | "node":"n2"         | nobody         | nobody
node drain    | n2                  | drained   | "drained":true      | nobody         | nobody
node ls       |                     | drained   | "drained":true      | extra          | extra
node resume   | n2                  | staying   | "drained":false     | nobody         | nobody
volume create | data                | data      | "created":["data"]  | a/b            | a/b
run | -d --name web --nodes 2 --place home -v data:/data --network shop -p 127.0.0.1:0:80 sh main | web | "container":"web" | --json true | --detach
exec          | web cat /etc/hostname | web     | -                   | nobody true    | nobody
ls            |                     | web       | "container":"web"   | -f odd=1       | odd
container ls  |                     | web       | "state":"running"   | -f odd=1       | odd
ps            | web                 | n1        | "container":"web"   | nobody         | nobody
inspect       | web                 | running   | "state":"running"   | nobody         | nobody
port          | web                 | 80/tcp    | :80                 | nobody         | nobody
network ls    |                     | shop      | "network":"shop"    | extra          | extra
network create | back               | back      | "created":["back"]  | a/b            | a/b
network connect | back web          | web       | "connected":["web"] | nothing web    | nothing
network disconnect | back web       | web    | "disconnected":["web"] | back nobody    | nobody
network rm    | back                | back      | "removed":["back"]  | shop           | web
volume ls     |                     | web       | "volume":"data"     | extra          | extra
copies ls     |                     | IN SYNC   | []                  | extra          | extra
stats         | --no-stream web     | web       | "memory_bytes"      | nobody         | nobody
top           |                     | PLACED/S  | "container":"web"   | web extra      | extra
top           | web                 | n1        | "pid"               | nobody         | nobody
metrics       |                     | dvs_node_cpus | -               | --listen x     | --listen
migrate       | web 8192 --to n2      | to n2     | "to":"n2"           | web 2 --to n9  | n9
pause         | web                 | web       | ["web"]             | nobody         | nobody
unpause       | web                 | web       | ["web"]             | nobody         | nobody
update        | --restart no web    | web       | ["web"]             | --cpus x web   | --cpus
cp            | main web:/tmp       |           | "to":"web:/tmp"     | --json web:/tmp - | --json
checkpoint create | --leave-running web now | now | "created":["now"] | web a/b        | a/b
checkpoint ls |                     | web       | "checkpoint":"now"  | extra          | extra
checkpoint rm | now                 | now       | "removed":["now"]   | nothing        | nothing
restart       | web                 | web       | ["web"]             | nobody         | nobody
stop          | web                 | web       | ["web"]             | -s NONE web    | NONE
fs check      | web                 | web       | "container":"web"   | nobody         | nobody
snapshot create | web then          | then      | "created":["then"]  | web a/b        | a/b
snapshot ls   |                     | web       | "snapshot":"then"   | extra          | extra
snapshot rm   | then                | then      | "removed":["then"]  | nothing        | nothing
start         | web                 | web       | ["web"]             | nobody         | nobody
kill          | web                 | web       | ["web"]             | -s NONE web    | NONE
wait          | web                 | 137       | "exit_code":137     | nobody         | nobody
rename        | web old             |           | "to":"old"          | web a/b        | a/b
events        | --since 1h --until 0s | rename  | "action":"rename"   | --since never  | never
rm            | old                 | old       | ["old"]             | nobody         | nobody
volume backup | -q data -o data.tar |           | "volume":"data"     | nothing -o x   | nothing
volume restore | -q again -i data.tar | again     | "volume":"again"    | -q again -i main | main
volume rm     | again               | again     | "removed":["again"] | nothing        | nothing
volume rm     | data                | data      | "removed":["data"]  | nothing        | nothing
run           | -d --name job echo said | job   | "container":"job"   | --restart x true | --restart
logs          | -f job              | said      | "stream":"stdout"   | -n x job       | --tail
wait          | job                 | 0         | "exit_code":0       |                | CONTAINER
container prune |                   | job       | ["job"]             | extra          | extra
create        | --name new true     | new       | "container":"new"   | --restart x true | --restart
rm            | new                 | new       | ["new"]             | nobody         | nobody
run           | -d --name last true | last      | "container":"last"  | --restart x true | --restart
wait          | last                | 0         | "exit_code":0       | nobody         | nobody
container ls  | -a                  | last      | "container":"last"  | -f odd=1       | odd
container prune |                   | last      | ["last"]            | extra          | extra
up            |                     | shop-a    | "container":"shop-a" | -f nothing    | nothing
diff          |                     |           | [                   | -f nothing     | nothing
rm            | -f shop-a           | shop-a    | ["shop-a"]          | -f nobody      | nobody
down          |                     | shop-b    | "container":"shop-b" | -f nothing    | nothing
node update   | --label-add a=b n1  | a=b       | "a":"b"             | nobody         | nobody
service create | --name job --update-monitor 0s -- sh main | job | ["job"] | --replicas x -- true | --replicas
service ls    |                     | 1/1       | "running":1         | extra          | extra
service ps    | job                 | job-1-    | "node":"n1"         | nobody         | nobody
service update | -d job -- sh -e talk | job     | ["job"]             | --env-rm A job | --env-rm
service scale | job=1               | job       | ["job"]             | job            | SERVICE=N
service logs  | job                 | said      | "text":"said"       | nobody         | nobody
service rollback | -d job           | job       | ["job"]             | nobody         | nobody
service inspect | job               | previous  | "version":2         | nobody         | nobody
service rm    | job                 | job       | "removed":["job"]   | nobody         | nobody
node update   | --label-rm a n1     |           | "labels":{}         | --label-rm b n1 | no label
build         | -q -t app .         | sha256:   | "names":["app"]     | nothing        | nothing
tag           | app two             |           | "image":"two:latest" | nothing two   | nothing
images        |                     | two       | "repository":"two"  | Upper          | Upper
image ls      | app                 | latest    | "tag":"latest"      | -f odd=1       | odd
image inspect | app                 | RepoTags  | "two:latest"        | nothing        | nothing
save          | -o app.tar app      |           | ["app:latest"]      | nothing        | nothing
rmi           | app                 | Untagged  | ["app:latest"]      | nothing        | nothing
image rm      | two                 | Deleted   | "deleted":["sha256: | nothing        | nothing
load          | -q -i app.tar       | app:latest | ["app:latest"]     | -i main        | main
image prune   | --all               | Deleted   | ["app:latest"]      | extra          | extra
system df     |                     | content   | "cache":"build"     | extra          | extra
system prune  | -f                  | reclaimed | "reclaimed_bytes"   | extra          | extra
kv put        | colour blue         | 1         | "revision":1        | .dvs/a b       | .dvs/
kv get        | --prefix col        | blue      | "value":"blue"      |                | KEY
cluster update | --lost-after 1m    | 60s       | "lost_after_seconds":60 | --lost-after x | --lost-after
cluster backup | saved              |           | "file":"saved"      | no/such        | no
kv rm         | colour              |           | ["colour"]          | .dvs/a         | .dvs/
cluster restore | saved             | Term      | "term"              | main           | main
cluster status |                    | 60s       | "key_bytes":138     | extra          | extra
secret create | key main            | key       | "created":["key"]   | key nothing    | nothing
secret ls     |                     | key       | "name":"key"        | extra          | extra
secret inspect | key                | bytes     | "name":"key"        | nothing        | nothing
secret rm     | key                 | key       | "removed":["key"]   | nothing        | nothing
config create | site main           | site      | "created":["site"]  | a/b main       | a/b
config ls     |                     | site      | "name":"site"       | extra          | extra
config inspect | site               | content   | "name":"site"       | nothing        | nothing
config rm     | site                | site      | "removed":["site"]  | nothing        | nothing
lock          | door echo inside    | inside    | -                   | --ttl 0 door true | time to live
node stop     | --all               | n2        | ["n1","n2"]         | nobody         | nobody
"#;
/// They need a terminal (`detached.rs`, `terminals.rs`), other hosts (`cluster`), or a registry or a
/// runnable image (`images.rs`), or a client (`web.rs`, `docker.rs`).
const ELSEWHERE: [&str; 18] = [
    "web",
    "system service",
    "copies promote",
    "volume update",
    "kv watch",
    "cluster recover",
    "attach",
    "node add",
    "node token",
    "node join",
    "node rm",
    "node leave",
    "node rotate",
    "pull",
    "push",
    "login",
    "logout",
    "commit",
];

fn rows() -> impl Iterator<Item = [&'static str; 6]> {
    SESSION
        .trim()
        .lines()
        .map(|row| row.split('|').map(str::trim).collect::<Vec<_>>().try_into().unwrap())
}

mod smoke {
    use super::*;

    #[test]
    fn every_command_has_its_three_forms() {
        needs_containers!();
        for as_json in [false, true] {
            let world = World::new();
            fs::write(world.work().join("main"), "exec sleep 1000").unwrap();
            fs::write(world.work().join("talk"), "echo said; exec sleep 1000").unwrap();
            let project = "{name: shop, services: {a: {command: sh main}, b: {command: sh main}}}";
            fs::write(world.work().join("dvs.yaml"), project).unwrap();
            fs::write(world.work().join("Dockerfile"), "FROM scratch\nCOPY main /").unwrap();
            for [command, good, text, json, bad, error] in rows() {
                let run = |arguments: &str| {
                    let line = format!("{command} {arguments}");
                    println!("dvs {line}");
                    world.output(&line.split_whitespace().collect::<Vec<_>>())
                };
                run(bad).complains(125, &[error]);
                if as_json && json != "-" {
                    let ran = run(&format!("--json {good}"));
                    let values = serde_json::Deserializer::from_str(ran.good())
                        .into_iter::<serde_json::Value>();
                    let compact: String = values.map(|value| value.unwrap().to_string()).collect();
                    assert!(compact.contains(json), "{json} in {compact}");
                } else {
                    let ran = run(good);
                    assert!(ran.good().contains(text), "{text} in {ran:?}");
                }
            }
            fs::remove_dir_all(world.state_folder().join("images")).unwrap();
            fs::remove_file(world.state_folder().join("keys-n1")).unwrap();
            fs::remove_dir_all(world.state_folder().join("secret-keys-1")).unwrap();
            world.nothing_left();
        }
    }

    #[test]
    fn no_command_is_left_out() {
        let world = World::new();
        world.output(&["man", "."]).good();
        let command = |page: &String| {
            Some(page.rsplit_once("/dvs-")?.1.strip_suffix(".1")?.replace('-', " "))
                .filter(|it| !it.contains('/'))
        };
        let pages: Vec<String> =
            crate::world::files(&world.work()).iter().filter_map(command).collect();
        let is_group =
            |page: &str| pages.iter().any(|other| other.starts_with(&format!("{page} ")));
        let commands: BTreeSet<&str> = pages
            .iter()
            .map(String::as_str)
            .filter(|page| !is_group(page))
            // The other verbs share their grammar and code with the short spelling.
            .filter(|page| {
                page.strip_prefix("container ").is_none_or(|verb| ["ls", "prune"].contains(&verb))
            })
            .filter(|page| {
                page.strip_prefix("image ")
                    .is_none_or(|verb| ["ls", "rm", "inspect", "prune"].contains(&verb))
            })
            .collect();
        assert_eq!(commands, rows().map(|row| row[0]).chain(ELSEWHERE).collect());
    }
}
