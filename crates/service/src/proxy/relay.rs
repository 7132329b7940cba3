//! Copies between the two ends of a connection. Half-closes pass through, and a failure becomes a reset.

use bytes::{Bytes, BytesMut};
use dvs_sys::socket::{finish_at_close, reset_at_close};
use std::future::poll_fn;
use std::io;
use std::os::fd::BorrowedFd;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::time::timeout;

/// Reads grow from the first size to the second while they fill their buffer.
const MIN_CHUNK: usize = 4 << 10;
pub(super) const MAX_CHUNK: usize = 64 << 10;
/// After a write to an end has failed, what that end had sent may take this long to be passed on.
const LINGER: Duration = Duration::from_secs(5);
/// After the replica has closed, a client that sends nothing for this long is dropped. It would count as load for ever.
const HALF_CLOSED_TIMEOUT: Duration = Duration::from_secs(60);

/// A socket or a stream of a link, with a guard that lives as long as the connection.
pub(super) struct End(Input, Output, Box<dyn Send>);

enum Input {
    Socket(OwnedReadHalf, usize),
    Stream(h2::RecvStream),
}

enum Output {
    Socket(WriteHalf),
    Stream(h2::SendStream<Bytes>),
}

/// Unlike tokio's, it does not send FIN when dropped. That would pass off half an answer as a whole one.
struct WriteHalf(Option<OwnedWriteHalf>);

impl Drop for WriteHalf {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(OwnedWriteHalf::forget);
    }
}

/// The TCP options of a relayed socket. They fail harmlessly on a Unix socket.
pub(super) fn set_options(socket: BorrowedFd<'_>) {
    let _ = socket2::SockRef::from(&socket).set_tcp_nodelay(true);
    reset_at_close(socket);
}

impl End {
    /// An accepted socket, which has its listener's options.
    pub(super) fn client(socket: TcpStream, guard: Box<dyn Send>) -> End {
        let (input, output) = socket.into_split();
        End(Input::Socket(input, MIN_CHUNK), Output::Socket(WriteHalf(Some(output))), guard)
    }

    /// A [prepared](super::prepare) socket.
    pub(super) fn socket(socket: std::net::TcpStream, guard: Box<dyn Send>) -> io::Result<End> {
        Ok(End::client(TcpStream::from_std(socket)?, guard))
    }

    pub(super) fn stream(
        input: h2::RecvStream,
        output: h2::SendStream<Bytes>,
        guard: Box<dyn Send>,
    ) -> End {
        End(Input::Stream(input), Output::Stream(output), guard)
    }
}

impl Input {
    async fn read(&mut self) -> io::Result<Option<Bytes>> {
        match self {
            Input::Socket(socket, size) => {
                // An idle connection holds no buffer.
                poll_fn(|context| socket.as_ref().poll_read_ready(context)).await?;
                let mut buffer = BytesMut::with_capacity(*size);
                let length = socket.read_buf(&mut buffer).await?;
                *size = (4 * length).clamp(MIN_CHUNK, MAX_CHUNK);
                Ok((length > 0).then(|| buffer.freeze()))
            }
            Input::Stream(stream) => {
                let data = stream.data().await.transpose().map_err(io::Error::other)?;
                stream
                    .flow_control()
                    .release_capacity(data.as_ref().map_or(0, Bytes::len))
                    .map_err(io::Error::other)?;
                Ok(data)
            }
        }
    }
}

impl Output {
    /// `None` ends this direction.
    async fn write(&mut self, data: Option<Bytes>) -> io::Result<()> {
        match (self, data) {
            (Output::Socket(WriteHalf(None)), _) => Err(io::ErrorKind::NotConnected.into()),
            (Output::Socket(WriteHalf(Some(socket))), Some(data)) => socket.write_all(&data).await,
            (Output::Socket(WriteHalf(Some(socket))), None) => {
                finish_at_close(socket.as_ref());
                socket.shutdown().await
            }
            (Output::Stream(stream), Some(mut data)) => {
                stream.reserve_capacity(data.len());
                while !data.is_empty() {
                    match stream.capacity().min(data.len()) {
                        0 => poll_fn(|context| stream.poll_capacity(context))
                            .await
                            .ok_or(io::ErrorKind::BrokenPipe)?
                            .map(drop),
                        room => stream.send_data(data.split_to(room), false),
                    }
                    .map_err(io::Error::other)?;
                }
                Ok(())
            }
            (Output::Stream(stream), None) => {
                stream.send_data(Bytes::new(), true).map_err(io::Error::other)
            }
        }
    }
}

/// What both directions know of one end.
#[derive(Default)]
struct Status {
    was_reset: AtomicBool,
    has_sent: AtomicBool,
}

/// Runs until both directions have ended, or one end fails.
pub(super) async fn join(client: End, replica: End) -> io::Result<()> {
    let (
        End(mut from_client, mut to_client, _client),
        End(mut from_replica, mut to_replica, _replica),
    ) = (client, replica);
    let [client, replica] = &<[Status; 2]>::default();
    let mut forward = pin!(copy(&mut from_client, &mut to_replica, client, replica));
    let mut back = pin!(copy(&mut from_replica, &mut to_client, replica, client));
    let ended = tokio::select! {
        ended = &mut forward => if ended? { back.await } else { timeout(LINGER, back).await? },
        ended = &mut back => {
            let limit = if ended? { HALF_CLOSED_TIMEOUT } else { LINGER };
            loop {
                client.has_sent.store(false, Relaxed);
                match timeout(limit, &mut forward).await {
                    Err(_) if client.has_sent.load(Relaxed) => {}
                    ended => break ended?,
                }
            }
        }
    };
    ended.map(drop)
}

/// Copies one direction. Returns false if the receiver has failed, and an error if the sender has.
async fn copy(
    input: &mut Input,
    output: &mut Output,
    sender: &Status,
    receiver: &Status,
) -> io::Result<bool> {
    loop {
        let data = input.read().await?;
        let is_last = data.is_none();
        sender.has_sent.store(true, Relaxed);
        // A socket reports its reset only once. If a write has taken it, the read sees a plain end.
        if is_last && sender.was_reset.load(Relaxed) {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        if let Err(error) = output.write(data).await {
            receiver.was_reset.store(error.kind() == io::ErrorKind::ConnectionReset, Relaxed);
            return Ok(false);
        }
        if is_last {
            return Ok(true);
        }
    }
}
