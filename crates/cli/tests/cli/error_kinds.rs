//! Errors of the control API have a kind, and clients that do not ask for kinds get plain failures.

use crate::world::World;
use dvs_api::client::{Client, control_socket};
use dvs_api::manage::ManageRequest;
use dvs_api::protocol::{Hello, Request, Response};
use dvs_api::{ErrorKind, wire};
use dvs_store::folders::Folders;
use std::os::unix::net::UnixStream;

#[test]
fn errors_have_kinds_only_for_clients_that_ask() {
    needs_containers!();
    let world = World::new();
    world.output(&["node", "start"]).good();
    world.output(&["run", "-d", "--name", "web", "--", "sleep", "600"]).good();
    let folders = Folders { run: world.run_folder(), state: world.state_folder() };
    let node = folders.live_nodes().remove(0);

    let client = Client::connect(&node).unwrap();
    let kind = |request| client.call(&Request::Manage(request)).unwrap_err().kind;
    let remove = |name: &str| ManageRequest::Remove { name: name.into(), force: false };
    let rename = |to: &str| ManageRequest::Rename { name: "web".into(), to: to.into() };
    assert_eq!(kind(remove("absent")), ErrorKind::NotFound);
    assert_eq!(kind(remove("web")), ErrorKind::Conflict);
    assert_eq!(kind(rename("web")), ErrorKind::Conflict);
    assert_eq!(kind(rename("a b")), ErrorKind::InvalidInput);

    let released = UnixStream::connect(control_socket(&node)).unwrap();
    wire::send(&released, &Hello::ours(), &[]).unwrap();
    wire::receive::<Hello>(&released).unwrap();
    wire::send(&released, &Request::Manage(remove("absent")), &[]).unwrap();
    let (response, _) = wire::receive::<Response>(&released).unwrap();
    assert!(matches!(response, Response::Failed(_)), "{response:?}");

    world.output(&["rm", "-f", "web"]).good();
    world.output(&["node", "stop", "--all"]).good();
    assert_eq!(kind(remove("web")), ErrorKind::Unavailable);
    world.nothing_left();
}
