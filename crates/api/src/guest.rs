//! The kinds of guest system, and the options that only some of them have.

use crate::protocol::{ProgramOptions, Text};
use serde::{Deserialize, Serialize};

/// Most instances of one command.
pub const MAX_INSTANCES: u16 = 1024;

/// The environment entry that marks a [Linux tool](ProgramOptions::mark_as_tool).
const TOOL: &str = "DVS_TOOL=1";
/// The one that marks a [built-in tool](ProgramOptions::mark_as_built_in).
const BUILT_IN: &str = "DVS_BUILT_IN=1";

/// A virtual operating system: what runs inside a container's sandbox.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Vos {
    /// Unmodified Linux programs on the host's kernel.
    #[default]
    Linux,
    /// WebAssembly modules.
    Wasi,
    /// Linux programs on a User-Mode Linux kernel.
    Uml,
    /// One static program that uses only the DVK.
    Native,
}

impl Vos {
    /// Every kind.
    pub const ALL: &[Vos] = &[Vos::Linux, Vos::Wasi, Vos::Uml, Vos::Native];

    /// Whether its programs see a Linux file tree. The others get only the folders and variables that are named.
    #[must_use]
    pub fn has_linux_tree(self) -> bool {
        matches!(self, Vos::Linux | Vos::Uml)
    }

    /// The value of `--vos`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Vos::Linux => "linux",
            Vos::Wasi => "wasi",
            Vos::Uml => "uml",
            Vos::Native => "native",
        }
    }
}

/// A block device of a uml guest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Disk {
    /// The name of the volume that holds it.
    pub name: String,
    /// Its size.
    pub bytes: u64,
}

impl ProgramOptions {
    /// Makes this a Linux program in the sandbox, whatever the container's guest. `dvs cp` and health checks do so.
    /// The mark is an environment entry because the layout of this struct is fixed.
    pub fn mark_as_tool(&mut self) {
        self.environment.push(Text::from(TOOL));
    }

    /// Makes this a tool that `dvs` itself implements, so the image needs no such program. A container that an earlier
    /// release started ignores the mark, and runs the image's program with the same arguments.
    pub fn mark_as_built_in(&mut self) {
        self.environment.extend([TOOL, BUILT_IN].map(Text::from));
    }

    /// Whether [`ProgramOptions::mark_as_built_in`] was called.
    #[must_use]
    pub fn is_built_in(&self) -> bool {
        self.is_tool() && self.environment.iter().any(|entry| entry.0 == BUILT_IN.as_bytes())
    }

    /// Whether [`ProgramOptions::mark_as_tool`] was called.
    #[must_use]
    pub fn is_tool(&self) -> bool {
        self.environment.iter().any(|entry| entry.0 == TOOL.as_bytes())
    }
}
