//! The state machine of one BGP session, once its connection is open (RFC 4271 §8).
//!
//! Invariant: after [`Session::advance`], the messages sent so far leave the peer with exactly
//! [`Session::routes`]. Fewer than 4096 bytes of input are kept between calls.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use super::message::{self, Message, Notification, Open};
use crate::Instant;

/// The shortest hold time that RFC 4271 §4.2 allows, apart from zero, which turns the timer off.
const HOLD_TIME_S_MIN: u16 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionConfig {
    pub asn: u32,
    /// The session is internal (iBGP) if this equals `asn`.
    pub peer_asn: u32,
    pub router_id: Ipv4Addr,
    /// The longest hold time to accept, in seconds. It must be at least 3.
    pub hold_time_s: u16,
    pub next_hop: Ipv4Addr,
    pub next_hop6: Ipv6Addr,
}

/// The states of RFC 4271 §8.2.2 in which a connection exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionState {
    OpenSent,
    OpenConfirm,
    Established,
}

/// The reason why a session has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    #[error("the daemon is in AS {found}, not {expected}: set `asn` or `peer_asn` in atmd.toml")]
    PeerAs { found: u32, expected: u32 },
    #[error("the daemon lacks four-octet AS numbers: enable them there")]
    NoFourOctetAs,
    #[error("the daemon has a hold time of {0} s: set it to 3 s or more")]
    HoldTime(u16),
    #[error("the daemon's router ID {0} is zero or that of atmd: change it, or `router_id`")]
    RouterId(Ipv4Addr),
    #[error("the daemon was silent for {0:?}: check that it runs")]
    Silent(Duration),
    #[error("the peer does not speak BGP properly ({0}): check `peer` in atmd.toml")]
    Malformed(Notification),
    #[error("the daemon ended the session ({0}): {advice}", advice = .0.advice())]
    Notified(Notification),
}

impl SessionError {
    /// Returns the notification to send for this error, or `None` if the peer reported it.
    const fn notification(self) -> Option<Notification> {
        match self {
            Self::PeerAs { .. } => Some(Notification::BAD_PEER_AS),
            Self::NoFourOctetAs => Some(Notification::MISSING_CAPABILITY),
            Self::HoldTime(_) => Some(Notification::BAD_HOLD_TIME),
            Self::RouterId(_) => Some(Notification::BAD_IDENTIFIER),
            Self::Silent(_) => Some(Notification::HOLD_TIMER_EXPIRED),
            Self::Malformed(notification) => Some(notification),
            Self::Notified(_) => None,
        }
    }
}

/// A session that announces host routes, and notes only whether the peer sends default routes.
///
/// The caller sends [`take_output`](Self::take_output) after each call, even after an error, and
/// closes the connection after an error.
#[derive(Debug)]
pub struct Session {
    config: SessionConfig,
    state: SessionState,
    /// The peer's OPEN message, once it has been accepted.
    peer: Option<Open>,
    hold_time: Duration,
    last_received: Instant,
    last_keepalive: Instant,
    routes: BTreeSet<IpAddr>,
    /// Whether the peer has sent a default route for IPv4, and for IPv6.
    default_routes: [bool; 2],
    input: Vec<u8>,
    output: Vec<u8>,
}

impl Session {
    /// Begins a session on a connection that has just been opened.
    #[must_use]
    pub fn new(config: SessionConfig, now: Instant) -> Self {
        let mut output = Vec::new();
        message::open(&mut output, &config);
        Self {
            config,
            state: SessionState::OpenSent,
            peer: None,
            hold_time: Duration::from_secs(config.hold_time_s.into()),
            last_received: now,
            last_keepalive: now,
            routes: BTreeSet::new(),
            default_routes: [false; 2],
            input: Vec::new(),
            output,
        }
    }

    #[must_use]
    pub const fn state(&self) -> SessionState {
        self.state
    }

    /// Returns the addresses whose routes are announced.
    #[must_use]
    pub const fn routes(&self) -> &BTreeSet<IpAddr> {
        &self.routes
    }

    /// Returns whether the peer has a default route for IPv4, and for IPv6. The routing daemon
    /// passes these on from the routers, which shows that its sessions with them are up.
    #[must_use]
    pub const fn default_routes(&self) -> [bool; 2] {
        self.default_routes
    }

    /// Returns true if the peer has agreed to routes in the IP version of `address`.
    #[must_use]
    pub fn accepts(&self, address: IpAddr) -> bool {
        self.peer.is_some_and(|peer| match address {
            IpAddr::V4(_) => peer.has_ipv4,
            IpAddr::V6(_) => peer.has_ipv6,
        })
    }

