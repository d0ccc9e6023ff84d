//! The TCP connection of a health check: bounded reads, TLS, and graceful shutdown.
//!
//! Invariant: an IO error drops the stream, so nothing is sent after it.

use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Waker};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::built_in::Target;
use crate::failure::{Cause, CheckFailure, CurrentStep, Step};
use crate::options::Options;
use crate::{certificate, tls};

/// The maximum length of a response line, in bytes. IMAP capability lists need more than the 512
/// bytes that SMTP and POP3 allow.
pub const LINE_BYTES_MAX: usize = 8192;

/// The maximum number of lines per check. The longest real reply, an FTP feature list, has a few
/// dozen.
pub const LINES_MAX: usize = 512;

/// The maximum number of bytes read per check. Common HTTP software limits headers to between 8 and
/// 64 KiB.
pub const BYTES_MAX: usize = 64 * 1024;

pub(crate) const CONNECT: Step = Step::new("connect", "a TCP connection");
const HANDSHAKE: Step = Step::new("TLS handshake", "a TLS session");

/// A byte stream, with or without TLS.
pub(crate) trait CheckStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> CheckStream for S {}

pub(crate) struct CheckSession<'p> {
    stream: Option<Box<dyn CheckStream>>,
    /// Bytes received but not yet consumed.
    unread: Vec<u8>,
    received: usize,
    lines: usize,
    own_address: IpAddr,
    pub(crate) target: &'p Target,
    pub(crate) options: &'p Options,
    pub(crate) progress: &'p CurrentStep,
    quit_sent: bool,
    /// The bytes that end the session politely in its present state, in place of the quit command.
    /// They are also sent if the check times out or is dropped.
    pub(crate) parting: Vec<u8>,
}

impl<'p> CheckSession<'p> {
    /// Connects to the target, without TLS.
    pub(crate) async fn open(
        target: &'p Target,
        options: &'p Options,
        progress: &'p CurrentStep,
    ) -> Result<Self, CheckFailure> {
        progress.set(&CONNECT);
        let failed = |error| CONNECT.failed(Cause::Io(error));
        let stream = TcpStream::connect(target.socket_address())
            .await
            .map_err(failed)?;
        let own_address = stream.local_addr().map_err(failed)?.ip();
        let stream = Box::new(stream);
        Ok(Self::over(stream, own_address, (target, options), progress))
    }

    /// Wraps a stream that is already connected.
    pub(crate) fn over(
        stream: Box<dyn CheckStream>,
        own_address: IpAddr,
        (target, options): (&'p Target, &'p Options),
        progress: &'p CurrentStep,
    ) -> Self {
        Self {
            stream: Some(stream),
            unread: Vec::new(),
            received: 0,
            lines: 0,
            own_address,
            target,
            options,
            progress,
            quit_sent: false,
            parting: Vec::new(),
        }
    }

    pub(crate) fn own_address(&self) -> IpAddr {
        self.own_address
    }

    /// Returns the bytes received but not yet consumed.
    pub(crate) fn unread(&self) -> &[u8] {
        &self.unread
    }

    /// Upgrades the connection to TLS. Fails if unread plaintext is buffered, because an attacker
    /// could have injected it.
    pub(crate) async fn encrypt(&mut self) -> Result<(), CheckFailure> {
        self.encrypt_for(None).await
    }

    /// Like [`Self::encrypt`], but offers `protocol` by ALPN. If only the certificate is at fault,
    /// the session stays open, so that it can be ended properly.
    pub(crate) async fn encrypt_for(
        &mut self,
        protocol: Option<&[u8]>,
    ) -> Result<(), CheckFailure> {
        self.progress.set(&HANDSHAKE);
        if !self.unread.is_empty() {
            let quoted_unread = crate::text::quoted(&self.unread);
            return Err(HANDSHAKE.failed(Cause::Unencrypted(quoted_unread)));
        }
        let stream = self.stream.take().ok_or_else(|| closed_error(&HANDSHAKE))?;
        let failed = |cause| HANDSHAKE.failed(cause);
        let name = tls::name_of(self.target, self.options).map_err(failed)?;
        let handshake = tls::client(stream, name.clone(), self.options, protocol);
        let encrypted = Box::pin(handshake).await.map_err(failed)?;
        let chain = encrypted.get_ref().1.peer_certificates();
        let chain = chain.unwrap_or_default();
        *self.progress.expires.lock() = chain.first().and_then(certificate::expiry);
        let roots = self.options.verify.as_ref();
        let verified = roots.map_or(Ok(()), |roots| roots.verify(chain, &name));
        self.stream = Some(Box::new(encrypted));
        verified.map_err(failed)
    }

    /// Lends the stream to a library. The caller must bound what it reads.
    pub(crate) fn stream(
        &mut self,
        step: &Step,
    ) -> Result<&mut Box<dyn CheckStream>, CheckFailure> {
        self.progress.set(step);
        self.stream.as_mut().ok_or_else(|| closed_error(step))
    }

    pub(crate) async fn send(&mut self, step: &Step, command: &[u8]) -> Result<(), CheckFailure> {
        self.progress.set(step);
        let Some(stream) = &mut self.stream else {
            return Err(closed_error(step));
        };
        let sent = match stream.write_all(command).await {
            Ok(()) => stream.flush().await,
            Err(error) => Err(error),
        };
        sent.map_err(|error| {
            self.stream = None;
            step.failed(Cause::Io(error))
        })
    }

