//! Maintains the BGP session with this host's routing daemon, and announces the `announce=bgp`
//! addresses that this ATM serves (ADR-0035).
//!
//! P1 does not depend on this task. A route that outlives the lease points to a fenced ATM.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use failover::serving::Serving;
use futures_util::FutureExt;
use model::Instant;
use model::bgp::{Addresses, Notification, Session, SessionError, SessionState};
use model::health::EventKind;
use proto::peer::v1;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::cluster::monitor::{Finding, Kind};
use crate::cluster::replica::StateWatch;
use crate::cluster::{FloatingReached, Node};
use crate::forwarding::firewall::Coverage;
use crate::host::BgpStream;
use crate::settings::BgpSettings;

/// The polling interval for inputs that have no change notification.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The timeout for connecting and for each write. On loopback, both take microseconds.
const IO_TIMEOUT: Duration = Duration::from_secs(1);

/// The initial reconnect delay. It doubles with each failure.
const RETRY_MIN: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(2);

/// The reconnect delay is reset once a session has been up this long.
const STABLE_AFTER: Duration = Duration::from_secs(10);

/// The retention time of a BGP error. After an error, BIRD refuses connections for up to five
/// minutes, and those refusals would hide the original cause.
const ERROR_KEPT_FOR: Duration = Duration::from_mins(5);

/// An ATM stays unfit this long after the routing daemon refuses its routes. The time doubles with
/// each refusal.
const UNFIT_MIN: Duration = Duration::from_secs(30);
const UNFIT_MAX: Duration = Duration::from_mins(10);

/// The time for which another ATM must have had a default route that this one lacks. The sessions
/// of a router that restarts come back at different times.
const UPLINK_GRACE: Duration = Duration::from_secs(2);

/// The reason why a connection has ended.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("{0}: start BIRD or FRR, and let it accept this session")]
    Io(#[from] io::Error),
    #[error(transparent)]
    Bgp(#[from] SessionError),
}

/// The task that announces routes.
pub(crate) struct Speaker {
    node: Arc<Node>,
    settings: BgpSettings,
    wakers: Wakers,
    addresses: Addresses,
    /// The balanced VIPs that need a route.
    routable: BTreeSet<IpAddr>,
    /// The routes currently announced to the routing daemon.
    announced: BTreeSet<IpAddr>,
    /// The time until which traffic may still arrive for withdrawn routes.
    drained_at: Instant,
    /// The reason why the last connection ended. Empty once a session is established.
    failure: String,
    last_error: Option<(SessionError, Instant)>,
    refusal: Option<Refusal>,
    /// The start of the current uninterrupted period of announcing routes.
    announced_since: Option<Instant>,
    /// For IPv4 and IPv6, true once any ATM has had a default route from the routers.
    had_uplink: [bool; 2],
}

/// Records that the routing daemon ended a session because of our routes. A backup sends no routes,
/// so its next session would look usable, and identically misconfigured ATMs would keep swapping
/// the active role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Refusal {
    why: Notification,
    unfit_for: Duration,
    until: Instant,
}

impl Refusal {
    /// Converts `error` to a refusal, if it is one. `last` is the previous refusal.
    fn after(error: SessionError, last: Option<Self>, now: Instant) -> Option<Self> {
        // An UPDATE message error, or too many prefixes (RFC 4486 §4).
        let SessionError::Notified(why @ (Notification(3, _) | Notification(6, 1))) = error else {
            return None;
        };
        let unfit_for = match last {
            // Do not double the unfit period until it has expired, because an active ATM without a
            // successor is refused on every retry.
            Some(last) if now < last.until => last.unfit_for,
            Some(last) => (last.unfit_for * 2).min(UNFIT_MAX),
            None => UNFIT_MIN,
        };
        Some(Self {
            why,
            unfit_for,
            until: now + unfit_for,
        })
    }
}

/// The channels that signal changes to this task's inputs.
struct Wakers {
    stopping: watch::Receiver<bool>,
    states: watch::Receiver<StateWatch>,
    floating: watch::Receiver<FloatingReached>,
    serving: watch::Receiver<Arc<Serving>>,
    firewall: Coverage,
}

/// Withdraws all routes permanently, and waits for traffic to move away.
pub(crate) async fn drain(node: &Node) {
    node.bgp_stopping.send_replace(true);
    node.bgp_stopping.closed().await;
}

