//! The node's grip on an engine.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};

use dataplane_core::{
    Forwarder, ForwardingTable, IfaceId, Interface, Limits, OtherAtms, Progress, Replacement,
};
use model::Instant;
use model::connections::{ConnectionChange, ConnectionKey};
use tokio::sync::{mpsc, oneshot, watch};
use tracing::info;

use crate::clock::{Clock, SystemClock};
use crate::engine::{
    Engine, EngineExit, EngineRequest, OpenPort, Opener, PendingResponses, RxBatch, Snapshot,
};
use crate::events::{self, Events};
use crate::lease_cell::LeaseCell;
use crate::local::hairpin_tun::HairpinTun;
use crate::network::LinkState;
use crate::offload::{KernelOffload, OffloadMode};
use crate::port::{self, InterfaceError, Port, PortKind};
use crate::stats::Stats;
use crate::trace::{self, Trace, TraceError, TraceFilter, Traces};
use crate::tx_queue::TxQueue;
use crate::wake;

/// Messages that wait for the engine. It takes up to 64 per batch, so this is a few milliseconds; past it the node waits.
const CONTROL_MAX: usize = 256;
/// Events that wait for the node: what arrives in 100 ms at 160,000 new connections a second. Past it new connections are
/// refused by name, and the client's TCP tries again.
const EVENTS_MAX: usize = 16_384;

/// What an engine is made of.
#[derive(Clone, Debug)]
pub struct EngineConfig {
    /// The interfaces, 1 to 256: the place of each is its [`IfaceId`].
    pub ifaces: Vec<IfaceConfig>,
    /// How packets are received and sent.
    pub port: PortKind,
    /// Who forwards established connections.
    pub offload: OffloadMode,
    /// Bounds of the forwarder.
    pub limits: Limits,
}

/// One interface of an engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IfaceConfig {
    /// The interface's name.
    pub interface: String,
    /// Which of its IPv4 addresses is ours; `None`: its first.
    pub address: Option<Ipv4Addr>,
}

impl From<&str> for IfaceConfig {
    /// The interface of this name, with its first address.
    fn from(interface: &str) -> Self {
        Self {
            interface: interface.to_owned(),
            address: None,
        }
    }
}

/// Why an engine did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Packet sockets are not allowed: the process lacks CAP_NET_RAW. Exit code 77 (EX_NOPERM).
    #[error(
        "no permission for packet sockets: run as root or give the program CAP_NET_RAW and CAP_NET_ADMIN"
    )]
    NotPermitted,
    /// An interface cannot be used.
    #[error(transparent)]
    Interface(InterfaceError),
    /// There has to be one.
    #[error("the packet engine has no interface")]
    NoInterface,
    /// The cell already belongs to an engine.
    #[error("this lease already belongs to another engine")]
    LeaseInUse,
    /// The system has no room for a thread or an eventfd.
    #[error("cannot start the packet engine")]
    System(#[from] io::Error),
}

impl From<InterfaceError> for StartError {
    fn from(error: InterfaceError) -> Self {
        match error {
            InterfaceError::NotPermitted => Self::NotPermitted,
            InterfaceError::Missing { .. }
            | InterfaceError::NotEthernet(_)
            | InterfaceError::NoIpv4(_)
            | InterfaceError::NoSuchAddress { .. }
            | InterfaceError::Io { .. } => Self::Interface(error),
        }
    }
}

/// The engine is gone: see [`Handle::closed`] for the reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the packet engine has ended")]
pub struct Gone;

/// An engine from outside. Clones are the same engine; it ends with `shutdown` or with the last clone.
#[derive(Clone, Debug)]
pub struct Handle {
    control: mpsc::Sender<EngineRequest>,
    shared: Arc<HandleState>,
}

