//! A build on nodes of half a core each. A node's daemon, keeper and container are all within its
//! quota: the daemon is started in the node's cgroup, and what it makes lies below. Compile farms that
//! are installed do the same in the same cgroups, their servers included.

use crate::Bench;
use crate::farms::Farm;
use crate::figures::{Compare, Report, Series};
use crate::quota::{Hierarchy, on_nodes};
use anyhow::ensure;
use std::fmt::Write;
use std::path::Path;

pub(crate) fn measure(
    bench: &Bench,
    (files, most): (u32, u16),
    only: Option<&str>,
    rounds: u32,
    report: &mut Report,
) -> anyhow::Result<()> {
    let hierarchy = Hierarchy::find()?;
    let folder = bench.dvs.own_folder("work")?;
    write_source(&folder, files)?;
    let mut builders = vec![(Builder::Make, 1)];
    for nodes in 1..=most {
        builders.push((Builder::Dvs, nodes));
        if nodes > 1 {
            builders.extend(Farm::installed().into_iter().map(|farm| (Builder::Farm(farm), nodes)));
        }
    }
    let wanted = |(builder, nodes): &(Builder, u16)| {
        *builder == Builder::Make || only.is_none_or(|only| builder.title(*nodes).contains(only))
    };
    builders.retain(wanted);
    let mut builds: Vec<_> = builders.into_iter().map(|build| (build, Series::default())).collect();
    for _ in 0..rounds {
        for ((builder, nodes), series) in &mut builds {
            match one(bench, &hierarchy, &folder, *builder, *nodes) {
                Err(error) if matches!(builder, Builder::Farm(_)) => {
                    eprintln!("dvs-bench: {} is left out: {error:#}", builder.title(*nodes));
                    series.0.clear();
                }
                seconds => series.0.push(seconds?),
            }
        }
        builds.retain(|(_, series)| !series.0.is_empty());
    }
    let line = |((builder, nodes), series): ((Builder, u16), Series)| {
        let goal = match (builder, nodes) {
            (Builder::Dvs, 2) => Some("1.85"),
            (Builder::Dvs, 3) => Some("2.5"),
            _ => None,
        };
        (builder.title(nodes), series, goal)
    };
    let lines = builds.into_iter().map(line).collect();
    let title = format!("make of {files} C files; each node half a core, daemons included");
    report.group(&title, "s", Compare::SpeedUp, lines);
    Ok(())
}

/// Who builds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Builder {
    Make,
    Dvs,
    Farm(Farm),
}

impl Builder {
    fn title(self, nodes: u16) -> String {
        let name = match self {
            Builder::Make => return "plain make, one quota".to_owned(),
            Builder::Dvs => "dvs",
            Builder::Farm(farm) => farm.name(),
        };
        format!("{name}, {nodes} node{}", if nodes == 1 { "" } else { "s" })
    }
}

/// Seconds of one clean build.
fn one(
    bench: &Bench,
    hierarchy: &Hierarchy,
    folder: &Path,
    builder: Builder,
    nodes: u16,
) -> anyhow::Result<f64> {
    let clean = bench.dvs.native("make").args(["-s", "clean"]).current_dir(folder).status()?;
    ensure!(clean.success(), "make clean: {clean}");
    let make = ["make", "-s", &format!("-j{}", 2 * nodes)];
    match builder {
        Builder::Make => hierarchy.group(0, 1)?.time(bench, folder, &make),
        Builder::Dvs => on_nodes(bench, &hierarchy.nodes(nodes)?, folder, &make),
        Builder::Farm(farm) => {
            let groups = hierarchy.nodes(nodes)?;
            let groups: Vec<&Path> = groups.iter().map(|group| group.0.as_path()).collect();
            farm.build(bench, folder, &groups)
        }
    }
}

/// A program of many files, each of some weight, and its Makefile.
pub(crate) fn write_source(folder: &Path, files: u32) -> anyhow::Result<()> {
    let mut main = String::from("#include <stdio.h>\n");
    let mut sum = String::from("0");
    for index in 0..files {
        let mut text = String::from(
            "#include <stdio.h>\n#include <stdlib.h>\n#include <string.h>\n#include <unistd.h>\n\
             #include <math.h>\n#include <sys/types.h>\n#include <pthread.h>\n",
        );
        for function in 0..12 {
            writeln!(
                text,
                "int f{index}_{function}(int n, char *s) {{ int a[64]; for (int i = 0; i < 64; i++) \
                 a[i] = n * i + (int)strlen(s); for (int i = 0; i < n; i++) for (int j = 0; j < 64; \
                 j++) a[j] = a[(j * 7 + i) % 64] ^ (a[j] << (i % 5)) % {}; snprintf(s, 9, \"%d\", \
                 a[n % 64]); return a[3] > {function} ? atoi(s) : a[n % 64]; }}",
                index + 3
            )?;
        }
        writeln!(
            text,
            "int f{index}(void) {{ char s[16] = \"x\"; return f{index}_3(0, s) ? 1 : 1; }}"
        )?;
        std::fs::write(folder.join(format!("f{index}.c")), text)?;
        writeln!(main, "int f{index}(void);")?;
        write!(sum, "+f{index}()")?;
    }
    writeln!(main, "int main(void) {{ return printf(\"%d\\n\", {sum}) < 1; }}")?;
    std::fs::write(folder.join("main.c"), main)?;
    let makefile = "CC := gcc\nO := $(patsubst %.c,%.o,$(wildcard *.c))\n\
        prog: $O\n\tgcc -o $@ $O\n%.o: %.c\n\t$(CC) -O2 -c $<\nclean:\n\trm -f *.o prog\n";
    std::fs::write(folder.join("Makefile"), makefile)?;
    Ok(())
}
