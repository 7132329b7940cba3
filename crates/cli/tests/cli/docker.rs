//! Docker's own clients against `dvs system service`. The scenarios are the scripts in `tests/docker`.

use crate::world::scenario::scenario;

#[test]
fn the_docker_command_works_without_root() {
    scenario(&["../docker/cli", "rootless"]);
}

#[test]
fn compose_traefik_testcontainers_and_devcontainers_work_as_root() {
    scenario(&["../docker/tools"]);
}

#[test]
fn compose_traefik_testcontainers_and_devcontainers_work_without_root() {
    scenario(&["../docker/tools", "rootless"]);
}

mod claims {
    use super::*;

    #[test]
    fn the_docker_command_works() {
        scenario(&["../docker/cli"]);
    }

    #[test]
    fn labels_reach_nodes_copies_and_guests() {
        scenario(&["../docker/cluster"]);
    }
}

mod smoke {
    use crate::world::cluster::Cluster;
    use crate::world::{eventually, http_get};
    use std::os::unix::net::UnixStream;

    #[test]
    fn the_api_lists_a_container() {
        needs_containers!();
        let cluster = Cluster::new("1");
        cluster.good(&["run", "-d", "--name", "job", "--stop-timeout", "0", "sleep", "600"]);
        let socket = cluster.0.work().with_file_name("docker.sock");
        let mut server =
            cluster.begin(&["system", "service", &format!("unix://{}", socket.display())]);
        eventually("the server listens", || UnixStream::connect(&socket).is_ok());
        let reply = http_get(UnixStream::connect(&socket).unwrap(), "/containers/json", "");
        assert!(
            reply.starts_with("HTTP/1.1 200") && reply.contains(r#""Names":["/job"]"#),
            "{reply}"
        );
        server.kill().and_then(|()| server.wait()).unwrap();
        cluster.good(&["rm", "-f", "job"]);
        cluster.end();
    }
}
