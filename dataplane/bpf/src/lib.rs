//! Loads the BPF programs of `atm.bpf.c`, and reads and writes their maps.
//!
//! The egress gate drops marked frames after the lease's deadline (docs/design/failover.md). The
//! fast path forwards packets and opens connections by maps that the core fills (ADR-0065). The
//! fence drops the packets of floating addresses after the same deadline (ADR-0030). The bypass
//! keeps the host's own traffic from the engine (docs/design/packets.md). The guard hides the VIPs
//! from the host, and the screen shows first packets to its firewall (ADR-0054). All need CAP_BPF
//! and CAP_NET_ADMIN. The fast path and the bypass need Linux 6.1, and the others 5.10. Times are
//! nanoseconds of this process's CLOCK_BOOTTIME.
//!
//! A `tunnel` server loads `tunnel.bpf.c` instead (ADR-0058).

mod bypass;
mod fast_path;
mod fence;
mod guard;
mod handshakes;
mod lasting;
#[cfg(test)]
mod layout_tests;
mod mirror;
mod raw_map;
mod reports;
mod screen;
mod shared;
pub mod tcx;
pub mod testing;
mod tunnel;

use std::any::Any;
use std::collections::BTreeMap;
use std::error::Error;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::{fmt, io};

use aya::maps::{Map, MapData, MapError, PerCpuArray, ProgramArray};
use aya::programs::tc::{NlOptions, SchedClassifierLink, TcAttachOptions, TcHandle};
use aya::programs::{
    Link, LinkOrder, Program, ProgramError, SchedClassifier, SocketFilter, TcAttachType, TestRun,
    TestRunOptions, Xdp, XdpMode, tc,
};
use aya::util::KernelVersion;
use aya::{Ebpf, EbpfLoader};
use parking_lot::Mutex;

pub use bypass::{Bypassed, FloatingTraffic};
pub use fast_path::FastPath;
pub use fence::{FENCE_ALWAYS, FenceKey};
pub use guard::{GuardRules, Guarded, PortSet};
pub use handshakes::Handshake;
pub use lasting::Lasting;
pub use screen::{SCREEN_MARK, SCREEN_PRIORITIES};
use shared::{SharedPage, field};
pub use tunnel::{DropCounters, TunnelDrops, TunnelObject, TunnelProgram, TunnelRules};

static OBJECT: &[u8] = aya::include_bytes_aligned!("atm.bpf.o");

/// The `SO_MARK` of frames that need the lease. The egress gate lets all other frames pass. It is
/// small, because other programs each act on some of the bits from 0x80 up.
pub const TX_MARK: u32 = 0x54;

/// The priority of our tc filters on kernels before Linux 6.6. It makes them run early, but avoids
/// the commonly used priority 1.
const PRIORITY: u16 = 7;

/// The handle of the fast path's tc filter, at the ingress hook.
pub const FORWARD_HANDLE: u32 = 0x4154_0000;
/// The handle of the gate's tc filter, at the egress hook.
pub const GATE_HANDLE: u32 = 0x4154_0001;

/// Detaches a tc filter from an interface, whichever process attached it. Needs only CAP_NET_ADMIN.
pub fn detach_filter(interface: &str, egress: bool, priority: u16, handle: u32) -> io::Result<()> {
    let filter =
        SchedClassifierLink::attached(interface, hook(egress), priority, handle.into(), None)?;
    filter.detach().map_err(flatten_error)
}

const fn hook(egress: bool) -> TcAttachType {
    match egress {
        true => TcAttachType::Egress,
        false => TcAttachType::Ingress,
    }
}

/// Returns whether programs are attached as filters of a `clsact` qdisc, which other programs may
/// remove. From Linux 6.6 on they are tcx links, which belong to this process.
pub fn uses_tc_filters() -> bool {
    is_linux_before(6, 6)
}

/// Returns true if the running kernel is older than this version, or if its version is unknown.
pub fn is_linux_before(major: u8, minor: u8) -> bool {
    !KernelVersion::current().is_ok_and(|it| it >= KernelVersion::new(major, minor, 0))
}

/// The bytes of a [`Key`](dataplane_maps::Key). The guard's have IPv4-mapped addresses.
type KeyBytes = [u8; size_of::<dataplane_maps::Key>()];

/// The BPF programs and maps of one ATM. Dropping this value detaches all that are not
/// [`Lasting`].
pub struct Kernel {
    programs: Mutex<Programs>,
    fast_path: Option<FastPath>,
    fenced: Mutex<fence::FenceMap>,
    roles: Mutex<bypass::Roles>,
    guard: Mutex<guard::GuardMaps>,
    screen: Mutex<screen::Screen>,
    handshakes: Mutex<handshakes::HandshakeMap>,
    bypassed: PerCpuArray<MapData, [u64; 5]>,
    shared: Arc<SharedPage>,
    /// The offset of this process's clock from the kernel's, which is nonzero in a time namespace.
    ahead: i64,
}

