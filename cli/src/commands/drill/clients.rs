//! Opens and holds connections to one target during a drill, and finds its outages.
//!
//! The connections carry no data, so this works with any protocol over TCP.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use rustix::net::sockopt;
use serde::Serialize;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::targets::{Kind, Target};

/// The interval between two new connections, and so the resolution of an outage.
const INTERVAL: Duration = Duration::from_millis(100);

/// Failures that are closer together than this belong to one outage.
const OUTAGE_GAP: Duration = Duration::from_secs(1);

/// The takeover has succeeded if no attempt fails in this last part of the silence.
const SERVED_FOR: Duration = Duration::from_secs(2);

/// The number of connections that are held open to a service.
const HELD: usize = 4;

/// The interval between TCP keepalives, in which a held connection shows that it still works.
const KEEPALIVE: Duration = Duration::from_secs(1);

/// The results for one target in one round.
#[derive(Debug, Serialize)]
pub(super) struct Findings {
    pub(super) address: SocketAddr,
    /// True if the target was served again before the silent ATM returned.
    pub(super) served: bool,
    pub(super) outages_ms: Vec<u128>,
    /// The held connections that are still open. Those that the server has closed do not count.
    pub(super) connections_kept: usize,
    pub(super) connections_lost: Vec<LostConnection>,
}

#[derive(Debug, Serialize)]
pub(super) struct LostConnection {
    pub(super) from: SocketAddr,
    pub(super) error: String,
}

/// The connections that are held open to one target.
pub(super) struct Clients {
    target: Target,
    /// Each task ends with its connection, and returns it if it was lost.
    held: JoinSet<Option<LostConnection>>,
}

impl Clients {
    /// Opens the connections that must outlast a silence of this length.
    pub(super) async fn open(target: Target, silence: Duration) -> io::Result<Self> {
        let mut held = JoinSet::new();
        for _ in (0..HELD).filter(|_| target.kind == Kind::Service) {
            if let Some(stream) = target.connect_patiently().await? {
                set_keepalive(&stream, silence)?;
                let from = stream.local_addr()?;
                held.spawn(async move {
                    let error = await_end(&stream).await.err()?.to_string();
                    Some(LostConnection { from, error })
                });
            }
        }
        Ok(Self { target, held })
    }

    /// Opens new connections until `end`, and returns the results. The silent ATM is due back
    /// at `returns_at`.
    pub(super) async fn observe(mut self, returns_at: Instant, end: Instant) -> Findings {
        let (target, mut attempts) = (self.target, JoinSet::new());
        let mut tick = interval(INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
        while tick.tick().await < end {
            let begun = Instant::now();
            attempts.spawn(async move { target.connect().await.err().map(|_| begun) });
        }
        let mut failures = Vec::from_iter(attempts.join_all().await.into_iter().flatten());
        failures.sort();
        let ended = std::iter::from_fn(|| self.held.try_join_next());
        let connections_lost = ended.flatten().flatten().collect();
        let last_part = returns_at - SERVED_FOR..returns_at;
        Findings {
            address: target.address,
            served: !failures.iter().any(|at| last_part.contains(at)),
            outages_ms: outages(&failures).map(|it| it.as_millis()).collect(),
            connections_kept: self.held.len(),
            connections_lost,
        }
    }
}

/// Makes a connection fail before the end of `silence` if its keepalives get no reply. One that
/// works only once the ATM is back would not have survived a crash.
fn set_keepalive(stream: &TcpStream, silence: Duration) -> io::Result<()> {
    let probes = silence.saturating_sub(SERVED_FOR).as_secs() / KEEPALIVE.as_secs();
    sockopt::set_tcp_keepidle(stream, KEEPALIVE)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE)?;
    sockopt::set_tcp_keepcnt(stream, u32::try_from(probes).unwrap_or(u32::MAX))?;
    Ok(sockopt::set_socket_keepalive(stream, true)?)
}

/// Discards what the server sends until it closes the connection. Fails on a reset or a timeout.
async fn await_end(stream: &TcpStream) -> io::Result<()> {
    let mut discarded = [0; 4096];
    loop {
        stream.readable().await?;
        match stream.try_read(&mut discarded) {
            Ok(0) => return Ok(()),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            // A server that keeps sending must not starve the other connections.
            Ok(_) | Err(_) => tokio::task::yield_now().await,
        }
    }
}

/// Returns the length of each outage, given the sorted start times of the failed attempts.
fn outages(failures: &[Instant]) -> impl Iterator<Item = Duration> {
    let runs = failures.chunk_by(|earlier, later| *later - *earlier <= OUTAGE_GAP);
    runs.filter_map(|run| Some(*run.last()? - *run.first()? + INTERVAL))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_in_quick_succession_are_one_outage() {
        let start = Instant::now();
        let failures = [0, 100, 900, 5000].map(|ms| start + Duration::from_millis(ms));
        let found = outages(&failures).map(|it| it.as_millis());
        assert_eq!(Vec::from_iter(found), [1000, 100]);
    }
}
