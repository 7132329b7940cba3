//! What it costs that 4 KiB last: on the host, in the kept part of a container, which is a folder of the host, and in
//! the store that could take its place, redb with group commit. That one runs bare, without FUSE and without a server.

use crate::Bench;
use crate::figures::{Compare, Report, Series};
use anyhow::{Context, Result, ensure};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

/// Blocks of one run.
const COUNT: u32 = 800;

pub(crate) fn measure(bench: &Bench, rounds: u32, report: &mut Report) -> Result<()> {
    let folder = crate::programs::measurer(bench)?;
    let peers = crate::peers::program("redb", report);
    let dvs = |words: &[&str]| {
        let mut command = bench.dvs.dvs();
        command.args(words).current_dir(&folder);
        bench.pinned(command)
    };
    let compare = |report: &mut Report, (load, title): (&str, &str), writers: &str| {
        let count = COUNT.to_string();
        let bare = |program: &Path, words: &[&str]| {
            let mut command = Command::new(program);
            command.args(words).args(["store", load, writers, &count]).current_dir(&folder);
            bench.pinned(command)
        };
        let kept = ["exec", "box", "./measure", "inner", "store", "/var/tmp/store", load, writers];
        let mut ways = vec![
            ("native", bare(&folder.join("measure"), &["inner", "store"])),
            ("a detached container", dvs(&[&kept[..], &[&count]].concat())),
        ];
        if let Some(peers) = &peers {
            ways.push(("redb and chunk files, bare", bare(peers, &["redb", "chunks"])));
            ways.push(("redb alone, bare", bare(peers, &["redb", "alone"])));
        }
        let line = |(name, _): &(&str, _)| ((*name).to_owned(), Series::default(), None);
        let mut lines: Vec<_> = ways.iter().map(line).collect();
        for _ in 0..rounds {
            for ((_, command), (_, series, _)) in ways.iter_mut().zip(&mut lines) {
                series.0.push(output(command)?.trim().parse()?);
            }
        }
        report.group(&format!("{title}, {writers} at a time"), "µs", Compare::Ratio, lines);
        Ok(())
    };
    output(&mut dvs(&["node", "start"]))?;
    let outcome =
        output(&mut dvs(&["run", "-d", "--name", "box", "sleep", "86400"])).and_then(|_| {
            for load in
                [("new", "a new file of 4 KiB, synced"), ("rewrite", "4 KiB rewritten and synced")]
            {
                ["1", "8"]
                    .into_iter()
                    .try_for_each(|writers| -> Result<()> { compare(report, load, writers) })?;
            }
            output(&mut dvs(&["rm", "-f", "box"]))
        });
    output(&mut dvs(&["node", "stop", "--all", "--force"]))?;
    outcome.map(drop)
}

fn output(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Prints the microseconds for each of `count` durable blocks. `rewrites`: each writer has one file, else each block.
pub(crate) fn timed(folder: &Path, rewrites: bool, writers: u32, count: u32) -> Result<()> {
    std::fs::create_dir(folder)?;
    let write = |writer: u32| -> std::io::Result<()> {
        let create = |number: u32| File::create(folder.join(number.to_string()));
        let mut file = create(writer)?;
        for block in (writer..count).step_by(writers as usize) {
            if !rewrites && block != writer {
                file = create(block)?;
            }
            file.write_all_at(&[b'x'; 4096], 0)?;
            file.sync_data()?;
        }
        Ok(())
    };
    let started = Instant::now();
    std::thread::scope(|scope| {
        let all: Vec<_> = (0..writers).map(|writer| scope.spawn(move || write(writer))).collect();
        all.into_iter().try_for_each(|thread| thread.join().expect("it does not panic"))
    })?;
    println!("{:.1}", started.elapsed().as_secs_f64() * 1e6 / f64::from(count));
    Ok(std::fs::remove_dir_all(folder)?)
}
