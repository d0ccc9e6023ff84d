//! Keeps the probe path open, and tells a broken path from a server that is silent at its VIP.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use conf::Protocol;
use dataplane::ProbePath;
use model::health::{Check, CheckSpec};

use super::{CheckError, Checks, Reason, not_at_vip};
use crate::cluster::peer::replies::Source;
use crate::host::workers::{block_in_place, lock_in_place};

/// The delay before retrying a probe path that could not be opened.
const REOPEN_AFTER: Duration = Duration::from_secs(10);

/// The time for which no server must have replied through a probe path before it is recreated.
const RECREATE_AFTER: Duration = Duration::from_secs(60);

/// The least time between two comparisons of the probe path with the host's interfaces. Each silent
/// server asks for one.
const EXAMINE_AFTER: Duration = Duration::from_secs(1);

/// The state of the probe path, which delivers checks to a server's VIP by the same forwarding
/// method as client traffic.
#[derive(Default)]
pub(super) struct ProbePathState {
    open: Option<ProbePath>,
    opened: Option<Instant>,
    examined: Option<Instant>,
    /// The time and the error of the last failed attempt to open the path.
    failed: Option<(Instant, String)>,
    /// The VIPs that cannot currently be checked, each with the reason. The `bool` in the key is
    /// true if the server is on this host.
    lacking: BTreeMap<(IpAddr, bool), String>,
    /// The time of the last reply from a VIP, per [`kind`] of path.
    worked: BTreeMap<(&'static str, bool), Instant>,
}

impl Checks {
    /// Returns the source address of a UDP service's reply if it was not the VIP. Considers only
    /// replies received after `since`, for checks sent to the probe address `at`.
    pub(super) fn wrong_source(
        &self,
        spec: &CheckSpec,
        at: IpAddr,
        since: Instant,
    ) -> Option<IpAddr> {
        let Check::Service {
            port,
            protocol: Protocol::Udp,
            ..
        } = &spec.check
        else {
            return None;
        };
        let path = self.path.lock();
        path.open.as_ref()?.wrong_source((at, *port).into(), since)
    }

    /// Records a reply from a VIP, which proves that the probe path works.
    pub(super) fn note_reply(&self, spec: &CheckSpec, vip: IpAddr) {
        let mut path = self.path.lock();
        path.lacking.remove(&(vip, self.is_local(spec)));
        self.replies.note_reply(Source::Vip(vip));
        // A reply from a local server does not cross the network, so it proves nothing about the
        // path to other servers.
        if !self.is_local(spec) {
            self.replies.end_silence(Source::Vip(vip));
            path.worked.insert(kind(spec, vip), Instant::now());
        }
    }

    /// Returns true if the server is on this host.
    fn is_local(&self, spec: &CheckSpec) -> bool {
        self.addresses.contains(&spec.address)
    }

    /// Decides the result for a server that replies at its own address, but has not replied at the
    /// VIP after the time `since`.
    ///
    /// The check fails only if another server has replied over the same kind of path in that time.
    /// Otherwise this ATM's probe path is probably broken, for example by a firewall or a network
    /// manager, and failing the check would take all servers down at once.
    pub(super) async fn silent_at_vip(
        &self,
        spec: &CheckSpec,
        vip: IpAddr,
        why: Reason,
        since: Instant,
    ) -> Result<(), CheckError> {
        let method = spec.method.as_str();
        let has_path = self.probe_address(spec, vip).await.is_some();
        let mut path = self.path.lock();
        let peers = path.worked.get(&kind(spec, vip));
        if has_path && peers.is_some_and(|at| *at > since) {
            path.lacking.remove(&(vip, self.is_local(spec)));
            self.replies.end_silence(Source::Vip(vip));
            return Err(not_at_vip(spec, vip, why));
        }
        if has_path {
            let why = format!("no server answers at {vip} by {method}: {why}");
            path.lacking.insert((vip, self.is_local(spec)), why);
            if !self.is_local(spec) {
                (self.replies).note_silence(Source::Vip(vip), spec.fresh_for());
            }
            // Recreate the probe path, in case another program has reconfigured the TUN device.
            // That interrupts all checks at VIPs, so a single lost check is no reason.
            let is_due = |at: Instant| at.max(since).elapsed() >= RECREATE_AFTER;
            if path.opened.is_some_and(is_due) {
                path.open = None;
            }
            drop(path);
            self.close_if_stale();
        }
        Ok(())
    }

