//! What links are compared with: a length and as many bytes, over tokio-rustls, blocking rustls and plain TCP.

use super::certificates::{client_config, server_config};
use super::{BLOCK, BLOCKS, CALLS, OUTSTANDING, SMALL, TRIPS, each};
use anyhow::{Result, ensure};
use rustls::{ClientConnection, ServerConnection, StreamOwned};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Instant;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::runtime::Runtime;
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// Set in a length: it is not to be answered, but for the last one.
const ONE_WAY: u32 = 1 << 31;

/// By what the bytes go.
#[derive(Debug, Clone, Copy)]
pub(super) enum Way {
    Tokio,
    Blocking,
    Plain,
}

impl Way {
    /// In the order in which the other process says their ports.
    pub(super) const ALL: [Way; 3] = [Way::Tokio, Way::Blocking, Way::Plain];

    /// Takes one connection on a thread of its own, and answers on it.
    pub(super) fn serve(self, folder: &Path) -> Result<SocketAddr> {
        let (listener, config) = (TcpListener::bind("127.0.0.1:0")?, server_config(folder)?);
        let address = listener.local_addr()?;
        std::thread::spawn(move || -> Result<()> {
            let (runtime, (socket, _)) = (runtime()?, listener.accept()?);
            socket.set_nodelay(true)?;
            runtime.block_on(async {
                match self {
                    Way::Tokio => {
                        answer(TlsAcceptor::from(config).accept(for_tokio(socket)?).await?).await
                    }
                    Way::Blocking => {
                        let tls = StreamOwned::new(ServerConnection::new(config)?, socket);
                        answer(Blocking(tls)).await
                    }
                    Way::Plain => answer(Blocking(socket)).await,
                }
            })
        });
        Ok(address)
    }

    pub(super) fn connect(self, folder: &Path, to: SocketAddr) -> Result<Client> {
        let (runtime, socket, (config, name)) =
            (runtime()?, TcpStream::connect(to)?, client_config(folder)?);
        socket.set_nodelay(true)?;
        let stream: Box<dyn Duplex> = match self {
            Way::Tokio => Box::new(runtime.block_on(async {
                TlsConnector::from(config).connect(name, for_tokio(socket)?).await
            })?),
            Way::Blocking => {
                Box::new(Blocking(StreamOwned::new(ClientConnection::new(config, name)?, socket)))
            }
            Way::Plain => Box::new(Blocking(socket)),
        };
        Ok(Client { stream, runtime })
    }
}

/// A stream that is written and read in turns.
trait Duplex: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Duplex for T {}

/// One end of a connection. Its figures are microseconds.
pub(super) struct Client {
    stream: Box<dyn Duplex>,
    runtime: Runtime,
}

impl Client {
    pub(super) fn trips(&mut self) -> Result<f64> {
        self.exchange(&message(SMALL, 0)?, &mut [0; SMALL], TRIPS)
    }

    /// Calls in bursts, each of which is one message there and one back: no protocol can do with less.
    pub(super) fn calls(&mut self) -> Result<f64> {
        let (burst, mut answers) = (message(OUTSTANDING * SMALL, 0)?, [0; OUTSTANDING * SMALL]);
        let bursts = CALLS / OUTSTANDING;
        Ok(self.exchange(&burst, &mut answers, bursts)? / OUTSTANDING as f64)
    }

    fn exchange(&mut self, message: &[u8], answer: &mut [u8], times: usize) -> Result<f64> {
        self.runtime.block_on(async {
            let start = Instant::now();
            for _ in 0..times {
                self.stream.write_all(message).await?;
                self.stream.flush().await?;
                self.stream.read_exact(answer).await?;
            }
            Ok(each(start, times))
        })
    }

    pub(super) fn blocks(&mut self) -> Result<f64> {
        let message = message(BLOCK, ONE_WAY)?;
        self.runtime.block_on(async {
            let start = Instant::now();
            for _ in 0..BLOCKS {
                self.stream.write_all(&message).await?;
            }
            self.stream.flush().await?;
            self.stream.read_exact(&mut [0]).await?;
            Ok(each(start, BLOCKS))
        })
    }
}

/// The echo: the same bytes back, or, for one way, a byte for the last.
async fn answer(mut stream: impl Duplex) -> Result<()> {
    let mut body = vec![0; BLOCK];
    let mut blocks = 0;
    loop {
        let length = stream.read_u32_le().await?;
        let size = usize::try_from(length & !ONE_WAY)?;
        ensure!(size <= BLOCK, "a block too long");
        stream.read_exact(body.get_mut(..size).unwrap_or_default()).await?;
        if length & ONE_WAY == 0 {
            stream.write_all(body.get(..size).unwrap_or_default()).await?;
        } else {
            blocks += 1;
            if blocks % BLOCKS == 0 {
                stream.write_all(&[1]).await?;
            }
        }
        stream.flush().await?;
    }
}

fn message(size: usize, flags: u32) -> Result<Vec<u8>> {
    let mut message = (u32::try_from(size)? | flags).to_le_bytes().to_vec();
    message.resize(4 + size, 7);
    Ok(message)
}

/// One thread, which spares tokio the wake-ups between its workers.
fn runtime() -> Result<Runtime> {
    Ok(tokio::runtime::Builder::new_current_thread().enable_io().build()?)
}

fn for_tokio(socket: TcpStream) -> std::io::Result<tokio::net::TcpStream> {
    socket.set_nonblocking(true)?;
    tokio::net::TcpStream::from_std(socket)
}

/// A blocking stream in the shape of the other kind. It is always ready, so the runtime never has a turn.
struct Blocking<T>(T);

impl<T: Read + Unpin> AsyncRead for Blocking<T> {
    fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Done<()> {
        let read = self.get_mut().0.read(into.initialize_unfilled());
        Poll::Ready(read.map(|length| into.advance(length)))
    }
}

impl<T: Write + Unpin> AsyncWrite for Blocking<T> {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Done<usize> {
        Poll::Ready(self.get_mut().0.write(bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Done<()> {
        Poll::Ready(self.get_mut().0.flush())
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Done<()> {
        self.poll_flush(context)
    }
}

type Done<T> = Poll<std::io::Result<T>>;
