//! Nodes that stay while a test speaks to them by one command after the other.

use super::World;
use serde_json::Value;
use std::process::{Child, Stdio};

/// A world with nodes that stay.
pub struct Cluster(pub World);

impl Cluster {
    pub fn new(count: &str) -> Cluster {
        Cluster::start(count, World::new())
    }

    /// See [`World::with_file_server`].
    pub fn with_file_server(count: &str) -> Cluster {
        Cluster::start(count, World::with_file_server())
    }

    fn start(count: &str, world: World) -> Cluster {
        world.output(&["node", "start", "--count", count]).good();
        Cluster(world)
    }

    /// Starts three nodes that act as if their hosts lacked a feature (`DVS_WITHOUT`).
    pub fn without(feature: &str, world: World) -> Cluster {
        Cluster::with_variable("DVS_WITHOUT", feature, world)
    }

    /// Starts three nodes with a variable in their environment.
    pub fn with_variable(name: &str, value: &str, world: World) -> Cluster {
        let mut start = world.dvs(&["node", "start", "--count", "3"]);
        start.env(name, value);
        super::finish(start).good();
        Cluster(world)
    }

    /// Starts nodes whose processes may each have `limit` descriptors.
    pub fn with_descriptor_limit(count: &str, limit: u64) -> Cluster {
        let world = World::with_file_server();
        super::finish(world.dvs_with_descriptor_limit(limit, &["node", "start", "--count", count]))
            .good();
        Cluster(world)
    }

    pub fn good(&self, words: &[&str]) -> String {
        self.0.output(words).good().to_owned()
    }

    pub fn complains(&self, words: &[&str], told: &[&str]) {
        self.0.output(words).complains(125, told);
    }

    /// A command with pipes to and from it.
    pub fn begin(&self, words: &[&str]) -> Child {
        let mut command = self.0.dvs(words);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().unwrap()
    }

    pub fn end(self) {
        self.good(&["node", "stop", "--all", "--force"]);
        self.0.nothing_left();
    }

    pub fn inspect(&self, name: &str) -> Value {
        self.0.output(&["inspect", name]).json()[0].clone()
    }
}