#[derive(Debug)]
struct HandleState {
    waker: Arc<OwnedFd>,
    stats: Arc<Stats>,
    interfaces: Vec<Interface>,
    offload: Arc<KernelOffload>,
    ended: watch::Receiver<Option<EngineExit>>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Drop for HandleState {
    /// The control channel closes just before or after; the engine must look.
    fn drop(&mut self) {
        wake::notify(&self.waker);
    }
}

/// Opens the ports, in this thread's network namespace, and starts the engine's thread. `lease` serves this engine alone.
pub fn start(config: EngineConfig, lease: Arc<LeaseCell>) -> Result<(Handle, Events), StartError> {
    let mut found = Vec::new();
    let mut ifaces = Vec::new();
    for IfaceConfig { interface, address } in &config.ifaces {
        let there = port::find(interface, *address)?;
        let port = port::open(config.port, &there)
            .map_err(|source| InterfaceError::io(interface, source))?;
        ifaces.push((there.interface.clone(), port));
        found.push(there);
    }
    let offload = Arc::new(KernelOffload::open(&config));
    for ((iface, config), (found, (_, port))) in
        (0..).zip(&config.ifaces).zip(found.iter().zip(&ifaces))
    {
        offload.start(IfaceId(iface), &config.interface, found.link.index, &port.0);
    }
    let hairpin_tun = found.first().and_then(|first| {
        let hairpin_tun = HairpinTun::open(&first.interface);
        hairpin_tun.map_err(|error| {
            info!(%error, "this host cannot use the VIPs while it is the active ATM: no TUN device");
        }).ok()
    });
    let name = config.ifaces.first().map_or("dp", |iface| &iface.interface);
    let name = format!("dp-{name}");
    let platform = Platform {
        ifaces,
        hairpin_tun,
        offload,
        clock: Arc::new(SystemClock),
    };
    let (handle, events, engine, exit_sender) = assemble(config, platform, lease)?;
    let thread = thread::Builder::new().name(name).spawn(move || {
        // A panic drops the sender without a word: that is how it is told.
        let end = engine.run();
        exit_sender.send_replace(Some(end));
    })?;
    *handle
        .shared
        .thread
        .lock()
        .unwrap_or_else(PoisonError::into_inner) = Some(thread);
    Ok((handle, events))
}

/// An engine that does not run yet, the grip on it, and where its end is to be told.
type Assembled = (Handle, Events, Engine, watch::Sender<Option<EngineExit>>);

/// An engine without a thread, which works when it is told to.
pub struct Stepper {
    engine: Engine,
    arrived: Option<RxBatch>,
    responses: PendingResponses,
    exit_sender: watch::Sender<Option<EngineExit>>,
}

impl Stepper {
    /// Whether somebody has called the engine since the last batch, or the time has come for something. Frames are the port's matter.
    pub fn is_due(&self) -> bool {
        self.arrived.is_some() || self.engine.is_due()
    }

    /// Begins a batch: takes the frames that have arrived. What comes later waits for the next one.
    pub fn receive(&mut self) {
        if self.arrived.as_ref().is_none_or(RxBatch::is_empty) {
            self.arrived = Some(self.engine.receive());
        }
    }

    /// Does the rest of the batch, or a whole one. `false`: the engine has ended.
    pub fn step(&mut self) -> bool {
        self.receive();
        let Some(arrived) = self.arrived.take() else {
            return true;
        };
        let end = match self.engine.batch(&arrived, &mut self.responses) {
            Err(ended) => ended,
            Ok(()) if self.responses.shutdown => EngineExit::Shutdown,
            Ok(()) => return true,
        };
        self.exit_sender.send_replace(Some(end));
        false
    }
}

/// An engine on the caller's own ports, one for each interface, and clock. It has no thread: the caller steps it.
pub fn start_stepped(
    config: EngineConfig,
    ifaces: &[(Interface, Arc<dyn Port>)],
    clock: Arc<dyn Clock>,
    lease: Arc<LeaseCell>,
) -> Result<(Handle, Events, Stepper), StartError> {
    let platform = Platform {
        ifaces: ifaces
            .iter()
            .map(|(interface, port)| (interface.clone(), port::external(port)))
            .collect(),
        hairpin_tun: None,
        offload: Arc::default(),
        clock,
    };
    let (handle, events, engine, exit_sender) = assemble(config, platform, lease)?;
    let stepper = Stepper {
        engine,
        arrived: None,
        responses: PendingResponses::default(),
        exit_sender,
    };
    Ok((handle, events, stepper))
}

/// What an engine is put together around.
struct Platform {
    ifaces: Vec<(Interface, (port::Receiver, port::Sender))>,
    hairpin_tun: Option<HairpinTun>,
    offload: Arc<KernelOffload>,
    clock: Arc<dyn Clock>,
}

fn assemble(
    config: EngineConfig,
    platform: Platform,
    lease: Arc<LeaseCell>,
) -> Result<Assembled, StartError> {
    let Platform {
        ifaces,
        hairpin_tun,
        offload,
        clock,
    } = platform;
    let waker = wake::waker().map_err(io::Error::from)?;
    if !lease.attach(Arc::clone(&waker)) {
        return Err(StartError::LeaseInUse);
    }
    let stats = Arc::new(Stats::default());
    let (control, control_receiver) = mpsc::channel(CONTROL_MAX);
    let (events, event_receiver) = events::queue(EVENTS_MAX);
    let interfaces: Vec<_> = ifaces.iter().map(|(found, _)| found.clone()).collect();
    let mut all = interfaces.iter().cloned();
    let first = all.next().ok_or(StartError::NoInterface)?;
    let mut forwarder = Forwarder::new(first, config.limits);
    all.for_each(|interface| forwarder.add_iface(interface));
    let mut tx_queue = TxQueue::new(
        Arc::clone(&lease),
        events,
        Arc::clone(&stats),
        Arc::clone(&clock),
    );
    if let Some(gate) = &offload.kernel {
        lease.attach_gate(Arc::clone(gate));
    }
    tx_queue.gate = offload.kernel.clone();
    if offload.fast_path().is_some() {
        forwarder.fast_path().enable();
    }
    let mut ports = Vec::new();
    for (wanted, (interface, (receiver, sender))) in config.ifaces.into_iter().zip(ifaces) {
        let frame_len_max = port::ETHERNET_OVERHEAD + usize::from(interface.mtu);
        tx_queue.add(interface.mac, frame_len_max, sender);
        ports.push(OpenPort {
            receiver: Some(receiver),
            frames: 0,
            received: 0,
            quiet: (Instant::BOOT, 0),
            opener: Opener::new(wanted, config.port, interface),
        });
    }
    if hairpin_tun.is_some() {
        tx_queue.enable_hairpin();
    }
    let engine = Engine {
        forwarder,
        ports,
        hairpin_tun,
        tx_queue,
        offload: Arc::clone(&offload),
        control: control_receiver,
        replacement: None,
        waker: Arc::clone(&waker),
        stats: Arc::clone(&stats),
        traces: Traces::default(),
        clock,
    };
    let (exit_sender, ended) = watch::channel(None);
    let shared = HandleState {
        waker,
        stats,
        interfaces,
        offload,
        ended,
        thread: Mutex::new(None),
    };
    let handle = Handle {
        control,
        shared: Arc::new(shared),
    };
    Ok((handle, event_receiver, engine, exit_sender))
}

impl Handle {
    /// The interfaces as found at the start, by interface. Their IPv6 addresses may have changed since.
    pub fn interfaces(&self) -> &[Interface] {
        &self.shared.interfaces
    }

