//! The load of `bench/src/consensus.rs`, through etcd's gRPC interface.

use crate::grpc::Plain;
use anyhow::{Result, ensure};
use bytes::Bytes;
use http::uri::PathAndQuery;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tonic::transport::Channel;

const KEYS: u64 = 1000;
const DURATION: Duration = Duration::from_secs(3);
/// etcd drops a put that reaches a dead leader, so it is repeated at this interval.
const RETRY: Duration = Duration::from_millis(25);

async fn put(channel: &Channel, number: u64) -> Result<()> {
    // A PutRequest in protobuf: field 1 is a key of 8 bytes, and field 2 a value of 256.
    let message = [
        &b"\x0a\x08"[..],
        format!("key{:05}", number % KEYS).as_bytes(),
        b"\x12\x80\x02",
        &[7; 256],
    ]
    .concat();
    let mut grpc = tonic::client::Grpc::new(channel.clone());
    grpc.ready().await?;
    grpc.unary(
        tonic::Request::new(Bytes::from(message)),
        PathAndQuery::from_static("/etcdserverpb.KV/Put"),
        Plain,
    )
    .await?;
    Ok(())
}

/// Prints the microseconds for each put. With a victim, kills it and prints the milliseconds until the next commit.
pub(crate) fn load(url: &str, outstanding: u64, victim: Option<&str>) -> Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let channel = Channel::from_shared(url.to_owned())?.tcp_nodelay(true).connect().await?;
        put(&channel, 0).await?;
        let figure = match victim {
            Some(pid) => failover(&channel, pid).await?,
            None => throughput(&channel, outstanding).await?,
        };
        println!("{figure}");
        Ok(())
    })
}

async fn failover(channel: &Channel, pid: &str) -> Result<f64> {
    ensure!(
        std::process::Command::new("kill").args(["-9", pid]).status()?.success(),
        "kill failed"
    );
    let start = Instant::now();
    while !matches!(tokio::time::timeout(RETRY, put(channel, 0)).await, Ok(Ok(()))) {
        ensure!(start.elapsed() < 10 * DURATION, "etcd elects no leader");
    }
    Ok(start.elapsed().as_secs_f64() * 1e3)
}

async fn throughput(channel: &Channel, outstanding: u64) -> Result<f64> {
    let start = Instant::now();
    let chain = |first, channel| async move {
        let mut count = 0;
        while start.elapsed() < DURATION {
            put(&channel, first + count * outstanding).await?;
            count += 1;
        }
        Ok(count)
    };
    let chains: JoinSet<_> = (0..outstanding).map(|first| chain(first, channel.clone())).collect();
    let puts = chains.join_all().await.into_iter().sum::<Result<u64>>()?;
    Ok(start.elapsed().as_secs_f64() * 1e6 / puts as f64)
}
