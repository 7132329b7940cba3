//! OCI images. The scenarios are the scripts in `tests/images`, which drive registries and other image tools.

use crate::world::scenario::scenario;

#[test]
fn images_pass_between_dvs_and_other_tools() {
    scenario(&["registries"]);
}

#[test]
fn credentials_reach_only_their_registry() {
    scenario(&["credentials"]);
}

#[test]
fn faults_leave_the_store_whole() {
    scenario(&["faults"]);
}

#[test]
fn containers_follow_their_image() {
    scenario(&["running"]);
}

#[test]
fn rootless_containers_follow_their_image() {
    scenario(&["running", "rootless"]);
}

#[test]
fn pid_1_behaves() {
    scenario(&["init"]);
}

#[test]
fn pid_1_behaves_rootless() {
    scenario(&["init", "rootless"]);
}

#[test]
fn nodes_share_pid_1() {
    scenario(&["init-nodes"]);
}

#[test]
fn nodes_share_pid_1_rootless() {
    scenario(&["init-nodes", "rootless"]);
}

#[test]
fn a_host_socket_is_mounted() {
    scenario(&["sockets"]);
}

#[test]
fn a_host_socket_is_mounted_rootless() {
    scenario(&["sockets", "rootless"]);
}

#[test]
fn dockerfiles_are_built_rootless() {
    scenario(&["building", "rootless"]);
}

mod claims {
    use super::*;

    #[test]
    fn dockerfiles_are_built() {
        scenario(&["building"]);
    }

    #[test]
    fn a_project_of_images_runs_on_three_hosts() {
        scenario(&["project"]);
    }
}

mod cluster {
    use super::*;

    #[test]
    fn a_rootless_project_of_images_runs_on_three_hosts() {
        scenario(&["project", "rootless"]);
    }
}

mod long {
    use super::*;

    #[test]
    fn dockerfiles_give_the_images_of_buildkit() {
        scenario(&["buildkit"]);
    }
}

mod smoke {
    use crate::world::{World, finish};
    use std::fs;
    use std::process::Command;

    #[test]
    fn an_image_is_built_and_runs() {
        needs_containers!();
        let world = World::new();
        let mut compile = Command::new("cc");
        compile.args([
            "-Os",
            "-static",
            "-nostdlib",
            "-fno-builtin",
            "-fno-stack-protector",
            "-o",
            "box",
        ]);
        compile
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cli/compat/box.c"))
            .current_dir(world.work());
        finish(compile).good();
        let dockerfile = r#"FROM scratch
            COPY box /
            RUN ["/box", "put", "/greeting", "hello"]
            CMD ["/box", "cat", "/greeting"]"#;
        fs::write(world.work().join("Dockerfile"), dockerfile).unwrap();
        world.output(&["build", "-q", "-t", "app", "."]).good();
        assert_eq!(world.run(&["--pull", "never", "--image", "app"]).good(), "hello\n");
    }
}