struct Programs {
    object: Ebpf,
    /// The attached programs, keyed by program name and interface ID. `None` stands for the
    /// loopback interface.
    links: BTreeMap<(&'static str, Option<u8>), Box<dyn Any + Send>>,
}

impl Kernel {
    /// Loads the BPF object without a fast path. The egress gate drops all marked frames until a
    /// deadline is set.
    pub fn load() -> io::Result<Self> {
        Self::load_with(false)
    }

    /// Like [`load`](Self::load), but also creates the maps of the [`FastPath`].
    pub fn load_with_fast_path() -> io::Result<Self> {
        Self::load_with(true)
    }

    fn load_with(has_fast_path: bool) -> io::Result<Self> {
        let mut loader = EbpfLoader::new();
        for (name, size) in fast_path::SIZES.into_iter().filter(|_| has_fast_path) {
            loader.map_max_entries(name, size);
        }
        let mut object = loader.btf(None).load(OBJECT).map_err(flatten_error)?;
        let Some(Map::Array(shared)) = object.map("atm_shared") else {
            return Err(io::ErrorKind::NotFound.into());
        };
        let shared = Arc::new(SharedPage::new(shared.fd())?);
        let ahead = boottime_ahead(&std::fs::read_to_string(TIME_NAMESPACE).unwrap_or_default());
        let fast_path =
            has_fast_path.then(|| FastPath::new(&mut object, Arc::clone(&shared), ahead));
        let roles = take_map(&mut object, "atm_roles")?;
        let traffic = take_map(&mut object, "atm_floating")?;
        Ok(Self {
            fast_path: fast_path.transpose()?,
            guard: Mutex::new(guard::GuardMaps::new(&mut object)?),
            screen: Mutex::new(screen::Screen::new(&mut object)?),
            roles: Mutex::new(bypass::Roles::new(roles, traffic)),
            handshakes: Mutex::new(take_map(&mut object, "atm_handshakes")?),
            bypassed: take_map(&mut object, "atm_bypassed")?,
            fenced: Mutex::new(take_map(&mut object, "atm_fenced")?),
            programs: Mutex::new(Programs {
                object,
                links: BTreeMap::new(),
            }),
            shared,
            ahead,
        })
    }

    pub const fn fast_path(&self) -> Option<&FastPath> {
        self.fast_path.as_ref()
    }

    /// Attaches the egress gate to an interface in the calling thread's network namespace. Any
    /// earlier gate for `iface` is detached first, so do not send on the interface during this
    /// call.
    pub fn attach_gate(&self, iface: Option<u8>, interface: &str) -> io::Result<()> {
        self.programs
            .lock()
            .attach("atm_gate", iface, interface, TcAttachType::Egress)
    }

    /// Attaches the fast path to an interface, replacing the filter of its packet socket. Frames
    /// that the kernel forwards or that take the [bypass](Self::set_bypass) no longer reach that
    /// socket. Forwarding ends when the socket is closed.
    pub fn attach_fast_path(
        &self,
        iface: u8,
        interface: &str,
        socket: BorrowedFd<'_>,
    ) -> io::Result<()> {
        self.attach_forward(iface, interface)?;
        self.programs.lock().link_tail()?;
        self.attach_socket_filter("atm_filter", socket)
    }

    /// Attaches only the tc program of the fast path, replacing any earlier one for `iface`.
    pub fn attach_forward(&self, iface: u8, interface: &str) -> io::Result<()> {
        self.programs
            .lock()
            .attach("atm_forward", Some(iface), interface, TcAttachType::Ingress)
    }

    /// Returns whether the last attempt to attach the gate to the loopback interface succeeded.
    pub fn has_loopback_gate(&self) -> bool {
        self.programs.lock().links.contains_key(&("atm_gate", None))
    }

    /// Attaches the XDP program, which forwards packets that leave through the same interface.
    pub fn attach_xdp(&self, iface: u8, interface: &str) -> io::Result<()> {
        let mut programs = self.programs.lock();
        let place = ("atm_xdp", Some(iface));
        programs.links.remove(&place);
        let program = programs.get(place.0, Xdp::load)?;
        let link = program
            .attach(interface, XdpMode::Driver)
            .map_err(flatten_error)?;
        let link = program.take_link(link).map_err(flatten_error)?;
        programs.links.insert(place, Box::new(link));
        Ok(())
    }

    /// Sets the kernel's interface index for `iface`. An index of 0 disables the fast path on that
    /// interface.
    pub fn set_interface(&self, iface: u8, index: u32) {
        self.shared
            .store(field!(interfaces) + usize::from(iface), index.into());
    }