impl Speaker {
    pub(crate) fn new(node: Arc<Node>, settings: BgpSettings, firewall: Coverage) -> Self {
        Self {
            wakers: Wakers {
                stopping: node.bgp_stopping.subscribe(),
                states: node.state_machine.watch(),
                floating: node.floating.subscribe(),
                serving: node.serving.subscribe(),
                firewall,
            },
            node,
            settings,
            addresses: Addresses::default(),
            routable: BTreeSet::new(),
            announced: BTreeSet::new(),
            drained_at: Instant::BOOT,
            failure: String::new(),
            last_error: None,
            refusal: None,
            announced_since: None,
            had_uplink: [false; 2],
        }
    }

    /// Runs until a [`drain`] has ended. A witness never announces, so it needs no session.
    pub(crate) async fn run(mut self) {
        let mut retry = RETRY_MIN;
        while !self.node.is_portless && !self.is_stopping() {
            self.read_state();
            if self.addresses.is_empty() {
                self.clear();
                tokio::select! {
                    biased;
                    Ok(()) = self.wakers.states.changed() => {}
                    _ = self.wakers.stopping.changed() => {}
                }
                continue;
            }
            let started = self.node.clock.now();
            let Err(failure) = self.connect_and_serve().await else {
                continue;
            };
            self.record_failure(&failure);
            if self.node.clock.now() >= started + STABLE_AFTER {
                retry = RETRY_MIN;
            }
            let _elapsed = timeout(retry, self.wakers.stopping.changed()).await;
            retry = (retry * 2).min(RETRY_MAX);
        }
        let left = self.drained_at.saturating_since(self.node.clock.now());
        if !left.is_zero() {
            sleep(left).await;
        }
    }

    /// Runs one session. Returns `Ok` once it is no longer needed.
    async fn connect_and_serve(&mut self) -> Result<(), Failure> {
        self.publish_down("connecting");
        let (from, to) = (self.settings.local_address, self.settings.peer);
        let mut stream = BufReader::new(in_time(self.node.host.connect_bgp(from, to)).await?);
        let mut session = Session::new(self.settings.session(), self.node.clock.now());
        let outcome = self.serve(&mut stream, &mut session).await;
        if outcome.is_ok() {
            session.close();
        }
        // Ignore errors: closing the connection withdraws the routes even if the BGP NOTIFICATION
        // is not sent.
        let _unsent = in_time(stream.write_all(&session.take_output())).await;
        self.record_routes(&BTreeSet::new(), "the session has ended");
        outcome
    }

    async fn serve(
        &mut self,
        stream: &mut BufReader<Box<dyn BgpStream>>,
        session: &mut Session,
    ) -> Result<(), Failure> {
        in_time(stream.write_all(&session.take_output())).await?;
        loop {
            // Read input first, so that a pause of this process does not expire the hold timer.
            match stream.fill_buf().now_or_never().transpose()? {
                Some([]) => return Err(io::Error::other("the connection was closed").into()),
                Some(input) => {
                    let length = input.len();
                    session.receive(input, self.node.clock.now())?;
                    stream.consume(length);
                }
                None => {}
            }
            let serving = self.node.serving();
            let (wanted, why_not) = self.wanted(&serving);
            session.advance(&wanted, self.node.clock.now())?;
            in_time(stream.write_all(&session.take_output())).await?;
            self.record_routes(session.routes(), why_not);
            if serving.lease.is_some() && session.state() == SessionState::Established {
                self.note_routes_sent();
            }
            self.publish_session(session);
            if self.is_stopping() || self.addresses.is_empty() {
                return Ok(());
            }
            // Yield, so that a routing daemon that exports a full table cannot starve other tasks.
            tokio::task::yield_now().await;
            let timer = (session.poll_timeout()).saturating_since(self.node.clock.now());
            let wakers = &mut self.wakers;
            let may_have_changed = tokio::select! {
                biased;
                Ok(()) = wakers.states.changed() => true,
                Ok(()) = wakers.floating.changed() => false,
                Ok(()) = wakers.serving.changed() => true,
                () = wakers.firewall.changed() => false,
                Ok(()) = wakers.stopping.changed() => false,
                () = sleep(timer.min(POLL_INTERVAL)) => true,
                input = stream.fill_buf() => input.map(|_| false)?,
            };
            if may_have_changed {
                self.read_state();
            }
        }
    }

    fn is_stopping(&self) -> bool {
        *self.wakers.stopping.borrow()
    }

    fn read_state(&mut self) {
        (self.addresses, self.routable) = self.node.read(|state| {
            let addresses = Addresses::from_state(state);
            let routable = addresses.routable(state);
            (addresses, routable)
        });
    }

