//! The store that a file system could have in place of a folder: redb with group commit, in the writers' own process
//! and with nothing around it. It does what `dvs-bench store` does to files.

use anyhow::{Context, Result};
use redb::{Database, TableDefinition};
use std::io::Write;
use std::path::Path;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Instant;

/// By file: the number of its chunk, and content if it has none.
const FILES: TableDefinition<u32, (u32, &[u8])> = TableDefinition::new("files");
const BLOCK: [u8; 4096] = [b'x'; 4096];

/// A file has a new version. Who waits for that to last is told the chunk that it had before.
struct Change {
    file: u32,
    chunk: u32,
    done: Sender<Option<u32>>,
}

/// Prints the microseconds for each of `count` durable blocks. `rewrites`: each writer has one file, else each block.
pub(crate) fn timed(
    folder: &Path,
    has_chunks: bool,
    (rewrites, writers, count): (bool, u32, u32),
) -> Result<()> {
    std::fs::create_dir(folder)?;
    let database = Database::create(folder.join("metadata"))?;
    let (changes, queue) = channel();
    let write = |writer: u32, changes: Sender<Change>| -> Result<()> {
        let (done, answers) = channel();
        for chunk in (writer..count).step_by(writers as usize) {
            if has_chunks {
                let mut file = std::fs::File::create(folder.join(chunk.to_string()))?;
                file.write_all(&BLOCK)?;
                file.sync_data()?;
            }
            let file = if rewrites { writer } else { chunk };
            changes.send(Change { file, chunk, done: done.clone() }).ok().context("no commits")?;
            if let Some(old) = answers.recv()?.filter(|_| has_chunks) {
                std::fs::remove_file(folder.join(old.to_string()))?;
            }
        }
        Ok(())
    };
    let started = Instant::now();
    std::thread::scope(|scope| {
        let spawn = |(writer, changes)| scope.spawn(move || or_exit(write(writer, changes)));
        (0..writers).zip(std::iter::repeat(changes)).map(spawn).for_each(drop);
        or_exit(commit(&database, &queue, if has_chunks { &[] } else { &BLOCK }));
    });
    println!("{:.1}", started.elapsed().as_secs_f64() * 1e6 / f64::from(count));
    Ok(std::fs::remove_dir_all(folder)?)
}

/// One transaction for all that waits, until the writers are gone.
fn commit(database: &Database, queue: &Receiver<Change>, content: &[u8]) -> Result<()> {
    while let Ok(first) = queue.recv() {
        let transaction = database.begin_write()?;
        let mut table = transaction.open_table(FILES)?;
        let mut answers = Vec::new();
        for change in std::iter::once(first).chain(queue.try_iter()) {
            let old = table.insert(change.file, (change.chunk, content))?;
            answers.push((change.done, old.map(|old| old.value().0)));
        }
        drop(table);
        transaction.commit()?;
        answers.into_iter().try_for_each(|(done, old)| done.send(old))?;
    }
    Ok(())
}

/// The other threads would wait for one that has failed.
fn or_exit(result: Result<()>) {
    if let Err(error) = result {
        eprintln!("dvs-peers: {error:#}");
        std::process::exit(1);
    }
}