    /// Discards the probe path errors of all VIPs except `vips`.
    pub(in crate::health) fn keep(&self, vips: &BTreeSet<IpAddr>) {
        let mut path = lock_in_place(&self.path);
        path.lacking.retain(|(vip, _), _| vips.contains(vip));
        self.replies.keep(vips);
    }

    /// Returns the VIPs at which no server replies, although some do at their own addresses.
    pub(in crate::health) fn silent_vips(&self) -> BTreeSet<IpAddr> {
        self.replies.silent_vips()
    }

    /// Returns the probe address that reaches `vip` on the server in `spec`, or `None` if the probe
    /// path is unavailable.
    pub(super) async fn probe_address(&self, spec: &CheckSpec, vip: IpAddr) -> Option<IpAddr> {
        match self.open_probe_address(spec, vip).await {
            Ok(at) => Some(at),
            Err(why) => {
                let mut path = self.path.lock();
                path.lacking.insert((vip, self.is_local(spec)), why);
                // A VIP stays silent while the path is recreated.
                if self.replies.is_silent(Source::Vip(vip)) {
                    (self.replies).note_silence(Source::Vip(vip), spec.fresh_for());
                }
                None
            }
        }
    }

    async fn open_probe_address(&self, spec: &CheckSpec, vip: IpAddr) -> Result<IpAddr, String> {
        let is_of_vip = |own: &IpAddr| own.is_ipv4() == vip.is_ipv4();
        if !self.addresses.iter().any(is_of_vip) {
            let version = if vip.is_ipv4() { "IPv4" } else { "IPv6" };
            return Err(format!("its interface has no {version} address"));
        }
        let at = self.open().await?.through(spec.address, vip, spec.method);
        at.ok_or_else(|| "there are too many checks at once".to_owned())
    }

    /// Returns the probe path, and opens it first if necessary.
    async fn open(&self) -> Result<ProbePath, String> {
        let _turn = self.opening.lock().await;
        {
            let mut path = self.path.lock();
            // Another program may have deleted the TUN device.
            path.open.take_if(|it| !it.is_open());
            if let Some(open) = &path.open {
                return Ok(open.clone());
            }
            if let Some((at, why)) = &path.failed
                && at.elapsed() < REOPEN_AFTER
            {
                return Err(why.clone());
            }
        }
        let opened = block_in_place(&*self.open_path).map_err(|error| error.to_string());
        let (mut path, now) = (self.path.lock(), Instant::now());
        match &opened {
            Ok(open) => (path.open, path.opened) = (Some(open.clone()), Some(now)),
            Err(why) => path.failed = Some((now, why.clone())),
        }
        opened
    }

    /// Closes the probe path if one of its interfaces has changed.
    fn close_if_stale(&self) {
        let open = {
            let mut path = self.path.lock();
            if path.examined.is_some_and(|at| at.elapsed() < EXAMINE_AFTER) {
                return;
            }
            path.examined = Some(Instant::now());
            path.open.clone().map(|open| (open, path.opened))
        };
        if let Some((open, opened)) = open
            && block_in_place(|| open.is_stale())
        {
            let mut path = self.path.lock();
            if path.opened == opened {
                path.open = None;
            }
        }
    }

    /// Returns the error, if any, that forces this ATM to check servers at their own addresses
    /// instead of at a VIP.
    pub(in crate::health) fn probe_path_error(&self) -> Option<String> {
        let path = lock_in_place(&self.path);
        path.lacking.values().next().cloned()
    }
}

/// Classifies a probe path by its forwarding method and by whether the VIP is IPv4. Paths of the
/// same kind tend to fail together.
fn kind(spec: &CheckSpec, vip: IpAddr) -> (&'static str, bool) {
    (spec.method.as_str(), vip.is_ipv4())
}
