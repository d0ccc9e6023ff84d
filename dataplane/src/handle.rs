//! Starts a packet engine, and gives the node a handle to control it.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use dataplane_core::{
    AwaitingFirewall, DatagramKey, EchoVoter, FiveTuple, Forwarder, ForwardingTable, HashSeed, Hop,
    IfaceId, Interface, Limits, LinkReplies, LogLines, OtherAtms, Progress, Rank, Replacement,
    ServerSockets,
};
use model::Instant;
use model::command::Control;
use model::connections::handover::Handover;
use model::connections::{ConnectionChange, ConnectionKey};
use model::ha::beacon::Request;
use model::ids::{ServerId, VirtualServiceId};
use model::notes::{Item, Note, Stamp};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tracing::info;

use crate::clock::{Clock, SystemClock};
use crate::engine::{
    Engine, EngineExit, EngineRequest, EngineSnapshot, OpenPort, Opener, PendingResponses, Reports,
    RxBatch,
};
use crate::events::SyncEvents;
use crate::lease_cell::LeaseCell;
use crate::local::hairpin_tun::HairpinTun;
use crate::network::LinkState;
use crate::offload::{KernelOffload, OffloadMode};
use crate::port::{self, InterfaceError, Port, PortKind};
use crate::stats::Stats;
use crate::trace::{self, Trace, TraceError, TraceFilter, Traces};
use crate::tx_queue::TxQueue;
use crate::wake::{self, Waker};

/// The capacity of the request queue. The engine handles up to 64 requests per batch, so a full
/// queue is a few milliseconds of work. The node waits while the queue is full.
const CONTROL_MAX: usize = 256;
/// The capacity of the event queue, enough for 100 ms at 160,000 new connections per second. While
/// the queue is full, the core drops and counts new connections, and TCP clients retransmit.
const EVENTS_MAX: usize = 16_384;
/// The capacity of the queue of notes. While it is full, the engine makes its next batch larger.
const NOTE_BATCHES_MAX: usize = 64;

/// The settings of an engine.
#[derive(Clone, Debug)]
pub struct EngineConfig {
    /// The interfaces to forward on, from 1 to 256 of them. An interface's index in this list is
    /// its [`IfaceId`].
    pub ifaces: Vec<IfaceConfig>,
    pub port: PortKind,
    pub offload: OffloadMode,
    /// False if no table with services is expected. The ports then start with small rings, which
    /// the first such table replaces.
    pub has_services: bool,
    pub limits: Limits,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IfaceConfig {
    pub interface: String,
    /// The IPv4 address that the ATM uses, or `None` for the interface's first IPv4 address.
    pub address: Option<Ipv4Addr>,
}

impl From<&str> for IfaceConfig {
    /// Selects the interface with this name, and its first address.
    fn from(interface: &str) -> Self {
        Self {
            interface: interface.to_owned(),
            address: None,
        }
    }
}

/// An error from starting an engine.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The process lacks CAP_NET_RAW. The daemon exits with code 77 (EX_NOPERM).
    #[error(
        "no permission for packet sockets: run as root or give the program CAP_NET_RAW and CAP_NET_ADMIN"
    )]
    NotPermitted,
    #[error(transparent)]
    Interface(InterfaceError),
    #[error("the packet engine has no interface")]
    NoInterface,
    #[error("this lease already belongs to another engine")]
    LeaseInUse,
    /// A thread or an eventfd could not be created.
    #[error("cannot start the packet engine")]
    System(#[from] io::Error),
}

impl From<InterfaceError> for StartError {
    fn from(error: InterfaceError) -> Self {
        match error {
            InterfaceError::NotPermitted => Self::NotPermitted,
            InterfaceError::Missing { .. }
            | InterfaceError::NotEthernet(_)
            | InterfaceError::NoAddress(_)
            | InterfaceError::NoSuchAddress { .. }
            | InterfaceError::Io { .. } => Self::Interface(error),
        }
    }
}

/// The engine has stopped. [`Handle::closed`] returns the reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the packet engine has ended")]
pub struct Gone;

