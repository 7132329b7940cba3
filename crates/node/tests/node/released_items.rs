//! Compiles only while every item that release b7b5f71e exported is importable under its path.

use dvs_node::protocol::Failure;
use std::path::Path;

#[expect(unused_imports, reason = "the imports are the test")]
mod root {
    use dvs_node::{
        FilesMoveError, FilesWelcome, Kept, MovableFiles, MovingFiles, connect_files, kept,
        missing_network,
    };
}

#[expect(unused_imports, reason = "the imports are the test")]
mod client {
    use dvs_node::client::{Client, check_hello, identify};
}

#[expect(unused_imports, reason = "the imports are the test")]
mod cluster {
    use dvs_node::cluster::{
        Ephemeral, ask_folders, connect_folders, free_names, start_again, start_member,
        start_staying,
    };
}

#[expect(unused_imports, reason = "the imports are the test")]
mod daemon {
    use dvs_node::daemon::{DaemonConfig, Inherited, run};
}

#[expect(unused_imports, reason = "the imports are the test")]
mod folders {
    use dvs_node::folders::{
        DOOR, Folders, MAX_NODES, OwnedFolder, RUN_VARIABLE, STATE_VARIABLE, Session, Surroundings,
        check_socket_path, container_folder, control_socket, fresh_number, leave_session,
        link_socket, number_file, own_uid, private_folder, reason, remove_tree,
    };
}

#[expect(unused_imports, reason = "the imports are the test")]
mod journal {
    use dvs_node::journal::{FORMAT_VARIABLE, VARIABLE, start, start_to_standard_error};
}

#[expect(unused_imports, reason = "the imports are the test")]
mod managing {
    use dvs_node::managing::{
        ContainerDetails, ContainerState, DetachedOptions, Event, FilesReport, Health,
        HealthOptions, MAX_LABELS, MAX_STOP_SECONDS, ManageRequest, ManageResponse, NewLimits,
        OutputPiece, RestartPolicy, STOP_SECONDS, UNSEEN_TERMINAL, Usage,
    };
}

#[expect(unused_imports, reason = "the imports are the test")]
mod membership {
    use dvs_node::membership::{DEFAULT_PORT, TOKEN_LIFE, create, join, resolve};
}

#[expect(unused_imports, reason = "the imports are the test")]
mod membership_store {
    use dvs_node::membership::store::{Identity, Store};
}

#[expect(unused_imports, reason = "the imports are the test")]
mod membership_token {
    use dvs_node::membership::token::Token;
}

#[expect(unused_imports, reason = "the imports are the test")]
mod names {
    use dvs_node::names::{check, made_up};
}

#[expect(unused_imports, reason = "the imports are the test")]
mod networks {
    use dvs_node::networks::{NetworkChange, create, created, remove};
}

#[expect(unused_imports, reason = "the imports are the test")]
mod protocol {
    use dvs_node::protocol::{
        ContainerInfo, ContainerOptions, EXIT_CANNOT_EXECUTE, EXIT_DVS, EXIT_KILLED,
        EXIT_NOT_FOUND, Ended, EndedHow, Failure, Hello, ImageOption, LinkInfo, MAGIC, MAX_NAME,
        MAX_SHARES, Move, MoveStep, NetworkOption, NodeInfo, NodeStatistics, PROTOCOL, Peer,
        ProcessInfo, ProgramOptions, Protocol, Publish, Published, Request, Response, ShareMode,
        ShareOption, Statistics, Subnet, Text, Ticket, WindowSize,
    };
}

#[expect(unused_imports, reason = "the imports are the test")]
mod shim {
    use dvs_node::shim::main;
}

#[expect(unused_imports, reason = "the imports are the test")]
mod snapshots {
    use dvs_node::snapshots::{Snapshot, all, describe, remove};
}

#[expect(unused_imports, reason = "the imports are the test")]
mod uplink {
    use dvs_node::uplink::{Begin, Begun, FarNode, Uplink, hear, run, say};
}

#[expect(unused_imports, reason = "the imports are the test")]
mod volumes {
    use dvs_node::volumes::{all, folder, make, remove};
}

#[expect(unused_imports, reason = "the imports are the test")]
mod wire {
    use dvs_node::wire::{MAX_DESCRIPTORS, MAX_FRAME, WireError, receive, send};
}

#[test]
fn the_store_functions_still_return_failures() {
    let state = tempfile::tempdir().unwrap();
    type Remove = fn(&Path, &str) -> Result<(), Failure>;
    let removers: [Remove; 3] =
        [dvs_node::volumes::remove, dvs_node::snapshots::remove, dvs_node::networks::remove];
    let mut failures = removers.map(|remove| remove(state.path(), "absent").unwrap_err()).to_vec();
    failures.push(dvs_node::snapshots::describe(state.path(), "absent").unwrap_err());
    for Failure { exit, message } in failures {
        assert_eq!(exit, 125);
        assert!(message.contains("is called absent"), "{message}");
    }
}