    /// Returns the addresses to announce now, and the reason for withholding the others.
    fn wanted(&self, serving: &Serving) -> (BTreeSet<IpAddr>, &'static str) {
        if serving.lease.is_none() {
            return (BTreeSet::new(), "this ATM is not active");
        } else if self.is_stopping() {
            return (BTreeSet::new(), "atmd is shutting down");
        } else if serving.drops_all {
            return (BTreeSet::new(), "a tracked check fails");
        }
        let mut wanted = &self.routable | &self.addresses.sources;
        wanted.retain(|vip| self.wakers.firewall.has_vip(*vip));
        let kernel = self.wakers.floating.borrow();
        let floating = self.addresses.floating.iter();
        wanted.extend(
            floating.filter(|it| kernel.serving.lease.is_some() && !kernel.absent.contains(it)),
        );
        wanted.retain(|it| serving.status(*it).is_announced());
        (wanted, "no healthy server, or no longer served")
    }

    /// Records when this epoch's routes were first sent, which completes the failover timeline.
    /// This also applies if no VIP has a server, and so there are no routes to send.
    fn note_routes_sent(&self) {
        let node = &self.node;
        let last = node.routes_sent.borrow().map(|(epoch, _)| epoch);
        if let Some(lease) = node.lease.current().filter(|it| Some(it.epoch) != last) {
            node.routes_sent
                .send_replace(Some((lease.epoch, node.clock.now())));
        }
    }

    /// Logs the announced and withdrawn routes, and records them as events.
    fn record_routes(&mut self, routes: &BTreeSet<IpAddr>, why: &str) {
        let node = &self.node;
        let gone = prefixes(self.announced.difference(routes)).join(", ");
        let new = prefixes(routes.difference(&self.announced)).join(", ");
        if !gone.is_empty() {
            info!(routes = gone, why, "BGP routes withdrawn");
            self.drained_at = node.clock.now() + Duration::from_millis(self.settings.drain_ms);
            // Record no event after losing the lease. The successor's `active` event implies the
            // withdrawal.
            if node.has_leader_lease() {
                let text = format!("{} ({why}): {gone}", node.local.name);
                node.record_event(EventKind::RouteWithdrawn, text);
            }
        }
        if !new.is_empty() {
            info!(routes = new, "BGP routes announced");
            // Only the active ATM can write to the event log.
            if node.has_leader_lease() {
                let text = format!("{}: {new}", node.local.name);
                node.record_event(EventKind::RouteAnnounced, text);
            }
        }
        self.announced.clone_from(routes);
        let now = node.clock.now();
        let since = self.announced_since.unwrap_or(now);
        self.announced_since = (!routes.is_empty()).then_some(since);
        if !routes.is_empty() && now >= since + STABLE_AFTER {
            self.refusal = None;
        }
    }

    fn record_failure(&mut self, failure: &Failure) {
        let (peer, now) = (self.settings.peer, self.node.clock.now());
        self.last_error
            .take_if(|(_, at)| now >= *at + ERROR_KEPT_FOR);
        let earlier = self.last_error.map(|(error, _)| error);
        self.failure = format!("its BGP session with {peer} is down: {failure}");
        match (failure, earlier) {
            (Failure::Bgp(error), _) => {
                if earlier != Some(*error) {
                    warn!(%peer, %error, "BGP session failed");
                }
                self.last_error = Some((*error, now));
                self.refusal = Refusal::after(*error, self.refusal, now).or(self.refusal);
            }
            (Failure::Io(_), Some(earlier)) => {
                // Put the cause first, because the event log truncates this message.
                self.failure = format!(
                    "its BGP session with {peer} is down: {earlier}; since then, {failure}"
                );
            }
            (Failure::Io(_), None) => {}
        }
        self.publish_down("idle");
    }

    fn publish_session(&mut self, session: &Session) {
        match session.state() {
            SessionState::OpenSent => self.publish_down("open-sent"),
            SessionState::OpenConfirm => self.publish_down("open-confirm"),
            SessionState::Established => {
                let peer = self.settings.peer;
                let known = self.node.local.bgp();
                if known.is_none_or(|known| known.state != proto::BGP_ESTABLISHED) {
                    info!(%peer, "BGP session established");
                }
                (self.failure, self.last_error) = (String::new(), None);
                let refused = self.addresses.all().find(|it| !session.accepts(*it));
                let error = refused.map(|address| {
                    let version = if address.is_ipv4() { 4 } else { 6 };
                    format!(
                        "its BGP session with {peer} cannot announce {address}: enable \
                         IPv{version} for that session in BIRD or FRR"
                    )
                });
                let refusal = self.refusal.filter(|it| self.node.clock.now() < it.until);
                let refusal = refusal.map(|Refusal { why, unfit_for, .. }| {
                    format!(
                        "its BGP peer {peer} refused the routes ({why}): check its prefix limit \
                         and `next_hop`; then wait up to {} s, or restart atmd",
                        unfit_for.as_secs()
                    )
                });
                let defaults = session.default_routes();
                let fault = error.or(refusal).map(|why| Finding::new("", why));
                let fault = fault.or(self.check_uplinks(defaults));
                self.publish(proto::BGP_ESTABLISHED, fault, defaults);
            }
        }
    }

