//! `dvs web`. The scenarios are the scripts in `tests/web`.

use crate::world::scenario::scenario;

#[test]
fn the_api_is_guarded_and_steers_the_nodes() {
    scenario(&["../web/api"]);
}

mod claims {
    use super::*;

    #[test]
    fn the_page_shows_a_migration_and_a_failover() {
        scenario(&["../web/page"]);
    }
}

mod long {
    use super::*;

    #[test]
    fn schemathesis_finds_no_server_error() {
        scenario(&["../web/schema"]);
    }
}

mod smoke {
    use crate::world::cluster::Cluster;
    use crate::world::{http_get, read_until};
    use std::net::TcpStream;

    #[test]
    fn the_api_lists_the_nodes_to_the_holder_of_its_token() {
        needs_containers!();
        let cluster = Cluster::new("2");
        let mut server = cluster.begin(&["web", "--listen", "127.0.0.1:0"]);
        let url = read_until(server.stdout.as_mut().unwrap(), "\n");
        let (address, token) =
            url.trim().trim_start_matches("http://").split_once("/#token=").unwrap();
        let nodes = |headers| http_get(TcpStream::connect(address).unwrap(), "/v1/nodes", headers);
        assert!(nodes("").starts_with("HTTP/1.1 401"));
        let authorization = format!("Authorization: Bearer {token}\r\n");
        let reply = nodes(&authorization);
        assert!(reply.starts_with("HTTP/1.1 200") && reply.contains(r#""n2""#), "{reply}");
        server.kill().and_then(|()| server.wait()).unwrap();
        cluster.end();
    }
}