/// Controls a running engine. The engine stops on [`Handle::shutdown`], or when the last clone of
/// its handle is dropped.
#[derive(Clone, Debug)]
pub struct Handle {
    control: mpsc::Sender<EngineRequest>,
    shared: Arc<HandleState>,
}

#[derive(Debug)]
struct HandleState {
    waker: Arc<Waker>,
    stats: Arc<Stats>,
    interfaces: Vec<Interface>,
    offload: Arc<KernelOffload>,
    ended: watch::Receiver<Option<EngineExit>>,
    heard: watch::Receiver<LinkReplies>,
    recording: watch::Receiver<Option<u32>>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Drop for HandleState {
    /// Wakes the engine, so that it notices the closed request channel.
    fn drop(&mut self) {
        wake::notify(&self.waker);
    }
}

/// Opens the ports in the calling thread's network namespace, and starts the engine's thread. A
/// `lease` can serve only one engine.
pub fn start(
    config: EngineConfig,
    lease: Arc<LeaseCell>,
) -> Result<(Handle, SyncEvents), StartError> {
    let mut found = Vec::new();
    let mut ifaces = Vec::new();
    for (iface, IfaceConfig { interface, address }) in IfaceId::all().zip(&config.ifaces) {
        // The further interfaces may carry only floating addresses.
        let there = port::find(interface, *address, found.is_empty())?;
        let port = port::open(
            config.port,
            &there,
            port::is_large(iface, config.has_services),
        )
        .map_err(|source| InterfaceError::io(interface, source))?;
        ifaces.push((there.interface.clone(), port));
        found.push(there);
    }
    let offload = Arc::new(KernelOffload::open(&config));
    for ((iface, config), (found, (_, port))) in (0..=u8::MAX)
        .zip(&config.ifaces)
        .zip(found.iter().zip(&ifaces))
    {
        offload.start(
            IfaceId(iface),
            &config.interface,
            found.link.index,
            &port.0,
            true,
        );
    }
    let hairpin_tun = found.first().and_then(|first| {
        let hairpin_tun = HairpinTun::open(&first.interface);
        hairpin_tun.map_err(|error| {
            info!(%error, "no hairpin TUN device: this host cannot reach the VIPs while it is the active ATM");
        }).ok()
    });
    let filter_keeper = offload.keep_filters()?;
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
        // A panic drops the sender without a value, which `closed` reports as `Panicked`.
        let end = engine.run();
        drop(filter_keeper);
        exit_sender.send_replace(Some(end));
    })?;
    *handle.shared.thread.lock() = Some(thread);
    Ok((handle, events))
}

/// An engine that has not started yet, with its handle, its events and its exit channel.
type Assembled = (
    Handle,
    SyncEvents,
    Engine,
    watch::Sender<Option<EngineExit>>,
);

/// An engine without a thread, which the caller runs one batch at a time.
pub struct Stepper {
    engine: Engine,
    arrived: Option<RxBatch>,
    responses: PendingResponses,
    exit_sender: watch::Sender<Option<EngineExit>>,
}

impl Stepper {
    /// Returns whether a request or a timer is pending. The caller must check its ports for frames.
    pub fn is_due(&self) -> bool {
        self.arrived.is_some() || self.engine.is_due()
    }

    /// Returns the time until the next timer is due.
    pub fn next_timer(&self) -> Duration {
        self.engine.next_timer()
    }

    /// Completes at the next request or change of the lease, and sometimes earlier. Cancel-safe.
    pub fn woken(&self) -> impl Future<Output = ()> + Send + use<> {
        let waker = Arc::clone(&self.engine.waker);
        async move { waker.task.notified().await }
    }

    /// Starts a batch with the frames that have arrived. Later frames wait for the next batch.
    pub fn receive(&mut self) {
        if self.arrived.as_ref().is_none_or(RxBatch::is_empty) {
            self.arrived = Some(self.engine.receive());
        }
    }

