//! Finds the ports of floating addresses at which this ATM cannot serve (ADR-0046), and reports
//! them with the balanced ports that its firewall closes (ADR-0054).
//!
//! Invariant: an owner gives way only for a defect that it would still have as a backup, and only
//! if that ends no open connection.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use failover::condition::Status;
use futures_util::future::join_all;
use proto::admin::v1::evidence::State;
use tokio::sync::watch;

use super::plan::{self, Plan, PlannedAddress};
use super::{Endpoint, Evidence, ProbeError, View, verdict};
use crate::cluster::Node;
use crate::cluster::monitor::{Finding, Kind};
use crate::cluster_file::ClusterFile;
use crate::host::tcp_sockets::{self, TcpSocket};
use crate::host::{self, FirewallReport, Host, arrivals};
use crate::timing::next_poll;

/// The interval between two samples, and the interval while anything is wrong.
const INTERVAL: Duration = Duration::from_secs(5);
const RETRY: Duration = Duration::from_secs(1);

/// The number of endpoints at which clients are looked for at one time.
const WATCHED_MAX: usize = 64;

/// The reason why an ATM cannot serve a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Defect {
    NoListener,
    /// Its firewall lets fewer probes through to its own address than another ATM's does.
    Filtered,
}

/// The defect of each port, and whether operators and the controller should act on it.
type Defects = BTreeMap<Endpoint, (Defect, Status)>;

/// Keeps the addresses of `file` away from this ATM until the first sample, if it lacks a listener.
/// A preferred ATM would otherwise take them back before its program has started.
pub(crate) fn sample_at_start(node: &Node, file: &ClusterFile) {
    let hosts = file.config.virtual_hosts.iter();
    let hosts = Vec::from_iter(hosts.filter(|it| plan::needs_listeners(it)));
    if hosts.is_empty() || node.is_portless {
        return;
    }
    let Ok(listeners) = tcp_sockets::listeners(&*node.host) else {
        return;
    };
    let mut addresses = BTreeSet::new();
    for host in hosts {
        let all = host
            .virtual_addresses()
            .filter_map(|it| it.address(&file.hosts));
        addresses
            .extend(all.filter(|it| !host.ports.each().all(|port| listens(&listeners, *it, port))));
    }
    let finding = (!addresses.is_empty()).then(|| Finding::suspected().with_addresses(addresses));
    node.local.monitor.observe(Kind::PortDown, finding);
}

/// Samples the ports until the task is aborted.
pub(super) async fn run(
    node: &Node,
    evidence: &Evidence,
    mut firewall: watch::Receiver<FirewallReport>,
) {
    let (mut defects, mut watched) = (Defects::new(), Vec::new());
    // Wait for the first plan.
    evidence.ports_are_due.notified().await;
    loop {
        let (plan, own) = (evidence.plan(), evidence.own(node));
        let failing = find_failing(node, evidence);
        let sockets = sample_sockets(&node.host, &plan, !failing.is_empty()).await;
        if let Some((listeners, connections)) = sockets {
            let (name, serving) = (&node.local.name, node.serving());
            let is_owner = |address| serving.status(address).is_announced();
            let is_in_use = connections.iter().any(|it| {
                let at = SocketAddr::new(it.address.ip().to_canonical(), it.address.port());
                it.is_established() && is_owner(at.ip()) && plan.verifies_port(at)
            });
            let shared = evidence.shared.lock();
            let view = shared.view_of_peers((name, &own), node.clock.now());
            defects.clear();
            for (address, planned) in plan.floating.iter().filter(|it| it.1.needs_listeners) {
                let own = planned.atms.iter().find(|it| it.0 == *name);
                for at in planned.endpoints(*address) {
                    let sample = Sample {
                        name,
                        is_owner: is_owner(*address),
                        listens: listens(&listeners, *address, at.port),
                        listens_at_own: own.is_some_and(|it| listens(&listeners, it.1, at.port)),
                        is_in_use,
                    };
                    defects.extend(sample.judge(&view, planned, at).map(|it| (at, it)));
                }
            }
            drop(shared);
            let report = firewall.borrow_and_update().clone();
            let vips = BTreeSet::from_iter(report.closed.iter().map(|it| it.address.ip()));
            let owned = vips.into_iter().filter(|vip| is_owner(*vip));
            node.local
                .monitor
                .observe(Kind::FirewallClosed, owned.map(|vip| Finding::new(vip, "")));
            let closed = describe_closed(&report);
            node.local
                .monitor
                .observe(Kind::PortDown, describe(&defects).into_iter().chain(closed));
            // A SYN proves nothing at a port without a listener.
            let open = failing
                .iter()
                .filter(|it| listens(&listeners, it.address, it.port));
            watched = open.copied().take(WATCHED_MAX).collect();
        }
        let watches = join_all(
            watched
                .iter()
                .map(|it| watch_clients(node, evidence, &plan, *it)),
        );
        let is_calm =
            failing.is_empty() && defects.is_empty() && firewall.borrow().closed.is_empty();
        tokio::select! {
            () = next_poll(&*node.clock, if is_calm { INTERVAL } else { RETRY }) => {}
            () = evidence.ports_are_due.notified(), if is_calm => {}
            Ok(()) = firewall.changed() => {}
            _ = watches, if !watched.is_empty() => {}
        }
    }
}

