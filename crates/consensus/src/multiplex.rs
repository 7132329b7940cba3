//! Concurrent calls over one byte stream, in the frames of [`dvs_api::coordination`].

use dvs_api::coordination::{HEADER_BYTES, parse_header, push_frame};
use dvs_api::sync::lock;
use futures_util::future::BoxFuture;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::{Semaphore, mpsc, oneshot};

/// Most unanswered calls on a connection.
pub(crate) const MAX_PENDING: usize = 16 << 10;
/// Most frames in one write.
const MAX_BATCH: usize = 256;

/// A connection of any kind.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A reply that is being computed.
pub type Reply = BoxFuture<'static, Vec<u8>>;
/// A request, and where its reply goes.
pub(crate) type Call = (Vec<u8>, oneshot::Sender<Vec<u8>>);

/// Answers calls, each in its own task, until the stream fails or `answer` refuses one.
pub async fn serve(
    stream: Box<dyn Stream>,
    answer: &(dyn Fn(Vec<u8>) -> io::Result<Reply> + Sync),
) -> io::Result<()> {
    let (reader, writer) = tokio::io::split(stream);
    let (replies, mut queue) = mpsc::channel(MAX_BATCH);
    let slots = Arc::new(Semaphore::new(MAX_PENDING));
    let mut reader = BufReader::new(reader);
    let read = async {
        loop {
            let slot = Arc::clone(&slots).acquire_owned().await;
            let (id, request) = read_frame(&mut reader).await?;
            let (reply, replies) = (answer(request)?, replies.clone());
            tokio::spawn(async move {
                // The caller may have disconnected.
                let _ = replies.send((id, reply.await)).await;
                drop(slot);
            });
        }
    };
    tokio::select! {
        result = read => result,
        result = write_frames(writer, &mut queue, Ok) => result,
    }
}

/// Sends queued calls and delivers their replies, until the stream or `check` fails.
pub(crate) async fn drive(
    stream: Box<dyn Stream>,
    calls: &mut mpsc::Receiver<Call>,
    check: &(dyn Fn() -> io::Result<()> + Sync),
) -> io::Result<()> {
    let (reader, writer) = tokio::io::split(stream);
    let pending: Mutex<BTreeMap<u64, oneshot::Sender<Vec<u8>>>> = Mutex::default();
    let mut reader = BufReader::new(reader);
    let read = async {
        loop {
            let (id, reply) = read_frame(&mut reader).await?;
            check()?;
            if let Some(caller) = lock(&pending).remove(&id) {
                // The caller may have timed out.
                let _ = caller.send(reply);
            }
        }
    };
    let mut id = 0;
    let register = |(request, caller): Call| {
        let mut pending = lock(&pending);
        if pending.len() >= MAX_PENDING {
            return Err(io::Error::other("too many calls are unanswered"));
        }
        id += 1;
        pending.insert(id, caller);
        Ok((id, request))
    };
    tokio::select! {
        result = read => result,
        result = write_frames(writer, calls, register) => result,
    }
}

async fn read_frame(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<(u64, Vec<u8>)> {
    let mut header = [0; HEADER_BYTES];
    reader.read_exact(&mut header).await?;
    let (id, length) = parse_header(header)?;
    let mut body = vec![0; length];
    reader.read_exact(&mut body).await?;
    Ok((id, body))
}

async fn write_frames<T>(
    mut writer: impl AsyncWrite + Unpin,
    queue: &mut mpsc::Receiver<T>,
    mut frame: impl FnMut(T) -> io::Result<(u64, Vec<u8>)>,
) -> io::Result<()> {
    let mut batch = Vec::new();
    while queue.recv_many(&mut batch, MAX_BATCH).await > 0 {
        let mut bytes = Vec::new();
        for item in batch.drain(..) {
            let (id, body) = frame(item)?;
            push_frame(&mut bytes, id, &body);
        }
        writer.write_all(&bytes).await?;
        writer.flush().await?;
    }
    Ok(())
}