    /// Frames that the kernel's look at the lease threw away; `None`: there is no such look.
    pub fn gate_dropped(&self) -> Option<u64> {
        Some(self.shared.offload.kernel.as_ref()?.dropped())
    }

    /// Frames that the fast path took and could not send; `None`: there is no fast path.
    pub fn offload_lost(&self) -> Option<u64> {
        Some(self.shared.offload.fast_path()?.lost())
    }

    /// Says why the kernel forwards less than it was asked to, in words that follow the ATM's name.
    pub fn offload_lack(&self) -> Option<String> {
        self.shared.offload.lack()
    }

    /// Counters and instants that are read without asking the engine.
    pub fn stats(&self) -> &Stats {
        &self.shared.stats
    }

    /// Swaps the forwarding table between two batches. Waits while the engine has 256 messages before it.
    pub async fn install(&self, table: ForwardingTable) -> Result<(), Gone> {
        self.send(EngineRequest::Install(Box::new(table))).await
    }

    /// An interface is like this from the next batch on. The VIPs are announced anew, if this ATM speaks for them: the network may know
    /// another way to us.
    pub async fn set_link(&self, iface: IfaceId, link: LinkState) -> Result<(), Gone> {
        self.send(EngineRequest::Link(iface, link)).await
    }

    /// The other ATMs on the network of an interface, and which of them is active, are these from the next batch on.
    pub async fn set_other_atms(&self, iface: IfaceId, others: OtherAtms) -> Result<(), Gone> {
        self.send(EngineRequest::OtherAtms(iface, Box::new(others)))
            .await
    }

    /// Hands over committed records; frames held for them leave with this batch (while the lease is held).
    pub async fn commit(&self, changes: Vec<ConnectionChange>) -> Result<(), Gone> {
        for slice in changes.chunks(Forwarder::RECORDS_AT_ONCE) {
            self.send(EngineRequest::Commit(slice.to_vec())).await?;
        }
        Ok(())
    }

    /// Replaces the connections and the sticky clients by those of a snapshot. Frames pass
    /// meanwhile, and whatever else is sent to the engine waits.
    pub async fn replace(&self, with: Replacement) -> Result<(), Gone> {
        self.send(EngineRequest::Replace(with)).await
    }

    /// The record of this connection was refused: its held frame is thrown away.
    pub async fn refuse(&self, key: ConnectionKey) -> Result<(), Gone> {
        self.send(EngineRequest::Refuse(key)).await
    }

    /// Returns when everything sent before is in the forwarder, and what it made leave has left.
    pub async fn barrier(&self) -> Result<(), Gone> {
        self.request(EngineRequest::Barrier).await
    }

    /// Returns when nothing of the present epoch will be sent any more: all of it is on the wire or thrown away. Only
    /// a newer epoch in the cell lets the engine speak again. Revoke the cell first.
    pub async fn relinquish(&self) -> Result<(), Gone> {
        self.request(EngineRequest::Relinquish).await
    }