    /// Sets the lease deadline, in nanoseconds of CLOCK_BOOTTIME. A deadline of 0 blocks all marked
    /// frames.
    pub fn set_deadline(&self, nanos: u64) {
        // The programs read the machine's clock, regardless of this process's time namespace.
        let machine = nanos.saturating_add_signed(self.ahead.saturating_neg());
        self.shared
            .store(field!(deadline), if nanos == 0 { 0 } else { machine });
    }

    /// Sets the lease's epoch. The fast path stops until it is enabled for that one.
    pub fn set_epoch(&self, epoch: u64) {
        self.shared.store(field!(epoch), epoch);
    }

    /// Returns how many frames the gate and the fence have dropped.
    pub fn dropped(&self) -> u64 {
        self.shared.load(field!(dropped))
    }

    /// Returns the number of frames that the fast path claimed but could not send. The fast path
    /// pauses for 10 s after each loss.
    pub fn lost(&self) -> u64 {
        self.shared.load(field!(lost))
    }

    /// Runs the fast path on a frame as if it had arrived on interface index 1
    /// (BPF_PROG_TEST_RUN), at the XDP hook or else at tc. Returns the frame that it would send.
    pub fn test_run(&self, frame: &[u8], is_xdp: bool) -> io::Result<Option<Vec<u8>>> {
        const TC_ACT_REDIRECT: u32 = 7;
        const XDP_TX: u32 = 3;
        let mut programs = self.programs.lock();
        let mut out = vec![0; frame.len() + 128];
        let mut options = TestRunOptions::new();
        (options.data_in, options.data_out) = (Some(frame), Some(&mut out[..]));
        let (ran, sends) = if is_xdp {
            let program = programs.get("atm_xdp", Xdp::load)?;
            (program.test_run(options), XDP_TX)
        } else {
            let program = programs.get("atm_rehearse", SchedClassifier::load)?;
            (program.test_run(options), TC_ACT_REDIRECT)
        };
        let ran = ran.map_err(flatten_error)?;
        out.truncate(ran.data_size_out as usize);
        Ok((ran.return_value == sends).then_some(out))
    }
}

impl fmt::Debug for Kernel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Kernel").finish_non_exhaustive()
    }
}

impl Programs {
    /// Returns the named program, and loads it into the kernel on first use.
    fn get<'a, P>(
        &'a mut self,
        name: &str,
        load: fn(&mut P) -> Result<(), ProgramError>,
    ) -> io::Result<&'a mut P>
    where
        &'a mut P: TryFrom<&'a mut Program, Error = ProgramError>,
    {
        let program = self
            .object
            .program_mut(name)
            .ok_or(io::ErrorKind::NotFound)?;
        let program: &mut P = program.try_into().map_err(flatten_error)?;
        match load(program) {
            Ok(()) | Err(ProgramError::AlreadyLoaded) => Ok(program),
            Err(error) => Err(flatten_error(error)),
        }
    }

    /// Loads the program with which `atm_filter` continues for a first packet.
    fn link_tail(&mut self) -> io::Result<()> {
        let tail = self.get("atm_filter_first", SocketFilter::load)?;
        let tail = tail.fd().map_err(flatten_error)?.try_clone()?;
        let array = self.object.map_mut("atm_tail");
        let array = ProgramArray::try_from(array.ok_or(io::ErrorKind::NotFound)?);
        let linked = array.and_then(|mut it| it.set(0, &tail, 0));
        linked.map_err(flatten_error)
    }

    fn attach(
        &mut self,
        name: &'static str,
        iface: Option<u8>,
        interface: &str,
        hook: TcAttachType,
    ) -> io::Result<()> {
        self.links.remove(&(name, iface));
        let program = self.get(name, SchedClassifier::load)?;
        let has_tcx = !uses_tc_filters();
        let is_gate = hook == TcAttachType::Egress;
        let handle = TcHandle::from(if is_gate { GATE_HANDLE } else { FORWARD_HANDLE });
        let remove = |hook| {
            let filter = SchedClassifierLink::attached(interface, hook, PRIORITY, handle, None);
            filter.is_ok_and(|filter| filter.detach().is_ok())
        };
        let options = if has_tcx {
            TcAttachOptions::TcxOrder(LinkOrder::first())
        } else {
            let _there_is_one = tc::qdisc_add_clsact(interface);
            // A killed process leaves its tc filter attached, and that stale gate would drop our
            // frames. Remove the filter by handle, because aya cannot look up programs by name
            // without CAP_PERFMON.
            remove(hook);
            TcAttachOptions::Netlink(NlOptions {
                priority: PRIORITY,
                handle,
                classid: None,
            })
        };
        let link = program
            .attach_with_options(interface, hook, options)
            .map_err(flatten_error)?;
        let link = program.take_link(link).map_err(flatten_error)?;
        // An `ingress` qdisc accepts egress filters but runs them on incoming frames, which would
        // disable the gate.
        if !has_tcx && is_gate && remove(TcAttachType::Ingress) {
            let why = format!("{interface} has the qdisc `ingress`: replace it with `clsact`");
            return Err(io::Error::other(why));
        }
        self.links.insert((name, iface), Box::new(link));
        Ok(())
    }
}

