//! The file system: the same calls and programs on the host's own file system, in a container of one
//! node, at the home of three, and on another node of these. All in the same folder, which is shared with the container,
//! unless they are in its own `/tmp`.

use crate::Bench;
use crate::figures::{Compare, Report, Series};
use crate::programs::measurer;
use crate::scenario::{self, Figure};
use anyhow::{Context, ensure};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;
use std::process::{Command, Stdio};

/// Files of the source tree that is unpacked.
const TREE_FILES: u32 = 2_000;
/// C files of the build.
const BUILD_FILES: u32 = 24;
/// Files of the repository for `git status`.
const REPOSITORY_FILES: u32 = 20_000;
/// Bytes of the large file.
pub(crate) const LARGE: u64 = 1 << 30;

/// Where a command runs.
const SIDES: [(&str, &[&str]); 5] = [
    ("native", &[]),
    ("on the only node", &["--nodes", "1"]),
    ("on the only node with --file-server", &["--nodes", "1", "--file-server"]),
    ("at the home of three", &["--nodes", "3", "--place", "home"]),
    ("on another node of three", &["--nodes", "3", "--place", "spread"]),
];

/// A thing that is timed, and its goals at home and on another node.
struct Load {
    title: &'static str,
    /// Made anew before each run, for the shell.
    prepare: &'static str,
    /// What is timed, for the shell.
    command: &'static str,
    /// Runs before the one that counts: they fill the caches of whichever node gets that one.
    warming: u32,
    goals: [Option<&'static str>; 2],
    /// The same work for [`crate::floor`].
    floor: Option<&'static str>,
}

const UNPACK: &str = "exec tar -xf tree.tar -C unpacked";
const CARGO: &str = "cargo build with three libraries, the first in its container";
const FLOOR: &str = "a FUSE server that stores nothing";

const LOADS: [Load; 10] = [
    Load {
        title: "tar xf of 2,000 small files",
        prepare: "rm -rf unpacked; mkdir unpacked",
        command: UNPACK,
        warming: 0,
        goals: [Some("×3"), Some("×5")],
        floor: Some(UNPACK),
    },
    Load {
        title: "tar xf of the same into /tmp, where directories are leased",
        prepare: "cd ${TMPDIR:-/tmp}; rm -rf unpacked; mkdir unpacked",
        command: "exec tar -xf tree.tar -C ${TMPDIR:-/tmp}/unpacked",
        warming: 0,
        goals: [Some("×3"), Some("×5")],
        floor: Some(UNPACK),
    },
    Load {
        title: "make -j2 of 24 C files, warm",
        prepare: "make -s clean",
        command: "exec make -s -j2",
        warming: 4,
        goals: [Some("×1.15"), None],
        floor: None,
    },
    Load {
        title: "git status of 20,000 files, the first in its container",
        prepare: ":",
        command: "exec git --no-optional-locks -C repository status --porcelain",
        warming: 0,
        goals: [None, None],
        floor: None,
    },
    Load {
        title: "grep -r of 20,000 files, the first in its container",
        prepare: ":",
        command: "exec grep -rc --exclude-dir=.git file repository >/dev/null",
        warming: 0,
        goals: [None, None],
        floor: None,
    },
    Load {
        title: "import numpy, the first in its container",
        prepare: ":",
        command: "exec /usr/bin/python3 -c 'import numpy'",
        warming: 0,
        goals: [None, None],
        floor: None,
    },
    Load {
        title: "git status of 20,000 files, warm",
        prepare: "git -C repository status >/dev/null",
        command: "exec git --no-optional-locks -C repository status --porcelain",
        warming: 8,
        goals: [Some("×2"), Some("×2")],
        floor: None,
    },
    Load {
        title: "find of 20,000 files, warm",
        prepare: ":",
        command: "exec find repository -newer tree.tar -name nothing",
        warming: 8,
        goals: [None, None],
        floor: None,
    },
    Load {
        title: "sequential write of 1 GB",
        prepare: "rm -f large",
        command: "exec dd if=/dev/zero of=large bs=1M count=1024 status=none",
        warming: 0,
        goals: [Some("×1.67"), None],
        floor: None,
    },
    Load {
        title: "cached read of 1 GB",
        prepare: "test -f large || dd if=/dev/zero of=large bs=1M count=1024 status=none",
        command: "exec dd if=large of=/dev/null bs=1M status=none",
        warming: 4,
        goals: [Some("×1.11"), None],
        floor: Some("exec dd if=unpacked/large of=/dev/null bs=1M status=none"),
    },
];

/// Real projects, each after the line of shell that fetches it; what is timed needs no network.
const PROJECTS: [(&str, Load); 2] = [
    (
        "cargo new -q --vcs none project && cd project && cargo add -q semver@1 log@0.4 bitflags@2 && \
         mkdir .cargo && cargo vendor --respect-source-config >vendored && mv vendored .cargo/config.toml && \
         cp -r \"$(rustc --print sysroot)\"/bin \"$(rustc --print sysroot)\"/lib .",
        Load {
            title: CARGO,
            prepare: "rm -rf project/target",
            command: "cd project && CARGO_HOME=$PWD/home RUSTC=$PWD/bin/rustc exec bin/cargo build -q --offline",
            warming: 0,
            goals: [Some("×1.5"), Some("×2.5")],
            floor: None,
        },
    ),
    (
        "mkdir package && cd package && echo {} >package.json && \
         npm install --no-audit --no-omit-lockfile-registry-resolved --cache cache express@4",
        Load {
            title: "npm install of express",
            prepare: "rm -rf package/node_modules",
            command: "cd package && exec npm ci --silent --offline --no-audit --no-update-notifier --cache cache",
            warming: 0,
            goals: [Some("×1.5"), Some("×2.5")],
            floor: None,
        },
    ),
];

/// The figures of `volumes.sh`.
const VOLUMES: [Figure; 7] = [
    ("git", "volume of a detached container: first git status", "ms", Some("×1.1")),
    ("grep", "the same: first grep -r", "ms", Some("×1.1")),
    ("tar", "the same: tar xf", "ms", Some("×1.1")),
    ("sqlite delete", "the same: 2,000 SQLite inserts and reads, rollback journal", "ms", None),
    ("sqlite wal", "the same with a write-ahead log", "ms", None),
    ("pgbench", "the same: time per pgbench transaction, 4 clients", "µs", Some("×1.1")),
    ("replicas", "proportional memory of 20 Redis containers of one image", "MB", None),
];

/// Goals of the calls that [`crate::inner::Inner::Files`] times, at home and on another node.
fn goals_of_call(name: &str) -> [Option<&'static str>; 2] {
    match name {
        "stat" | "read 4 KiB" | "exec" => [Some("×1.2"), Some("×1.2")],
        "open and close" => [Some("×8"), Some("×8")],
        "open and close in an image" => [Some("×2"), Some("×2")],
        "create and unlink" | "create and unlink in /tmp" => [None, Some("100 µs")],
        _ => [None, None],
    }
}

pub(crate) fn measure(
    bench: &Bench,
    rounds: u32,
    only: Option<&str>,
    report: &mut Report,
) -> anyhow::Result<()> {
    let folder = measurer(bench)?;
    let wanted = |title: &str| only.is_none_or(|only| title.contains(only));
    if wanted("calls") {
        calls(bench, &folder, rounds, report)?;
    }
    if wanted("volumes") || LOADS.iter().any(|load| wanted(load.title)) {
        furnish(&folder)?;
    }
    if wanted("volumes") {
        let arguments = [rounds.to_string(), folder.display().to_string()];
        let rows = scenario::run(bench, "volumes", &arguments, report)?;
        scenario::tabulate(&rows, &VOLUMES, "dvs", Compare::Ratio, report)?;
    }
    let mut loads: Vec<&Load> = LOADS.iter().filter(|load| wanted(load.title)).collect();
    let numpy = Command::new("/usr/bin/python3").args(["-c", "import numpy"]).output();
    if !numpy.is_ok_and(|it| it.status.success()) {
        loads.retain(|load| !load.command.contains("numpy"));
        report.note("no figure for import numpy: install python3-numpy".to_owned());
    }
    for (fetch, load) in PROJECTS.iter().filter(|(_, load)| wanted(load.title)) {
        let fetched = Command::new("sh").args(["-c", fetch]).current_dir(&folder).output()?;
        if fetched.status.success() {
            loads.push(load);
        } else {
            let errors = String::from_utf8_lossy(&fetched.stderr);
            report.note(format!("no figure for {}: {}", load.title, errors.trim()));
        }
    }
    // Natively the compiler is in the page cache; a container reads it anew, but for its first build alone.
    let again = loads.iter().find(|load| load.title == CARGO).map(|load| Load {
        title: "cargo build with three libraries, warm",
        warming: 3,
        ..**load
    });
    for load in loads.into_iter().chain(&again) {
        let (mut series, mut floor) = (<[Series; SIDES.len()]>::default(), Series::default());
        for _ in 0..rounds {
            let runs = (load.warming + 1).to_string();
            if let Some(command) = load.floor {
                let last = |text: &str| text.lines().last()?.parse().ok();
                floor.0.push(on_nothing(bench, &folder, [command, &runs], last)?);
            }
            for ((_, options), series) in SIDES.iter().zip(&mut series) {
                let words = ["inner", "timed", load.prepare, load.command, &runs];
                let text = run(bench, &folder, options, false, &words)?;
                let value = text.lines().last().and_then(|line| line.parse().ok());
                series.0.push(value.with_context(|| format!("{}: {text}", load.title))?);
            }
        }
        let mut lines = lines(series, load.goals);
        if !floor.0.is_empty() {
            lines.push((FLOOR.to_owned(), floor, None));
        }
        report.group(load.title, "ms", Compare::Ratio, lines);
    }
    let _ = std::fs::remove_file(folder.join("large"));
    for name in ["repository", "unpacked", "tree", "project", "package"] {
        let _ = std::fs::remove_dir_all(folder.join(name));
    }
    Ok(())
}

fn calls(bench: &Bench, folder: &Path, rounds: u32, report: &mut Report) -> anyhow::Result<()> {
    let mut all: BTreeMap<String, [Series; SIDES.len()]> = BTreeMap::new();
    let mut floors = [
        ("create and unlink in /tmp", "./measure inner transient unpacked/new"),
        ("stat", "cd unpacked && ../measure inner stat calls/below/large"),
    ]
    .map(|(name, command)| (name, command, Series::default()));
    for _ in 0..rounds {
        let first = |text: &str| text.lines().next()?.split_once('\t')?.1.parse().ok();
        for (_, command, floor) in &mut floors {
            floor.0.push(on_nothing(bench, folder, [command, "1"], first)?);
        }
        for (index, (_, options)) in SIDES.iter().enumerate() {
            for line in run(bench, folder, options, true, &["inner", "files"])?.lines() {
                let Some((name, value)) = line.split_once('\t') else { continue };
                if let Some(series) = all.entry(name.to_owned()).or_default().get_mut(index) {
                    series.0.push(value.parse()?);
                }
            }
        }
    }
    for (name, series) in all {
        let title = format!("{name} (least of batches)");
        let mut lines = lines(series, goals_of_call(&name));
        if let Some((_, _, floor)) = floors.iter().find(|floor| floor.0 == name) {
            lines.push((FLOOR.to_owned(), floor.clone(), None));
        }
        report.group(&title, "µs", Compare::Ratio, lines);
    }
    Ok(())
}

fn lines(
    series: [Series; SIDES.len()],
    goals: [Option<&str>; 2],
) -> Vec<(String, Series, Option<&str>)> {
    let goals = [None, Some("×1.1"), goals[0], goals[0], goals[1]];
    let lines = SIDES.iter().zip(series).zip(goals);
    lines.map(|(((name, _), series), goal)| ((*name).to_owned(), series, goal)).collect()
}

/// A `figure` of what [`crate::floor`] prints for a command and its runs. The server sleeps or polls, whichever is faster.
fn on_nothing(
    bench: &Bench,
    folder: &Path,
    words: [&str; 2],
    figure: impl Fn(&str) -> Option<f64>,
) -> anyhow::Result<f64> {
    let ways: &[&[&str]] = if bench.pin.is_some() { &[&[]] } else { &[&[], &["--polls"]] };
    let mut least = f64::INFINITY;
    for way in ways {
        let mut command = bench.dvs.native("unshare");
        command.args(["--map-root-user", "--mount", "./measure", "inner", "floor"]);
        command.args(words).args(*way).current_dir(folder);
        let text = output(bench, command)?;
        least = least.min(figure(&text).with_context(|| format!("{FLOOR}: {text}"))?);
    }
    Ok(least)
}

/// Runs the measuring program on one of the sides. `placed`: it is itself to be on the other node,
/// not only the programs that it starts.
fn run(
    bench: &Bench,
    folder: &Path,
    options: &[&str],
    placed: bool,
    words: &[&str],
) -> anyhow::Result<String> {
    let mut command = if options.is_empty() {
        let mut command = bench.dvs.native("./measure");
        command.env("TMPDIR", folder);
        command
    } else {
        let mut command = bench.dvs.dvs();
        command.env_remove("TMPDIR").arg("run").args(options).arg("--");
        if placed {
            // The first program of a command stays at home; its child does not.
            command.args(["sh", "-c", "./measure \"$@\"; exit $?", "sh"]);
        } else {
            command.arg("./measure");
        }
        command
    };
    command.args(words).current_dir(folder);
    output(bench, command)
}

fn output(bench: &Bench, command: Command) -> anyhow::Result<String> {
    let output = bench.pinned(command).stdin(Stdio::null()).output()?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "measuring failed: {}: {errors}", output.status);
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Makes what the loads work on.
fn furnish(folder: &Path) -> anyhow::Result<()> {
    for number in 0..TREE_FILES {
        let below = folder.join(format!("tree/part{}/src", number % 40));
        std::fs::create_dir_all(&below)?;
        let text = "a line of a source file of the tree\n".repeat(number as usize % 200 + 1);
        std::fs::write(below.join(format!("file{number}.c")), text)?;
    }
    for number in 0..REPOSITORY_FILES {
        let below = folder.join(format!("repository/folder{}/part{}", number % 20, number % 100));
        std::fs::create_dir_all(&below)?;
        std::fs::write(below.join(format!("file{number}")), format!("file {number}\n"))?;
    }
    let mut rules = String::from("all: program\nOBJECTS =");
    let mut main = String::from("#include <stdio.h>\n");
    let mut sum = String::from("0");
    for number in 0..BUILD_FILES {
        let text = format!(
            "#include <stdio.h>\n#include <stdlib.h>\n#include <string.h>\n\
             int f{number}(int n) {{ char b[64]; snprintf(b, sizeof b, \"%d\", n); return atoi(b) + {number}; }}\n"
        );
        std::fs::write(folder.join(format!("unit{number}.c")), text)?;
        let _ = write!(rules, " unit{number}.o");
        let _ = writeln!(main, "int f{number}(int);");
        let _ = write!(sum, " + f{number}(1)");
    }
    let _ = writeln!(main, "int main(void) {{ printf(\"%d\\n\", {sum}); return 0; }}");
    std::fs::write(folder.join("main.c"), main)?;
    rules.push_str(
        " main.o\nprogram: $(OBJECTS)\n\tcc -o $@ $(OBJECTS)\n%.o: %.c\n\tcc -O1 -c -o $@ $<\n\
         clean:\n\trm -f *.o program\n",
    );
    std::fs::write(folder.join("Makefile"), rules)?;
    // Without that setting git reads all files where their inode numbers are others.
    let script = "tar -cf tree.tar tree && cd repository && git init -q . && \
                  git config core.checkStat minimal && sleep 1 && git add . && \
                  git -c user.name=n -c user.email=e commit -q -m all";
    let status = Command::new("sh").args(["-c", script]).current_dir(folder).status()?;
    ensure!(status.success(), "cannot make the trees: {status} (are tar and git there?)");
    ensure!(LARGE == 1024 << 20, "the large file is what dd writes");
    Ok(())
}