    /// Completes the current batch, or runs a whole batch if none has been started. Returns `false`
    /// once the engine has stopped.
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

/// Creates an engine that uses the caller's ports and clock, as in a simulation. The caller runs it
/// through the [`Stepper`].
pub fn start_stepped(
    config: EngineConfig,
    ifaces: &[(Interface, Arc<dyn Port>)],
    clock: Arc<dyn Clock>,
    lease: Arc<LeaseCell>,
) -> Result<(Handle, SyncEvents, Stepper), StartError> {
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

/// The ports, devices and clock that an engine runs on.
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
    let (events, event_receiver) = mpsc::channel(EVENTS_MAX);
    let (notes, note_receiver) = mpsc::channel(NOTE_BATCHES_MAX);
    let interfaces: Vec<_> = ifaces.iter().map(|(found, _)| found.clone()).collect();
    let mut all = interfaces.iter().cloned();
    let first = all.next().ok_or(StartError::NoInterface)?;
    // No decision depends on the seed, so a simulation need not control it.
    let seed = HashSeed::new(RandomState::new().hash_one(()));
    let mut forwarder = Forwarder::new(first, config.limits, &seed);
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
    forwarder.sample_transfers();
    let mut ports = Vec::new();
    let wanted = IfaceId::all().zip(config.ifaces);
    for ((iface, wanted), (interface, (receiver, sender))) in wanted.zip(ifaces) {
        let frame_len_max = port::ETHERNET_OVERHEAD + usize::from(interface.mtu);
        tx_queue.add(interface.mac, frame_len_max, sender);
        let is_large = port::is_large(iface, config.has_services);
        let opener = Opener::new(wanted, config.port, is_large, interface);
        ports.push(OpenPort::new(receiver, opener));
    }
    if hairpin_tun.is_some() {
        tx_queue.enable_hairpin();
    }
    let (heard_sender, heard) = watch::channel(LinkReplies::default());
    let (recording_sender, recording) = watch::channel(None);
    let engine = Engine {
        recording: (None, recording_sender),
        forwarder,
        ports,
        hairpin_tun,
        tx_queue,
        offload: Arc::clone(&offload),
        control: control_receiver,
        notes,
        replacement: None,
        waker: Arc::clone(&waker),
        stats: Arc::clone(&stats),
        traces: Traces::default(),
        heard: heard_sender,
        clock,
        lease_due: None,
        epoch: None,
        round: Instant::BOOT,
        reports: Reports::default(),
    };
    let (exit_sender, ended) = watch::channel(None);
    let shared = HandleState {
        waker,
        stats,
        interfaces,
        offload,
        ended,
        heard,
        recording,
        thread: Mutex::new(None),
    };
    let handle = Handle {
        control,
        shared: Arc::new(shared),
    };
    let (records, notes) = (event_receiver, note_receiver);
    Ok((handle, SyncEvents { records, notes }, engine, exit_sender))
}

impl Handle {
    /// Returns the interfaces as they were when the engine started. Their IPv6 addresses may have
    /// changed since.
    pub fn interfaces(&self) -> &[Interface] {
        &self.shared.interfaces
    }

    /// Returns the BPF programs that enforce this engine's lease, or `None` if BPF is unavailable.
    pub(crate) fn kernel(&self) -> Option<Arc<dataplane_bpf::Kernel>> {
        self.shared.offload.kernel.clone()
    }

    /// Takes the sample of the handshakes with floating addresses. Only the fast path has one.
    pub fn take_handshakes(&self, now: Instant) -> Vec<dataplane_bpf::Handshake> {
        let kernel = self.shared.offload.kernel.as_ref();
        kernel.map_or_else(Vec::new, |it| it.take_handshakes(now.as_nanos()))
    }

    /// Returns how many frames the egress gate has dropped, or `None` without a gate.
    pub fn gate_dropped(&self) -> Option<u64> {
        Some(self.shared.offload.kernel.as_ref()?.dropped())
    }