fn take_map<M>(object: &mut Ebpf, name: &str) -> io::Result<M>
where
    M: TryFrom<Map, Error = MapError>,
{
    let map = object.take_map(name).ok_or(io::ErrorKind::NotFound)?;
    map.try_into().map_err(flatten_error)
}

/// Joins an error and its causes into one line. Keeps only the end of the verifier's log, which
/// names the problem.
fn flatten_error(error: impl Error + 'static) -> io::Error {
    let causes = std::iter::successors(Some::<&dyn Error>(&error), |error| (*error).source());
    let mut causes: Vec<String> = causes.map(ToString::to_string).collect();
    causes.dedup_by(|cause, error| error.contains(&*cause));
    let text = causes.join(": ");
    let lines: Vec<&str> = text.lines().collect();
    io::Error::other(lines[lines.len().saturating_sub(7)..].join("; "))
}

/// The file that lists this process's clock offsets (time_namespaces(7)). It is missing if the
/// kernel does not support time namespaces.
const TIME_NAMESPACE: &str = "/proc/self/timens_offsets";

/// Parses the offset of CLOCK_BOOTTIME in nanoseconds. Each line has a clock name, seconds and
/// nanoseconds.
fn boottime_ahead(offsets: &str) -> i64 {
    let found = offsets.lines().find_map(|line| {
        let mut fields = line.split_whitespace();
        fields.next().filter(|clock| *clock == "boottime")?;
        let seconds: i64 = fields.next()?.parse().ok()?;
        let nanos: i64 = fields.next()?.parse().ok()?;
        Some(seconds.saturating_mul(1_000_000_000).saturating_add(nanos))
    });
    found.unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::thread;

    use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

    use super::*;

    /// Without CAP_PERFMON the verifier also guards against Spectre, and refuses more. A kernel
    /// booted with `mitigations=off` does not, so `make test-guest` checks the fast path as well.
    #[test]
    fn every_program_loads_with_the_capabilities_of_the_daemon() {
        // Capabilities belong to a thread.
        let tried = thread::spawn(|| {
            let mut held = capabilities(None).unwrap();
            held.effective &= CapabilitySet::BPF | CapabilitySet::NET_ADMIN;
            set_capabilities(None, held).unwrap();
            if testing::lacks_bpf() {
                return;
            }
            TunnelObject::load().unwrap();
            let kernel = Kernel::load().unwrap();
            let mut programs = kernel.programs.lock();
            load_all(&mut programs, |name| {
                !FAST_PATH.iter().any(|it| name.starts_with(it))
            });
            if !testing::lacks_fast_path() {
                load_all(&mut programs, |name| {
                    FAST_PATH.iter().any(|it| name.starts_with(it))
                });
                programs.link_tail().unwrap();
                let filter = programs.object.program("atm_filter").unwrap();
                let size = filter.info().unwrap().size_translated().unwrap();
                assert!(size <= SOCKET_FILTER_MAX, "atm_filter has {size} bytes");
            }
        });
        tried.join().unwrap();
    }

    /// Before Linux 6.9, a socket's filter must fit `net.core.optmem_max` of 20 KiB, with a header.
    const SOCKET_FILTER_MAX: u32 = 20 * 1024 - 256;

    /// The beginnings of the names of the programs that need Linux 6.1.
    const FAST_PATH: [&str; 4] = ["atm_filter", "atm_forward", "atm_rehearse", "atm_xdp"];

    fn load_all(programs: &mut Programs, is_wanted: impl Fn(&str) -> bool) {
        for (name, program) in programs.object.programs_mut().filter(|it| is_wanted(it.0)) {
            let loaded = if let Program::SocketFilter(filter) = program {
                filter.load()
            } else if let Program::Xdp(xdp) = program {
                xdp.load()
            } else {
                program.try_into().and_then(SchedClassifier::load)
            };
            loaded.unwrap_or_else(|error| panic!("{name}: {}", flatten_error(error)));
        }
    }

    #[test]
    fn the_offset_of_a_time_namespace_is_read() {
        let file = "monotonic           7         0\nboottime        -5000  250000000\n";
        assert_eq!(boottime_ahead(file), -4_999_750_000_000);
        assert_eq!(boottime_ahead("monotonic 7 0\n"), 0);
        assert_eq!(boottime_ahead("boottime x 0\n"), 0);
    }
}