/// Returns the ports of this ATM's floating addresses at which the probes of another ATM fail.
fn find_failing(node: &Node, evidence: &Evidence) -> BTreeSet<Endpoint> {
    let (serving, shared) = (node.serving(), evidence.shared.lock());
    let seen = shared.peers.values().flatten();
    let failing = seen.filter(|(at, it)| {
        at.is_floating_port() && it.failure.is_some() && serving.status(at.address).is_announced()
    });
    failing.map(|(at, _)| *at).collect()
}

/// Returns the listeners and, if a port `is_failing`, the connections. Returns `None` on an error.
async fn sample_sockets(
    host: &Arc<dyn Host>,
    plan: &Plan,
    is_failing: bool,
) -> Option<(Vec<TcpSocket>, Vec<TcpSocket>)> {
    if !is_failing && !plan.floating.values().any(|it| it.needs_listeners) {
        return Some(Default::default());
    }
    let kernel = Arc::clone(host);
    let list = move || {
        let connections = if is_failing {
            tcp_sockets::accepted(&*kernel).ok()?
        } else {
            Vec::new()
        };
        Some((tcp_sockets::listeners(&*kernel).ok()?, connections))
    };
    host::blocking(&**host, list).await.ok()?
}

fn listens(listeners: &[TcpSocket], address: IpAddr, port: u16) -> bool {
    listeners
        .iter()
        .any(|it| it.address.port() == port && it.accepts(address))
}

/// Records the next client that passes the firewall at `at`. Never returns, so that a busy port is
/// sampled only once in each interval.
async fn watch_clients(node: &Node, evidence: &Evidence, plan: &Plan, at: Endpoint) {
    let atms = plan
        .floating
        .get(&at.address)
        .map_or(&[][..], |it| &it.atms);
    let is_client = |from: IpAddr| from != at.address && atms.iter().all(|it| it.1 != from);
    let to = SocketAddr::new(at.address, at.port);
    if arrivals::next_syn(to, is_client).await.is_ok() {
        evidence.shared.lock().clients.insert(at, node.clock.now());
    }
    std::future::pending().await
}

/// The state of one port on this ATM.
#[derive(Clone, Copy)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "they are independent measurements"
)]
struct Sample<'a> {
    name: &'a str,
    is_owner: bool,
    listens: bool,
    /// True if a program listens at this ATM's own address.
    listens_at_own: bool,
    /// True if a client has an open connection to any port of this ATM's floating addresses.
    is_in_use: bool,
}