    /// Returns how many first packets the host's firewall has refused, or `None` without BPF.
    pub fn firewall_refused(&self) -> Option<u64> {
        Some(self.shared.offload.kernel.as_ref()?.refused())
    }

    /// Returns the number of frames that the fast path intercepted but failed to send, or `None` if
    /// the fast path is disabled.
    pub fn offload_lost(&self) -> Option<u64> {
        Some(self.shared.offload.fast_path()?.lost())
    }

    /// Explains why less traffic is offloaded to the kernel than configured, if that is the case.
    /// The text is meant to follow the ATM's name in a sentence.
    pub fn offload_lack(&self) -> Option<String> {
        self.shared.offload.lack()
    }

    /// Explains, for each interface that has lost its tc filters, why they cannot be restored. Each
    /// text is meant to follow the ATM's name in a sentence.
    pub fn lost_filters(&self) -> Vec<String> {
        self.shared.offload.filters.failures()
    }

    /// Returns the statistics that can be read without a request to the engine.
    pub fn stats(&self) -> &Stats {
        &self.shared.stats
    }

    /// Replaces the forwarding table between two batches. Like every request, this call waits if
    /// 256 requests are already queued. If the table has a new connection limit, the call first
    /// resizes the fast path's map.
    pub async fn install(&self, table: ForwardingTable) -> Result<(), Gone> {
        // Without a service there are no bindings, and the map's buckets would take megabytes.
        let has_services = !table.services.is_empty();
        let connections = if has_services {
            table.connections_max
        } else {
            0
        };
        self.shared.offload.resize(connections).await;
        self.send(EngineRequest::Install(Box::new(table))).await
    }

    /// Replaces [`ForwardingTable::awaiting_firewall`] in the installed table.
    pub async fn set_awaiting_firewall(&self, awaiting: AwaitingFirewall) -> Result<(), Gone> {
        self.send(EngineRequest::AwaitingFirewall(awaiting)).await
    }

    /// Updates an interface's state, starting with the next batch. An active ATM re-announces its
    /// VIPs, because the switches may have flushed its MAC address.
    pub async fn set_link(&self, iface: IfaceId, link: LinkState) -> Result<(), Gone> {
        self.send(EngineRequest::Link(iface, link)).await
    }

    /// Tells the engine which other ATMs are on an interface's network, and which of them is
    /// active.
    pub async fn set_other_atms(&self, iface: IfaceId, others: OtherAtms) -> Result<(), Gone> {
        self.send(EngineRequest::OtherAtms(iface, Box::new(others)))
            .await
    }

    /// Re-announces the VIPs that this ATM serves.
    pub async fn announce(&self) -> Result<(), Gone> {
        self.send(EngineRequest::Announce).await
    }

    /// Stops or resumes claiming the VIPs; see [`Forwarder::set_withheld`].
    pub async fn set_withheld(&self, all: bool, addresses: BTreeSet<IpAddr>) -> Result<(), Gone> {
        self.send(EngineRequest::Withheld(all, addresses)).await
    }

    /// Sets the rank of this ATM's cluster; see [`Forwarder::set_rank`].
    pub async fn set_rank(&self, rank: Rank) -> Result<(), Gone> {
        self.send(EngineRequest::Rank(rank)).await
    }

    /// Passes on a server's connections; see [`Forwarder::set_server_sockets`].
    pub async fn set_server_sockets(
        &self,
        server: IpAddr,
        list: Arc<ServerSockets>,
    ) -> Result<(), Gone> {
        self.send(EngineRequest::ServerSockets(server, list)).await
    }

    /// Sends a beacon and a request to the tie-breaker; see [`Forwarder::ask_tie_breaker`].
    pub async fn ask_tie_breaker(&self, hop: Hop, request: Request) -> Result<(), Gone> {
        self.send(EngineRequest::AskTieBreaker(hop, request)).await
    }

    /// Subscribes to tie-breaker replies, this cluster's beacons, and VIP claims.
    pub fn heard(&self) -> watch::Receiver<LinkReplies> {
        self.shared.heard.clone()
    }