    /// Counters and sizes between two batches; costs the engine one copy of them.
    pub async fn snapshot(&self) -> Result<Snapshot, Gone> {
        self.request(EngineRequest::Snapshot).await
    }

    /// Looks at the forwarder between two batches. Packets wait for it meanwhile.
    pub async fn read<T: Send + 'static>(
        &self,
        inspect: impl FnOnce(&Forwarder, Instant) -> T + Send + 'static,
    ) -> Result<T, Gone> {
        self.request(|response| {
            EngineRequest::Read(Box::new(move |forwarder, now| {
                // Who asked may have gone away.
                let _gone = response.send(inspect(forwarder, now));
            }))
        })
        .await
    }

    /// Returns how far these connections are, counting the packets that the kernel has forwarded.
    pub async fn progress(&self, keys: Vec<ConnectionKey>) -> Result<Vec<Option<Progress>>, Gone> {
        let offload = Arc::clone(&self.shared.offload);
        let last_use = move |key: &_| offload.fast_path()?.last_use(key).map(Instant::from_nanos);
        self.read(move |forwarder, now| {
            let keys = keys.iter();
            keys.map(|key| forwarder.progress(key, now, &last_use))
                .collect()
        })
        .await
    }

    /// Follows the decisions on the frames that pass `filter`, from the next batch on, until the trace is dropped. The packet
    /// path never waits for whoever follows: it loses decisions, and learns how many.
    pub async fn trace(&self, filter: TraceFilter) -> Result<Trace, TraceError> {
        let (new, trace) = trace::new(filter, Arc::clone(&self.shared.waker));
        self.request(|begun| EngineRequest::Trace(new, begun))
            .await
            .map_err(|Gone| TraceError::Gone)??;
        Ok(trace)
    }

    /// Entries of the connection table.
    pub async fn connections(&self) -> Result<usize, Gone> {
        Ok(self.snapshot().await?.connections)
    }

    /// Returns when the engine has ended, with the reason.
    pub async fn closed(&self) -> EngineExit {
        let mut ended = self.shared.ended.clone();
        match ended.wait_for(Option::is_some).await {
            Ok(end) => end.clone().unwrap_or(EngineExit::Panicked),
            Err(_sender_dropped) => EngineExit::Panicked,
        }
    }

    /// Ends the engine after what was sent before, and joins its thread.
    pub async fn shutdown(&self) -> EngineExit {
        // An engine that is already gone ended for another reason, which `closed` knows.
        let _gone = self.send(EngineRequest::Shutdown).await;
        let end = self.closed().await;
        let thread = self
            .shared
            .thread
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        if let Some(thread) = thread {
            // The thread has spoken its last word, so this does not wait; its panic is already told by `closed`.
            let _panicked = thread.join();
        }
        end
    }

    async fn request<T>(
        &self,
        make_request: impl FnOnce(oneshot::Sender<T>) -> EngineRequest,
    ) -> Result<T, Gone> {
        let (sender, receiver) = oneshot::channel();
        self.send(make_request(sender)).await?;
        receiver.await.map_err(|_dropped| Gone)
    }

    async fn send(&self, message: EngineRequest) -> Result<(), Gone> {
        self.control.send(message).await.map_err(|_closed| Gone)?;
        wake::notify(&self.shared.waker);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use dataplane_core::MacAddr;

    use super::*;

    fn block_on<T>(future: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap()
            .block_on(future)
    }

    #[test]
    fn an_engine_panic_is_reported_to_every_caller() {
        let (control, engine) = mpsc::channel(1);
        let (exit_sender, ended) = watch::channel(None);
        let thread = thread::spawn(move || {
            let (_control, _tell_end): (
                mpsc::Receiver<EngineRequest>,
                watch::Sender<Option<EngineExit>>,
            ) = (engine, exit_sender);
            std::panic::resume_unwind(Box::new("without a message on stderr"));
        });
        let interface = Interface {
            mac: MacAddr::ZERO,
            address: Ipv4Addr::LOCALHOST,
            prefix_len: 8,
            address6: None,
            link_local: None,
            mtu: 1500,
        };
        let (waker, stats) = (wake::waker().unwrap(), Arc::new(Stats::default()));
        let shared = HandleState {
            waker,
            stats,
            interfaces: vec![interface],
            ended,
            thread: Mutex::new(Some(thread)),
            offload: Arc::default(),
        };
        let handle = Handle {
            control,
            shared: Arc::new(shared),
        };
        assert_eq!(block_on(handle.closed()), EngineExit::Panicked);
        assert_eq!(block_on(handle.barrier()), Err(Gone));
        assert_eq!(block_on(handle.shutdown()), EngineExit::Panicked);
    }
}