    /// Sends the quit command as part of the check itself, so that `close` does not send it again.
    /// The caller reads the reply.
    pub(crate) async fn send_quit(
        &mut self,
        step: &Step,
        command: &[u8],
    ) -> Result<(), CheckFailure> {
        self.quit_sent = true;
        self.send(step, command).await
    }

    /// Reads the next line and strips its line ending.
    pub(crate) async fn line(&mut self, step: &Step) -> Result<Vec<u8>, CheckFailure> {
        self.progress.set(step);
        let mut searched = 0;
        loop {
            let end = self.unread[searched..]
                .iter()
                .position(|byte| *byte == b'\n');
            let end = end.map(|position| searched + position);
            if end.unwrap_or(self.unread.len()) > LINE_BYTES_MAX {
                return Err(step.failed(Cause::LineTooLong));
            }
            if let Some(end) = end {
                self.lines += 1;
                if self.lines > LINES_MAX {
                    return Err(step.failed(Cause::TooManyLines));
                }
                let mut line = self.take(end + 1);
                line.pop();
                if line.last() == Some(&b'\r') {
                    line.pop();
                }
                return Ok(line);
            }
            searched = self.unread.len();
            self.read_more(step).await?;
        }
    }

    /// Reads exactly `count` bytes.
    pub(crate) async fn read_exact(
        &mut self,
        step: &Step,
        count: usize,
    ) -> Result<Vec<u8>, CheckFailure> {
        self.progress.set(step);
        while self.unread.len() < count {
            self.read_more(step).await?;
        }
        Ok(self.take(count))
    }

    /// Waits for more bytes and appends them to [`CheckSession::unread`].
    pub(crate) async fn read_more(&mut self, step: &Step) -> Result<(), CheckFailure> {
        self.progress.set(step);
        let Some(stream) = &mut self.stream else {
            return Err(closed_error(step));
        };
        let mut chunk = [0; 4096];
        let cause = match stream.read(&mut chunk).await {
            Ok(0) => Cause::Closed(self.unread.clone()),
            // rustls returns this error when the server closes without a `close_notify` alert.
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => {
                Cause::Closed(self.unread.clone())
            }
            Err(error) => Cause::Io(error),
            Ok(count) => {
                self.received += count;
                if self.received > BYTES_MAX {
                    return Err(step.failed(Cause::TooManyBytes));
                }
                self.unread.extend_from_slice(&chunk[..count]);
                return Ok(());
            }
        };
        self.stream = None;
        Err(step.failed(cause))
    }

    /// Reads between one and `count` bytes, or none if the server has closed the connection.
    ///
    /// This resets the byte and line limits, so the caller must bound the total.
    pub(crate) async fn read_piece(
        &mut self,
        step: &Step,
        count: usize,
    ) -> Result<Vec<u8>, CheckFailure> {
        (self.received, self.lines) = (0, 0);
        if self.unread.is_empty()
            && let Err(failure) = self.read_more(step).await
            && !matches!(failure.cause, Cause::Closed(_))
        {
            return Err(failure);
        }
        Ok(self.take(count))
    }

    /// Records the start of a reply, for the error message if the check times out.
    pub(crate) fn note_reply(&self, start: &[u8]) {
        self.progress.set_reply(start);
    }

    /// Removes and returns up to `count` buffered bytes.
    pub(crate) fn take(&mut self, count: usize) -> Vec<u8> {
        let rest = self.unread.split_off(count.min(self.unread.len()));
        std::mem::replace(&mut self.unread, rest)
    }

    /// Sends the quit command if it has not been sent, then closes the connection. Ignores all
    /// errors.
    ///
    /// Waits for the server's reply only if the check succeeded. Returns within `time_limit`.
    pub(crate) async fn close(mut self, quit: &QuitCommand, succeeded: bool, time_limit: Duration) {
        let closing = async {
            let parting = std::mem::take(&mut self.parting);
            if !parting.is_empty() {
                self.send(&CLOSING, &parting).await?;
            } else if !self.quit_sent && !quit.command.is_empty() {
                self.send(&CLOSING, quit.command).await?;
                if let (true, Some(last)) = (succeeded, quit.last_line) {
                    while !self.line(&CLOSING).await?.starts_with(last) {}
                }
            }
            if let Some(stream) = &mut self.stream {
                // On a TLS connection this also sends `close_notify`.
                let _closed_anyway = stream.shutdown().await;
            }
            Ok::<_, CheckFailure>(())
        };
        let _ignored = tokio::time::timeout(time_limit, closing).await;
    }
}

impl Drop for CheckSession<'_> {
    fn drop(&mut self) {
        if let Some(stream) = &mut self.stream
            && !self.parting.is_empty()
        {
            // The socket's buffer has room for a few bytes, so one attempt is enough.
            let mut context = Context::from_waker(Waker::noop());
            let _ignored = Pin::new(stream).poll_write(&mut context, &self.parting);
        }
    }
}

const CLOSING: Step = Step::new("goodbye", "an answer");

/// The command that ends a session in a given protocol.
pub(crate) struct QuitCommand {
    pub(crate) command: &'static [u8],
    /// The prefix of the reply's last line, or `None` if no reply is expected.
    pub(crate) last_line: Option<&'static [u8]>,
}

fn closed_error(step: &Step) -> CheckFailure {
    step.failed(Cause::Closed(Vec::new()))
}
