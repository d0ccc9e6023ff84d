//! A stream wrapper for tonic that carries the caller's identity and enforces connection limits.

use std::any::Any;
use std::future::pending;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Connected;
use trust::Role;

use super::rate_limit::{self, RateLimiter};
use super::{Caller, ConnectionInfo};

/// A future that completes when a connection must be closed.
pub(super) type End = Pin<Box<dyn Future<Output = ()> + Send + Sync>>;

/// A connection and the identity of its remote end.
pub struct RpcConnection<S> {
    stream: S,
    info: ConnectionInfo,
    /// While on probation: a future that completes on admission, and the number of bytes that may
    /// still be read.
    probation: Option<(End, usize)>,
    /// Completes when the connection must be closed. `None` once that has happened.
    end: Option<End>,
    /// The rate limiter that is charged for bytes read, and the timer that delays reads while the
    /// limit is exceeded.
    rate_limit: Option<(Arc<RateLimiter>, Pin<Box<Sleep>>)>,
    _slot: Box<dyn Any + Send + Sync>,
}

impl<S> RpcConnection<S> {
    /// Wraps a stream opened by `caller`. `slot` is held until the connection is dropped.
    pub fn new(stream: S, caller: Caller, slot: impl Any + Send + Sync) -> Self {
        Self {
            stream,
            info: ConnectionInfo::new(caller),
            probation: None,
            rate_limit: None,
            end: Some(Box::pin(pending())),
            _slot: Box::new(slot),
        }
    }

    /// Makes all reads and writes fail once `end` completes.
    pub(super) fn until(self, end: impl Future<Output = ()> + Send + Sync + 'static) -> Self {
        Self {
            end: Some(Box::pin(end)),
            ..self
        }
    }

    /// Stops reading after `bytes` bytes until `probation` is cancelled.
    pub(super) fn on_probation(mut self, probation: CancellationToken, bytes: usize) -> Self {
        self.info.probation = probation.clone();
        self.probation = Some((Box::pin(probation.cancelled_owned()), bytes));
        self
    }

    /// Limits the read rate. The limit is lifted once the caller is authorized, unless its
    /// certificate shows that it is not an ATM.
    pub(super) fn rate_limited(mut self, rate_limit: Arc<RateLimiter>) -> Self {
        self.rate_limit = Some((rate_limit, Box::pin(sleep(Duration::ZERO))));
        self
    }

    /// Returns an error once the connection must be closed.
    fn check_end(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        self.end.take_if(|end| end.as_mut().poll(cx).is_ready());
        let open = self.end.as_ref().map(drop);
        open.ok_or_else(|| io::Error::other("the other end has no valid certificate"))
    }
}

impl<S> Connected for RpcConnection<S> {
    type ConnectInfo = ConnectionInfo;

    fn connect_info(&self) -> ConnectionInfo {
        self.info.clone()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for RpcConnection<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        self.check_end(cx)?;
        let passed = self
            .probation
            .take_if(|(end, _)| end.as_mut().poll(cx).is_ready());
        let is_no_atm =
            matches!(&self.info.caller, Caller::Certified(who, ..) if who.role != Role::Peer);
        self.rate_limit.take_if(|_| passed.is_some() && !is_no_atm);
        while let Some((rate_limit, wait)) = &mut self.rate_limit
            && let Some(debt) = rate_limit.debt()
        {
            wait.set(sleep(debt + Duration::from_millis(1)));
            ready!(wait.as_mut().poll(cx));
        }
        if matches!(self.probation, Some((_, 0))) {
            return Poll::Pending;
        }
        let read = ready!(Pin::new(&mut self.stream).poll_read(cx, buffer));
        let count = buffer.filled().len() - before;
        if let Some((rate_limit, _)) = &self.rate_limit {
            rate_limit.spend(rate_limit::BYTE * u32::try_from(count).unwrap_or(u32::MAX));
        }
        if let Some((_, left)) = &mut self.probation {
            *left = left.saturating_sub(count);
        }
        Poll::Ready(read)
    }
}

/// The writes are not vectored, so h2 copies a response of up to 1 KiB beside its trailers. It
/// would otherwise send those of a response over 256 bytes in a segment of their own.
impl<S: AsyncWrite + Unpin> AsyncWrite for RpcConnection<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_end(cx)?;
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
