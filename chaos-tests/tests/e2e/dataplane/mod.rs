//! Tests the packet engine against real network stacks, with the clients' default offloads. Only
//! replication is simulated.

mod failures;
mod fast_path;
mod fencing;
mod firewall;
mod floods;
mod forwarding;
mod hairpin;
mod hashing;
mod host_traffic;
mod multicast;
mod trace;
mod traffic;
mod vlan;

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use chaos_tests::cluster::eventually;
use conf::{ForwardingMethod, Protocol, Replication};
use dataplane::{
    Count, EngineConfig, EngineExit, EngineSnapshot, Handle, LeaseCell, OffloadMode, PortKind,
    SyncEvent, boottime,
};
use dataplane_core::testing::{real_server, virtual_service};
use dataplane_core::{ForwardingTable, Limits, VirtualService};
use model::ids::Epoch;

use crate::bare_lab::{BareLab, SERVER, VIP, block_on};

const PORT: u16 = 80;
const PORTS: [PortKind; 2] = [PortKind::Ring, PortKind::Pnet];
/// The longest wait for a condition.
const LIMIT: Duration = Duration::from_secs(20);

/// Starts a lab whose server has the VIP on `lo` and does not answer ARP for it.
fn start_lab() -> Option<BareLab> {
    let lab = BareLab::start()?;
    lab.sysctl("serv1", "ipv4/conf/all/arp_ignore", "1");
    lab.sysctl("serv1", "ipv4/conf/all/arp_announce", "2");
    lab.run("serv1", &format!("ip addr add {VIP}/32 dev lo"));
    Some(lab)
}

fn set_mtu(lab: &BareLab, mtu: u16) {
    for host in ["client", "atm1", "serv1"] {
        lab.run("switch", &format!("ip link set p-{host} mtu {mtu}"));
        lab.run(host, &format!("ip link set eth0 mtu {mtu}"));
    }
}

/// An engine whose sync records are committed immediately.
struct Router {
    handle: Handle,
    lease: Arc<LeaseCell>,
}

impl Router {
    /// Starts an engine on `atm1`, without the fast path.
    fn start(lab: &BareLab, port: PortKind, method: ForwardingMethod) -> Self {
        lab.on("atm1", || Self::start_here(port, method, OffloadMode::Off))
    }

    /// Starts an engine with the lease and a record of the [`traffic::Stream`] connection.
    fn start_active(lab: &BareLab, port: PortKind) -> Self {
        let router = Self::start(lab, port, ForwardingMethod::Direct);
        router.commit_stream();
        router.grant(1);
        router
    }

    /// Starts an engine in the calling thread's network namespace.
    fn start_here(port: PortKind, method: ForwardingMethod, offload: OffloadMode) -> Self {
        let lease = Arc::new(LeaseCell::new());
        let config = config("eth0", port, offload);
        let (handle, mut events) = dataplane::start(config, Arc::clone(&lease)).unwrap();
        block_on(handle.install(table(method))).unwrap();
        block_on(handle.barrier()).unwrap();
        let replicator = handle.clone();
        let replicate = async move {
            while let Some(event) = events.records.recv().await {
                let change = match event {
                    SyncEvent::Record(_, change) => change,
                    SyncEvent::CommitHashTable(..)
                    | SyncEvent::MarkHashed(_)
                    | SyncEvent::Watch(..)
                    | SyncEvent::Ecmp { .. }
                    | SyncEvent::FindDatagram(_) => {
                        continue;
                    }
                };
                if replicator.commit(vec![change]).await.is_err() {
                    return;
                }
            }
        };
        thread::spawn(move || block_on(replicate));
        Self { handle, lease }
    }

    fn commit_stream(&self) {
        block_on(self.handle.commit(vec![traffic::stream_record()])).unwrap();
    }

    /// Grants a lease that outlasts the test.
    fn grant(&self, epoch: u64) {
        assert!(self.lease.grant(Epoch(epoch), boottime() + 10 * LIMIT));
    }

    fn count(&self, count: Count) -> u64 {
        self.handle.stats().count(count)
    }

    fn snapshot(&self) -> EngineSnapshot {
        block_on(self.handle.snapshot()).unwrap()
    }

    fn shutdown(&self) -> EngineExit {
        block_on(self.handle.shutdown())
    }

    /// Waits for a condition, and panics with the engine's counters after [`LIMIT`].
    #[track_caller]
    fn wait_for(&self, what: &str, condition: impl FnMut() -> bool) {
        if let Err(error) = eventually(what, LIMIT, condition) {
            panic!("{error}: {}", self.counters());
        }
    }

    fn counters(&self) -> String {
        let counts = Count::ALL.map(|count| (count.name(), self.count(count)));
        format!("{:?} {counts:?}", self.snapshot())
    }
}

impl Drop for Router {
    /// Shuts down explicitly, because the replicator's handle would keep the engine running.
    fn drop(&mut self) {
        self.shutdown();
    }
}

fn config(interface: &str, port: PortKind, offload: OffloadMode) -> EngineConfig {
    EngineConfig {
        ifaces: vec![interface.into()],
        port,
        offload,
        has_services: true,
        limits: Limits { pending_max: 1000 },
    }
}

fn table(method: ForwardingMethod) -> ForwardingTable {
    ForwardingTable {
        applied_index: 1,
        vips: vec![VIP.into()],
        services: vec![VirtualService {
            replication: Replication::Quorum,
            ..virtual_service(1, VIP, Protocol::Tcp, PORT, &[(1, 1)])
        }],
        servers: vec![real_server(1, SERVER, method)],
        connections_max: 10_000,
        connection_timeout: Duration::from_secs(30),
        send_arp_delay: Duration::from_secs(20),
        ..Default::default()
    }
}
