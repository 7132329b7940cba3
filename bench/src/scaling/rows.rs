//! The workloads.

use clap::ValueEnum;

/// One workload. It has one worker for each host, or two for a build.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Row {
    /// xargs -P.
    Xargs,
    /// pytest -n.
    Pytest,
    /// Lua 5.4, make -j.
    Lua,
    /// redis, make -j.
    Redis,
    /// regex, `serde_json` and five smaller crates, cargo build -j.
    Cargo,
    /// 24 times import numpy, pytest.
    Imports,
    /// multiprocessing.Pool.
    Pool,
    /// `ProcessPoolExecutor`.
    Executor,
    /// joblib.
    Joblib,
    /// Forked Perl workers.
    Perl,
    /// A serial job, against --place home.
    Configure,
    /// A pool with tasks of 100 µs, against --place home.
    Chatty,
}

/// What a workload runs on.
#[derive(Debug, Clone, Copy)]
pub(super) enum Input {
    /// `tasks.py`, with a module that it needs.
    Python(&'static str),
    /// `tasks.pl`.
    Perl,
    /// A source tree: the name of its folder, and its Debian source package.
    Source(&'static str, &'static str),
    /// The package of `crates.sh`.
    Crates,
}

const REDIS: Input = Input::Source("redis", "redis");

impl Row {
    /// Its title, its input and its shell command, which finds the number of hosts in `WORKERS`.
    pub(super) fn describe(self) -> (&'static str, Input, &'static str) {
        let pools = Input::Python("multiprocessing");
        match self {
            Row::Xargs => {
                ("xargs -P", Input::Perl, "seq 24 | xargs -P$WORKERS -n1 perl tasks.pl one")
            }
            Row::Pytest => {
                ("pytest -n", Input::Python("xdist"), "python3 -m pytest -q -n$WORKERS tasks.py")
            }
            Row::Lua => (
                "Lua 5.4, make -j",
                Input::Source("lua", "lua5.4"),
                r#"make -s -j$((2 * WORKERS)) -C src all SYSCFLAGS=-DLUA_USE_POSIX CC="${COMPILER:-gcc}" && src/lua -v"#,
            ),
            Row::Redis => (
                "redis, make -j",
                REDIS,
                r#"make -s -j$((2 * WORKERS)) MALLOC=libc CC="${COMPILER:-gcc}" && src/redis-server --version"#,
            ),
            Row::Cargo => (
                "cargo build -j",
                Input::Crates,
                "cargo build -q --offline -j$((2 * WORKERS)) && target/debug/sample",
            ),
            Row::Imports => (
                "24 × import numpy, pytest",
                Input::Python("numpy, pytest"),
                "seq 24 | xargs -P$WORKERS -n1 python3 -c 'import numpy, pytest'",
            ),
            Row::Pool => ("multiprocessing.Pool", pools, "python3 tasks.py pool"),
            Row::Executor => ("ProcessPoolExecutor", pools, "python3 tasks.py executor"),
            Row::Joblib => ("joblib", Input::Python("joblib"), "python3 tasks.py joblib"),
            Row::Perl => ("forked Perl workers", Input::Perl, "perl tasks.pl fork"),
            Row::Configure => {
                ("./configure of jemalloc", REDIS, "cd deps/jemalloc && sh configure")
            }
            Row::Chatty => ("Pool with tasks of 100 µs", pools, "python3 tasks.py chatty"),
        }
    }

    /// It cannot gain, and is compared with `--place home`.
    pub(super) fn is_guard(self) -> bool {
        matches!(self, Row::Configure | Row::Chatty)
    }

    /// icecc can run it too.
    pub(super) fn is_build(self) -> bool {
        matches!(self, Row::Lua | Row::Redis)
    }
}