impl Sample<'_> {
    fn judge(
        self,
        view: &View<'_>,
        planned: &PlannedAddress,
        at: Endpoint,
    ) -> Option<(Defect, Status)> {
        let (_, own) = planned.atms.iter().find(|it| it.0 == self.name)?;
        let closed = view.closed_ports(at, &planned.atms);
        let closed = closed.iter().find(|it| it.atm == self.name);
        let is_refused = closed.is_some_and(|it| it.refused);
        // A program that listens at the floating address alone explains a refusal.
        let is_filtered = closed.is_some() && (self.listens_at_own || !is_refused);
        if self.is_owner {
            let seen = view.observations(at);
            let failure = verdict::lasting_failure(&seen, view.now)?;
            let defect = match self.listens {
                // A NAT rule may pass the port to a container, whose connections are not visible.
                false => (failure.why == ProbeError::Refused).then_some(Defect::NoListener),
                true => is_filtered.then_some(Defect::Filtered),
            };
            let status = if self.is_in_use {
                Status::Suspected
            } else {
                Status::Raised
            };
            return Some((defect?, status));
        }
        // A port that is open without a listener leads to a container.
        let is_open = view.judge_plainly(at.on_atm(*own)).state() == State::Probe;
        if !self.listens && (self.listens_at_own || !is_open) {
            return Some((Defect::NoListener, Status::Raised));
        }
        // The status reports a backup's silent port by itself.
        let status = match is_refused {
            true => Status::Raised,
            false => Status::Suspected,
        };
        is_filtered.then_some((Defect::Filtered, status))
    }
}

/// Describes the most serious defect. The finding names the addresses of all with its status.
fn describe(defects: &Defects) -> Option<Finding> {
    let worst = defects
        .iter()
        .min_by_key(|(_, (defect, status))| (*status != Status::Raised, *defect));
    let (Endpoint { address, port, .. }, &(defect, status)) = worst?;
    let why = match defect {
        Defect::NoListener => format!(
            "no program listens on TCP port {port} for that address; correct that, or add \
             verify=possible if it listens only on the owner, or behind NAT"
        ),
        Defect::Filtered => format!("its firewall blocks TCP port {port}, unlike another ATM's"),
    };
    let alike = defects.iter().filter(|(_, it)| it.1 == status);
    Some(Finding {
        status,
        // A program may just be restarting, so this takes a second sample.
        grace: RETRY / 2,
        addresses: alike.map(|(at, _)| at.address).collect(),
        ..Finding::new("", format!("{address}: {why}"))
    })
}

/// Names the balanced ports that the host's firewall closes. They are reported as this kind,
/// because an ATM of version 0.2.0 would hand its addresses to one with an unknown degradation.
fn describe_closed(report: &FirewallReport) -> Option<Finding> {
    /// Keeps the message short enough for a Hello response.
    const NAMED_MAX: usize = 40;
    const SUBJECT: &str = "firewall";
    if report.closed.is_empty() {
        let untried = Finding {
            status: Status::Suspected,
            ..Finding::new(SUBJECT, "")
        };
        return (!report.untried.is_empty())
            .then(|| untried.with_addresses(report.untried.clone()));
    }
    let named = report.closed.iter().take(NAMED_MAX);
    let mut named = Vec::from_iter(named.map(|it| it.to_string()));
    let more = report.closed.len() - named.len();
    named.extend((more > 0).then(|| format!("{more} more")));
    let detail = format!(
        "{}: its firewall admits no client there; open each port in it, or set \
         firewall = \"bypass\" in atmd.toml",
        named.join(", ")
    );
    Some(
        Finding::new(SUBJECT, detail)
            .with_addresses(report.closed.iter().map(|it| it.address.ip())),
    )
}

#[cfg(test)]
mod tests {
    use model::Instant;

    use super::super::{Failure, Kind, Observation, Observations};
    use super::Defect::{Filtered, NoListener};
    use super::Status::{Raised, Suspected};
    use super::*;