    /// Applies committed sync records. Frames held for them are sent if the lease is valid.
    pub async fn commit(&self, changes: Vec<ConnectionChange>) -> Result<(), Gone> {
        for slice in changes.chunks(Forwarder::RECORDS_AT_ONCE) {
            self.send(EngineRequest::Commit(slice.to_vec())).await?;
        }
        Ok(())
    }

    /// Signals that the next table comes from a snapshot. With node leases, the engine then stops
    /// serving until [`replace`](Self::replace) has loaded the connections.
    pub async fn expect_snapshot(&self) -> Result<(), Gone> {
        self.send(EngineRequest::ExpectSnapshot).await
    }

    /// Replaces the connections and sticky clients with those of a snapshot. Forwarding continues
    /// meanwhile, but other requests wait.
    pub async fn replace(&self, with: Replacement) -> Result<(), Gone> {
        self.send(EngineRequest::Replace(with)).await
    }

    /// See [`Forwarder::confirm_notes`].
    pub async fn confirm_notes(&self, serial: u64, is_alone: bool) -> Result<(), Gone> {
        self.send(EngineRequest::ConfirmNotes(serial, is_alone))
            .await
    }

    /// See [`Forwarder::request_checkpoint`].
    pub async fn request_checkpoint(
        &self,
        version: u64,
        echoing: Option<Vec<EchoVoter>>,
    ) -> Result<(), Gone> {
        self.send(EngineRequest::Checkpoint(version, echoing)).await
    }

    /// Returns the key with which this host's kernel keeps and echoes notes, if it does.
    pub fn echo_key(&self) -> Option<[u64; 2]> {
        Some(self.shared.offload.maps()?.echo_key())
    }

    /// See [`dataplane_core::kept_notes`].
    pub fn kept_notes(&self) -> Vec<Item> {
        let maps = self.shared.offload.maps();
        maps.map_or_else(Vec::new, dataplane_core::kept_notes)
    }

    /// See [`Forwarder::inherit_notes`].
    pub async fn inherit_notes(
        &self,
        ticket: u64,
        collected: (Vec<Note>, Stamp),
    ) -> Result<(), Gone> {
        self.send(EngineRequest::InheritNotes(ticket, collected))
            .await
    }

    /// See [`Forwarder::record_notes`].
    pub async fn record_notes(&self) -> Result<(), Gone> {
        self.send(EngineRequest::RecordNotes).await
    }

    /// Waits until the engine no longer [relies on notes](Forwarder::relies_on_notes). Returns
    /// false if it still does after `limit`.
    pub async fn await_records(&self, limit: Duration) -> bool {
        let recorded = async {
            while self.read(move |it, _| it.relies_on_notes()).await == Ok(true) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(limit, recorded).await.is_ok()
    }

    /// See [`Forwarder::refuse`].
    pub async fn refuse(&self, key: ConnectionKey) -> Result<(), Gone> {
        self.send(EngineRequest::Refuse(key)).await
    }

    /// Sends each datagram's held fragments to the server that received its first fragment from
    /// another ATM.
    pub async fn send_unmatched(
        &self,
        found: Vec<(DatagramKey, (VirtualServiceId, ServerId))>,
    ) -> Result<(), Gone> {
        self.send(EngineRequest::SendUnmatched(found)).await
    }

    /// Waits until all earlier requests have been applied and their frames have been sent.
    pub async fn barrier(&self) -> Result<(), Gone> {
        self.request(EngineRequest::Barrier).await
    }

    /// Subscribes to [`Forwarder::recorded_version`].
    pub fn recording(&self) -> watch::Receiver<Option<u32>> {
        self.shared.recording.clone()
    }

    /// Calls [`Forwarder::take_handover`].
    pub async fn take_handover(&self) -> Result<Option<Control>, Gone> {
        self.request(EngineRequest::TakeHandover).await
    }

    /// Waits until every frame of the current epoch has been sent or discarded. The engine then
    /// stays fenced until a newer epoch is granted. Only a revoked lease also fences the kernel.
    ///
    /// Returns the account of the unrecorded connections of this epoch (ADR-0032). The engine makes
    /// it after sending its last frame, so no connection can have been opened since.
    pub async fn relinquish(&self) -> Result<Handover, Gone> {
        self.request(EngineRequest::Relinquish).await
    }

    /// Copies the engine's counters and table sizes between two batches.
    pub async fn snapshot(&self) -> Result<EngineSnapshot, Gone> {
        self.request(EngineRequest::Snapshot).await
    }

    /// See [`Forwarder::take_log`].
    pub async fn take_log(&self) -> Result<LogLines, Gone> {
        self.request(EngineRequest::TakeLog).await
    }

    /// Runs `inspect` on the engine's thread between two batches. Forwarding pauses meanwhile.
    pub async fn read<T: Send + 'static>(
        &self,
        inspect: impl FnOnce(&Forwarder, Instant) -> T + Send + 'static,
    ) -> Result<T, Gone> {
        self.request(|response| {
            EngineRequest::Read(Box::new(move |forwarder, now| {
                // The caller may have gone away.
                let _gone = response.send(inspect(forwarder, now));
            }))
        })
        .await
    }

