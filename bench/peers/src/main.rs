//! Peers that are libraries. `dvs-bench ipc`, `link` and `store` start this program in turns with their own, if it was
//! built (`bench/run --peers`). Every figure is microseconds of one round trip, or of one block.
#![forbid(unsafe_code)]

mod etcd;
mod grpc;
mod iceoryx;
mod store;

use anyhow::{Result, bail};
use std::io::Read;
use std::path::Path;

/// Bytes of a message, and of its answer.
const SMALL: usize = 64;

fn main() -> Result<()> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["iceoryx2-client", folder, way, cpu] => iceoryx::client(Path::new(folder), way, cpu),
        ["iceoryx2-server", folder, way, id] => {
            iceoryx::server(Path::new(folder), way, id.parse()?)
        }
        ["grpc-client", folder, to, name] => grpc::client(Path::new(folder), to, name),
        ["etcd", url, outstanding, ref victim @ ..] => {
            etcd::load(url, outstanding.parse()?, victim.first().copied())
        }
        ["grpc-server", folder] => grpc::server(Path::new(folder)),
        ["redb", way, folder, load, writers, count] => {
            let load = (load == "rewrite", writers.parse()?, count.parse()?);
            store::timed(Path::new(folder), way == "chunks", load)
        }
        _ => bail!("this is started by dvs-bench; try: bench/run --peers ipc"),
    }
}

/// Ends this process when its standard input ends: no server outlives whoever started it.
fn end_with_input() {
    std::thread::spawn(|| {
        // An error is its end, too.
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        std::process::exit(0);
    });
}
