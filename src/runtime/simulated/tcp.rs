//! TCP types that wrap either real sockets or turmoil's, with support for injecting connection
//! resets.
//!
//! Invariant: refusal is one-way. If host A refuses connections from B, only the connections that B
//! opened are reset. A can still connect to B.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net;
use tokio_util::either::Either;

use super::{CURRENT, Process};

thread_local! {
    /// The simulated connections that the end at the first address resets instead of closing them.
    /// turmoil always sends a FIN, so the other end looks here.
    static RESETTING: RefCell<BTreeSet<(SocketAddr, SocketAddr)>> = RefCell::default();
}

/// A TCP listener. In a simulation, it listens on the current simulated host.
pub struct TcpListener(Either<net::TcpListener, turmoil::net::TcpListener>);

impl TcpListener {
    /// Binds a listener to `address`.
    ///
    /// # Errors
    /// Fails if the port is in use.
    pub async fn bind(
        address: impl net::ToSocketAddrs + turmoil::ToSocketAddrs,
    ) -> io::Result<TcpListener> {
        Ok(TcpListener(if turmoil::in_simulation() {
            Either::Right(turmoil::net::TcpListener::bind(address).await?)
        } else {
            Either::Left(net::TcpListener::bind(address).await?)
        }))
    }

    /// Returns the real socket, or `None` if the listener is simulated.
    pub(crate) fn as_real(&self) -> Option<&net::TcpListener> {
        if let Either::Left(listener) = &self.0 {
            Some(listener)
        } else {
            None
        }
    }

    /// Accepts an incoming connection.
    ///
    /// # Errors
    /// Returns any I/O error from the socket.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        Ok(match &self.0 {
            Either::Left(listener) => {
                let (stream, from) = listener.accept().await?;
                (TcpStream(Either::Left(stream)), from)
            }
            Either::Right(listener) => {
                let (half, from) = listener.accept().await?;
                (
                    TcpStream(Either::Right(Refusable {
                        half,
                        dialed: Dialed(None),
                    })),
                    from,
                )
            }
        })
    }

    /// Returns the local address that the listener is bound to.
    ///
    /// # Errors
    /// Returns any I/O error from the socket.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match &self.0 {
            Either::Left(listener) => listener.local_addr(),
            Either::Right(listener) => listener.local_addr(),
        }
    }
}

/// A real or simulated TCP connection.
pub struct TcpStream(Either<net::TcpStream, Refusable<turmoil::net::TcpStream>>);

/// A simulated connection, or its read or write half, that a test can reset with
/// `Process::set_refusing`.
struct Refusable<T> {
    half: T,
    dialed: Dialed,
}

/// The process that opened a connection, and the IP address that it connected to. Holds `None` on
/// the server side.
#[derive(Clone)]
struct Dialed(Option<(Process, IpAddr)>);

impl Dialed {
    fn check(&self, kind: io::ErrorKind) -> io::Result<()> {
        match &self.0 {
            Some((process, host)) if process.is_refused_by(*host) => Err(kind.into()),
            _ => Ok(()),
        }
    }
}

impl TcpStream {
    /// Opens a connection to `address`.
    ///
    /// # Errors
    /// Fails if nothing is listening or the host refuses the connection.
    pub async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
        if !turmoil::in_simulation() {
            return Ok(TcpStream(Either::Left(
                net::TcpStream::connect(address).await?,
            )));
        }
        let half = turmoil::net::TcpStream::connect(address).await?;
        let addresses = (half.local_addr()?, half.peer_addr()?);
        RESETTING.with_borrow_mut(|resetting| resetting.remove(&addresses));
        let dialed = Dialed(
            CURRENT
                .try_with(|process| (process.clone(), address.ip()))
                .ok(),
        );
        dialed.check(io::ErrorKind::ConnectionRefused)?;
        Ok(TcpStream(Either::Right(Refusable { half, dialed })))
    }

    /// Returns the real socket, or `None` if the connection is simulated.
    pub(crate) fn as_real(&self) -> Option<&net::TcpStream> {
        if let Either::Left(stream) = &self.0 {
            Some(stream)
        } else {
            None
        }
    }

    /// Returns the local and the remote address. Like a real connection, a simulated one has none once
    /// its peer has reset it.
    pub(crate) fn addresses(&self) -> io::Result<(SocketAddr, SocketAddr)> {
        let (here, there) = match &self.0 {
            Either::Left(stream) => (stream.local_addr()?, stream.peer_addr()?),
            Either::Right(stream) => (stream.half.local_addr()?, stream.half.peer_addr()?),
        };
        if RESETTING.with_borrow(|resetting| resetting.contains(&(there, here))) {
            return Err(io::ErrorKind::NotConnected.into());
        }
        Ok((here, there))
    }

    /// `SO_LINGER` for a simulated connection. A process that is killed runs no destructor, so it
    /// changes nothing.
    pub(crate) fn simulate_reset_on_close(&self, resets: bool) -> io::Result<()> {
        let Either::Right(Refusable { half, dialed }) = &self.0 else {
            return Err(io::ErrorKind::Unsupported.into());
        };
        if dialed
            .0
            .as_ref()
            .is_some_and(|(process, _)| process.is_killed())
        {
            return Ok(());
        }

        let addresses = (half.local_addr()?, half.peer_addr()?);
        RESETTING.with_borrow_mut(|resetting| match resets {
            true => resetting.insert(addresses),
            false => resetting.remove(&addresses),
        });
        Ok(())
    }

    pub(crate) fn as_real_mut(&mut self) -> Option<&mut net::TcpStream> {
        if let Either::Left(stream) = &mut self.0 {
            Some(stream)
        } else {
            None
        }
    }

    /// Reads available data into `buffer` without consuming it.
    ///
    /// # Errors
    /// Fails on a connection error.
    pub async fn peek(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.0 {
            Either::Left(stream) => stream.peek(buffer).await,
            Either::Right(stream) => stream.half.peek(buffer).await,
        }
    }

    /// Sets `TCP_NODELAY`. This is a no-op for simulated connections, which never delay segments.
    ///
    /// # Errors
    /// Fails if the connection is closed.
    pub fn set_nodelay(&self, nodelay: bool) -> io::Result<()> {
        if let Some(stream) = self.as_real() {
            stream.set_nodelay(nodelay)?;
        }
        Ok(())
    }

    /// Splits the connection into read and write halves.
    #[must_use]
    pub fn into_split(
        self,
    ) -> (
        impl AsyncRead + Unpin + Send,
        impl AsyncWrite + Unpin + Send,
    ) {
        match self.0 {
            Either::Left(stream) => {
                let (reader, writer) = stream.into_split();
                (Either::Left(reader), Either::Left(writer))
            }
            Either::Right(Refusable { half, dialed }) => {
                let (reader, writer) = half.into_split();
                let reader = Refusable {
                    half: reader,
                    dialed: dialed.clone(),
                };
                (
                    Either::Right(reader),
                    Either::Right(Refusable {
                        half: writer,
                        dialed,
                    }),
                )
            }
        }
    }
}

impl AsyncRead for TcpStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Refusable<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.dialed.check(io::ErrorKind::ConnectionReset)?;
        Pin::new(&mut self.half).poll_read(context, buffer)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Refusable<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.dialed.check(io::ErrorKind::ConnectionReset)?;
        Pin::new(&mut self.half).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.dialed.check(io::ErrorKind::ConnectionReset)?;
        Pin::new(&mut self.half).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.half).poll_shutdown(context)
    }
}