    /// Compares this ATM's default routes of IPv4 and IPv6 with those of the other ATMs. Not every
    /// router sends one, so a missing route is a fault only while another ATM has it.
    fn check_uplinks(&mut self, own: [bool; 2]) -> Option<Finding> {
        let local = &self.node.local;
        let (statuses, mut fault, mut lost_by_all) = (local.peer_table.last_known(), None, None);
        for (at, version) in [4, 6].into_iter().enumerate() {
            let mut sessions = statuses.iter().filter_map(|it| it.bgp.as_ref());
            let has_other = sessions.any(|it| [it.has_default_ipv4, it.has_default_ipv6][at]);
            self.had_uplink[at] |= own[at] || has_other;
            let is_of_version = |it: IpAddr| it.is_ipv4() == (version == 4);
            let is_missing = !own[at] && self.addresses.all().any(is_of_version);
            if is_missing && has_other {
                let why = format!(
                    "its routing daemon has no IPv{version} default route from the routers, \
                     unlike another ATM's: check its BGP sessions with them"
                );
                fault = Some(Finding::new("", why).with_grace(UPLINK_GRACE));
            } else if is_missing && self.had_uplink[at] {
                lost_by_all = Some(version);
            }
        }
        local.monitor.set(Kind::UplinkLost, lost_by_all);
        fault
    }

    fn publish_down(&self, state: &str) {
        let fault = (!self.failure.is_empty()).then(|| Finding::new("", &self.failure));
        self.publish(state, fault, [false; 2]);
    }

    /// Publishes the session in `status`. A `fault` marks this ATM as unable to serve.
    fn publish(&self, state: &str, fault: Option<Finding>, default_routes: [bool; 2]) {
        let [has_default_ipv4, has_default_ipv6] = default_routes;
        let local = &self.node.local;
        local.monitor.observe(Kind::BgpDown, fault);
        let error = local.monitor.conditions().text_of(Kind::BgpDown);
        local.set_bgp(Some(v1::BgpSession {
            state: state.to_owned(),
            peer: self.settings.peer.to_string(),
            routes: prefixes(self.announced.iter()),
            error: error.unwrap_or_default(),
            has_default_ipv4,
            has_default_ipv6,
        }));
    }

    /// Clears the session state when no address uses BGP.
    fn clear(&mut self) {
        self.node.local.monitor.observe(Kind::UplinkLost, []);
        (self.failure, self.last_error, self.refusal) = (String::new(), None, None);
        self.node.local.monitor.observe(Kind::BgpDown, []);
        self.node.local.set_bgp(None);
    }
}

async fn in_time<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(IO_TIMEOUT, work).await?
}

/// Formats addresses as host routes.
fn prefixes<'a>(addresses: impl Iterator<Item = &'a IpAddr>) -> Vec<String> {
    let length = |address: &IpAddr| if address.is_ipv4() { 32 } else { 128 };
    addresses.map(|it| format!("{it}/{}", length(it))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_new_refusal_of_the_routes_doubles_the_time_without_the_role() {
        let notified = |code, subcode| SessionError::Notified(Notification(code, subcode));
        assert_eq!(Refusal::after(notified(6, 2), None, Instant::BOOT), None);
        let first = Refusal::after(notified(3, 8), None, Instant::BOOT);
        let retried = Refusal::after(notified(3, 8), first, Instant::BOOT + RETRY_MAX);
        assert_eq!(retried.unwrap().unfit_for, UNFIT_MIN);
        let next = |last: &Refusal| Refusal::after(notified(6, 1), Some(*last), last.until);
        let times = std::iter::successors(first, next).map(|it| it.unfit_for.as_secs());
        let times: Vec<u64> = times.take(7).collect();
        assert_eq!(times, [30, 60, 120, 240, 480, 600, 600]);
    }
}