    /// Returns the state of these connections, including packets that the fast path has forwarded.
    pub async fn progress(&self, keys: Vec<ConnectionKey>) -> Result<Vec<Option<Progress>>, Gone> {
        let offload = Arc::clone(&self.shared.offload);
        let last_use = move |key: &FiveTuple| {
            offload
                .maps()?
                .last_use(&key.into())
                .map(Instant::from_nanos)
        };
        self.read(move |forwarder, now| {
            let keys = keys.iter();
            keys.map(|key| forwarder.progress(key, now, &last_use))
                .collect()
        })
        .await
    }

    /// Traces the verdicts on frames that match `filter`, until the trace is dropped. The engine
    /// never waits for the reader. A slow reader misses verdicts, and is told how many it missed.
    pub async fn trace(&self, filter: TraceFilter) -> Result<Trace, TraceError> {
        let (new, trace) = trace::new(filter, Arc::clone(&self.shared.waker));
        self.request(|begun| EngineRequest::Trace(new, begun))
            .await
            .map_err(|Gone| TraceError::Gone)??;
        Ok(trace)
    }

    /// Returns the size of the connection table.
    pub async fn connections(&self) -> Result<usize, Gone> {
        Ok(self.snapshot().await?.connections)
    }

    /// Waits until the engine has stopped, and returns the reason.
    pub async fn closed(&self) -> EngineExit {
        let mut ended = self.shared.ended.clone();
        match ended.wait_for(Option::is_some).await {
            Ok(end) => end.clone().unwrap_or(EngineExit::Panicked),
            Err(_sender_dropped) => EngineExit::Panicked,
        }
    }

    /// Stops the engine after all earlier requests, and joins its thread.
    pub async fn shutdown(&self) -> EngineExit {
        // If the engine has already stopped, `closed` returns the reason.
        let _gone = self.send(EngineRequest::Shutdown).await;
        let end = self.closed().await;
        let thread = self.shared.thread.lock().take();
        if let Some(thread) = thread {
            // The thread is about to exit, so this barely blocks. `closed` has reported any panic.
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
            let (_control, _end_signal): (
                mpsc::Receiver<EngineRequest>,
                watch::Sender<Option<EngineExit>>,
            ) = (engine, exit_sender);
            std::panic::resume_unwind(Box::new("without a message on stderr"));
        });
        let interface = Interface {
            mac: MacAddr::ZERO,
            address: Some(Ipv4Addr::LOCALHOST),
            prefix_len: 8,
            address6: None,
            link_local: None,
            mtu: 1500,
        };
        let (waker, stats) = (wake::waker().unwrap(), Arc::new(Stats::default()));
        let shared = HandleState {
            recording: watch::channel(None).1,
            waker,
            stats,
            interfaces: vec![interface],
            ended,
            heard: watch::channel(LinkReplies::default()).1,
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
