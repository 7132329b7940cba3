//! Containers declared in a file: `dvs up`, `down` and `diff`.
//!
//! `files` finds and reads the files, `yaml` parses each, `merge` combines them, and `compose` turns the result into
//! services. `survey` finds what the cluster has of them, `plan` compares the two, `request` resolves the new
//! containers with the engine, and `apply` carries one step out.

#![forbid(unsafe_code)]

mod apply;
mod compose;
mod deployed;
mod dotenv;
mod down;
mod field;
mod files;
mod images;
mod interpolation;
mod interruption;
mod merge;
mod ownership;
mod plan;
mod record;
mod request;
mod secrets;
mod survey;
mod up;
mod yaml;

pub use compose::Build;
pub use files::Files;
pub use plan::{Step, Todo};

use dvs_api::Failure;
use dvs_engine::images::PullPolicy;
use dvs_engine::{Caller, Engine};
use dvs_store::folders::OwnedFolder;
use std::cell::OnceCell;
use std::path::Path;

/// Runs the commands about one project.
pub struct Compose<'a> {
    engine: &'a Engine,
    /// Its directory becomes the project's when the files are read.
    caller: Caller,
    frontend: &'a dyn Frontend,
    /// What the cluster has of the project.
    survey: survey::Survey,
    /// Nothing may be changed.
    is_dry_run: bool,
    /// Held once the front end has detached.
    host_lock: OnceCell<OwnedFolder>,
}

impl<'a> Compose<'a> {
    /// Files are found relative to the caller's directory.
    pub fn new(engine: &'a Engine, caller: Caller, frontend: &'a dyn Frontend) -> Compose<'a> {
        Compose {
            engine,
            caller,
            frontend,
            survey: Default::default(),
            is_dry_run: false,
            host_lock: OnceCell::new(),
        }
    }
}

/// What compose leaves to the program that uses it.
pub trait Frontend {
    /// A step is complete.
    fn step_done(&self, step: &Todo) -> Result<(), Failure>;
    /// Waits until a changed service has settled, and returns what went wrong.
    fn await_service(&self, service: &dvs_api::service::Service)
    -> Result<Option<String>, Failure>;
    /// Keeps this process running if its user goes away. It is called at most once, before a change that only this
    /// process can undo.
    fn detach(&self) -> Result<(), Failure>;
    /// Whether the user has gone away.
    fn is_interrupted(&self) -> bool;
    /// Finds the mistakes in a build whose paths are relative to `directory`.
    fn check_build(&self, build: &Build, directory: &Path) -> Result<(), Failure>;
    /// Builds an image, on so many nodes.
    fn build(&self, build: &Build, directory: &Path, nodes: Option<u16>) -> Result<(), Failure>;
}

/// How containers are ended.
#[derive(Debug, Clone, Copy, Default)]
pub struct Ending {
    /// Containers that have left the file are removed.
    pub remove_orphans: bool,
    /// Seconds until a stopped container is killed. `None` is its own setting.
    pub timeout: Option<u32>,
}

/// The options of [`Compose::up`].
#[derive(Debug, Clone, Default)]
pub struct UpOptions {
    /// Only these services, and those that they depend on. If empty, all.
    pub services: Vec<String>,
    /// Containers are replaced although they are as described.
    pub force_recreate: bool,
    /// `true` builds images that exist, and `false` pulls the missing ones instead of building them.
    pub build: Option<bool>,
    /// Overrides each service's policy.
    pub pull: Option<PullPolicy>,
    /// How replaced containers and orphans end.
    pub ending: Ending,
}