    const OWNER: Sample<'_> = Sample {
        name: "atm1",
        is_owner: true,
        listens: true,
        listens_at_own: false,
        is_in_use: false,
    };

    /// Judges at second 100. Each word is an observation: the host (`v` for the floating address),
    /// `p` for a passed probe, `h` for a client, or `t` or `r` for probes that time out or are
    /// refused, and the time.
    fn judge(sample: Sample<'_>, words: &str) -> Option<(Defect, Status)> {
        let time = |second| Instant::BOOT + Duration::from_secs(second);
        let address = |last| IpAddr::from([10, 0, 0, last]);
        let at = Endpoint {
            address: address(b'v'),
            kind: Kind::Floating,
            port: 80,
        };
        let mut all = Observations::new();
        for word in words.split_whitespace() {
            let (host, since) = (word.as_bytes()[0], time(word[2..].parse().unwrap()));
            let endpoint = if host == b'v' {
                at
            } else {
                at.on_atm(address(host))
            };
            let seen: &mut Observation = all.entry(endpoint).or_default();
            let failure = |why| Some(Failure { since, why });
            match &word[1..2] {
                "p" => seen.passed = Some(since),
                "h" => seen.handshake = Some(since),
                "t" => seen.failure = failure(ProbeError::NoReply),
                _ => seen.failure = failure(ProbeError::Refused),
            }
        }
        let planned = PlannedAddress {
            verify: conf::Verify::All,
            ports: vec![80],
            needs_listeners: true,
            lacks_ports: false,
            atms: vec![
                ("atm1".into(), address(b'1')),
                ("atm2".into(), address(b'2')),
            ],
        };
        sample.judge(&View::new(vec![("any", &all)], time(100)), &planned, at)
    }

    #[test]
    fn an_owner_gives_way_only_if_its_own_address_shows_the_filter_too() {
        for (what, words, gives_way) in [
            ("its firewall", "vp85 vt90 1t91 2p97", true),
            ("programs at the address alone", "vt90 1t10 2r10", true),
            ("too early", "vp92 vt97 1t97 2p99", false),
            ("clients are served", "vp85 vt90 vh93 1t91 2p97", false),
            (
                "a filter or a flood at the address alone",
                "vp85 vt90 1p97 2p97",
                false,
            ),
            ("both firewalls drop", "vp85 vt90 1t91 2p86 2t91", false),
            ("both firewalls reject", "vp85 vr90 1r10 2r10", false),
            ("no news of the backup", "vp85 vt90 1t91 2p88", false),
        ] {
            assert_eq!(
                judge(OWNER, words),
                gives_way.then_some((Filtered, Raised)),
                "{what}"
            );
        }
    }

    #[test]
    fn an_owner_keeps_the_connections_that_it_has_or_cannot_see() {
        let (busy, deaf) = (
            Sample {
                is_in_use: true,
                ..OWNER
            },
            Sample {
                listens: false,
                ..OWNER
            },
        );
        assert_eq!(judge(busy, "vt90 1t91 2p97"), Some((Filtered, Suspected)));
        assert_eq!(judge(deaf, "vr90"), Some((NoListener, Raised)));
        assert_eq!(judge(deaf, "vt90 1t91 2p97"), None);
        assert_eq!(judge(deaf, "vp97 1r10 2r10"), None);
    }

    #[test]
    fn a_listener_at_the_own_address_explains_the_probes_of_that_address() {
        for (what, listens, listens_at_own, words, expected) in [
            (
                "a wrong address",
                false,
                true,
                "1p97 2r10",
                Some(NoListener),
            ),
            ("the right one", true, false, "1r10 2p97", None),
            ("a reject rule", true, true, "1r10 2p97", Some(Filtered)),
        ] {
            let backup = Sample {
                is_owner: false,
                listens,
                listens_at_own,
                ..OWNER
            };
            assert_eq!(
                judge(backup, words),
                expected.map(|it| (it, Raised)),
                "{what}"
            );
        }
    }

    #[test]
    fn a_backup_needs_a_listener_and_a_port_that_is_as_open_as_the_others() {
        for (listens, words, expected) in [
            (true, "1r10 2r10", None),
            (false, "1r10 2r10", Some((NoListener, Raised))),
            (false, "1p97 2p97", None),
            (true, "1t90 2p97", Some((Filtered, Suspected))),
            (true, "1t90 2r10", Some((Filtered, Suspected))),
        ] {
            let backup = Sample {
                is_owner: false,
                listens,
                ..OWNER
            };
            assert_eq!(judge(backup, words), expected, "{words}");
        }
    }
}