    /// Handles bytes from the peer, which may end in the middle of a message.
    pub fn receive(&mut self, bytes: &[u8], now: Instant) -> Result<(), SessionError> {
        self.input.extend(bytes);
        self.handle_input(now).map_err(|error| self.fail(error))
    }

    /// Runs the timers, and updates the announced routes to those in `wanted` that the peer
    /// accepts.
    pub fn advance(&mut self, wanted: &BTreeSet<IpAddr>, now: Instant) -> Result<(), SessionError> {
        if now >= self.last_received + self.hold_time {
            return Err(self.fail(SessionError::Silent(self.hold_time)));
        }
        if self.state == SessionState::Established {
            let routes = wanted.iter().copied();
            let routes: BTreeSet<IpAddr> = routes.filter(|it| self.accepts(*it)).collect();
            let gone: Vec<IpAddr> = self.routes.difference(&routes).copied().collect();
            let new: Vec<IpAddr> = routes.difference(&self.routes).copied().collect();
            message::withdraw(&mut self.output, &gone);
            message::announce(&mut self.output, &self.config, &new);
            self.routes = routes;
        }
        if self.keepalive_due().is_some_and(|due| now >= due) {
            self.send_keepalive(now);
        }
        Ok(())
    }

    /// Returns the deadline for the next call to [`advance`](Self::advance).
    #[must_use]
    pub fn poll_timeout(&self) -> Instant {
        let expiry = self.last_received + self.hold_time;
        self.keepalive_due().map_or(expiry, |due| due.min(expiry))
    }

    /// Shuts down the session, which withdraws all routes.
    pub fn close(&mut self) {
        message::notification(&mut self.output, Notification::SHUTDOWN);
        self.routes.clear();
    }

    /// Returns the bytes to send to the peer.
    pub fn take_output(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.output)
    }

    fn handle_input(&mut self, now: Instant) -> Result<(), SessionError> {
        while let Some((message, length)) =
            message::decode(&self.input).map_err(SessionError::Malformed)?
        {
            self.input.drain(..length);
            self.last_received = now;
            self.handle(message, now)?;
        }
        debug_assert!(self.input.len() < message::MESSAGE_BYTES_MAX);
        Ok(())
    }

    fn handle(&mut self, message: Message, now: Instant) -> Result<(), SessionError> {
        match (self.state, message) {
            (_, Message::Notification(why)) => return Err(SessionError::Notified(why)),
            (SessionState::OpenSent, Message::Open(open)) => {
                self.check(open)?;
                let hold_time_s = open.hold_time_s.min(self.config.hold_time_s);
                self.hold_time = Duration::from_secs(hold_time_s.into());
                (self.state, self.peer) = (SessionState::OpenConfirm, Some(open));
                self.send_keepalive(now);
            }
            (SessionState::OpenConfirm, Message::Keepalive) => {
                self.state = SessionState::Established;
            }
            (SessionState::Established, Message::Keepalive) => {}
            (SessionState::Established, Message::Update(changes)) => {
                for (has_route, change) in self.default_routes.iter_mut().zip(changes) {
                    *has_route = change.unwrap_or(*has_route);
                }
            }
            _ => return Err(SessionError::Malformed(Notification::UNEXPECTED_MESSAGE)),
        }
        Ok(())
    }

    /// Checks the peer's OPEN message (RFC 4271 §6.2, RFC 6286 §2.2).
    fn check(&self, open: Open) -> Result<(), SessionError> {
        let found = open.asn.ok_or(SessionError::NoFourOctetAs)?;
        let expected = self.config.peer_asn;
        if found != expected {
            return Err(SessionError::PeerAs { found, expected });
        }
        // Without a hold timer, a hung ATM's routes would never be withdrawn.
        if open.hold_time_s < HOLD_TIME_S_MIN {
            return Err(SessionError::HoldTime(open.hold_time_s));
        }
        let is_ours = open.router_id == self.config.router_id && found == self.config.asn;
        if is_ours || open.router_id.is_unspecified() {
            return Err(SessionError::RouterId(open.router_id));
        }
        Ok(())
    }

    /// Returns when the next KEEPALIVE is due. RFC 4271 §4.4 suggests an interval of one third of
    /// the hold time.
    fn keepalive_due(&self) -> Option<Instant> {
        self.peer.map(|_| self.last_keepalive + self.hold_time / 3)
    }

    fn send_keepalive(&mut self, now: Instant) {
        message::keepalive(&mut self.output);
        self.last_keepalive = now;
    }

    fn fail(&mut self, error: SessionError) -> SessionError {
        if let Some(notification) = error.notification() {
            message::notification(&mut self.output, notification);
        }
        self.routes.clear();
        error
    }
}
