//! Runs the kernel's fast path alongside the forwarder in every test, and compares their output.
//!
//! The kernel gets each frame twice: before the forwarder, to expose stale bindings, and after it,
//! to test those that the frame created. The forwarder must send whatever the kernel would,
//! byte for byte. If the kernel would filter a frame out, the forwarder must leave it to the host.

use std::sync::{LazyLock, Mutex};

use dataplane_bpf::testing::lacks_fast_path;
use dataplane_bpf::{FastPath, Kernel};
use dataplane_maps::{Maps, Report};
use dataplane_wire::ipv4;
use model::Instant;

use super::capture::Capture;
use crate::offload::Reported;
use crate::{ClusterAddresses, Forwarder, IfaceId};

/// A pool of loaded BPF programs, because loading is slow. `None` if BPF is unavailable.
static SPARE: LazyLock<Option<Mutex<Vec<Kernel>>>> =
    LazyLock::new(|| (!lacks_fast_path()).then(|| Mutex::new(vec![load()])));

/// The capacity of the map of bindings.
pub(super) const BINDINGS: u32 = 1 << 15;

fn load() -> Kernel {
    let kernel = Kernel::load_with_fast_path().unwrap();
    let maps = kernel.fast_path().unwrap();
    maps.resize(BINDINGS).unwrap();
    assert!(maps.take_replaced());
    kernel
}

#[derive(Default)]
pub(super) struct KernelOracle {
    kernel: Option<Kernel>,
    addresses: Option<ClusterAddresses>,
    /// The reports of the last run.
    pub(super) reports: Vec<Report>,
    /// Set if paths are reviewed only as often as in the daemon.
    pub(super) is_patient: bool,
    /// Set by a test with more connections than the kernel's map holds.
    pub(super) is_off: bool,
}

impl KernelOracle {
    pub(super) fn is_there() -> bool {
        SPARE.is_some()
    }

    /// Returns the BPF programs, with their state from the last run.
    pub(super) fn kernel(&self) -> &Kernel {
        self.kernel.as_ref().unwrap()
    }

    pub(super) fn maps(&self) -> &FastPath {
        self.kernel().fast_path().unwrap()
    }

    /// Returns the number of bindings, and empties the kernel's maps.
    pub(super) fn take_bindings(&mut self) -> usize {
        self.kernel.as_ref().map_or(0, |_| self.maps().reset())
    }

    /// Returns whether the socket filter would keep this frame from the forwarder.
    pub(super) fn bypasses(&mut self, forwarder: &Forwarder, frame: &[u8], now: Instant) -> bool {
        // Skip tagged frames, because the kernel would strip the VLAN tag before running the
        // filter.
        let is_tagged = matches!(frame.get(12..14), Some([0x81, 0] | [0x88, 0xa8]));
        let kernel = borrow(&mut self.kernel).filter(|_| can_test_run(frame) && !is_tagged);
        let Some(kernel) = kernel else {
            return false;
        };
        let all = forwarder.cluster_addresses();
        if self.addresses.as_ref() != Some(&all) {
            kernel
                .set_bypass(&all.balanced, &all.floating, &all.behind_nat)
                .unwrap();
            self.addresses = Some(all);
        }
        kernel.set_deadline(deadline(forwarder, now));
        kernel.set_interface(0, 1);
        kernel.test_run_bypass(frame).unwrap()
    }

    /// Brings the kernel up to date, for frames that arrive on `iface`. Returns false if BPF is
    /// unavailable.
    pub(super) fn update(
        &mut self,
        forwarder: &mut Forwarder,
        iface: IfaceId,
        now: Instant,
    ) -> bool {
        let Some(kernel) = borrow(&mut self.kernel).filter(|_| !self.is_off) else {
            return false;
        };
        if !self.is_patient {
            forwarder
                .offloader
                .review_all(&forwarder.pipeline.routing.table);
        }
        for round in 0.. {
            assert!(round < 1000, "the updates do not end");
            let maps = kernel.fast_path().unwrap();
            forwarder.update_kernel(maps, true, now, &mut Capture::default());
            if forwarder.next_update().is_none_or(|due| due > now) {
                break;
            }
        }
        let lease = forwarder.pipeline.gate.lease();
        kernel.set_epoch(lease.map_or(0, |lease| lease.epoch.0));
        kernel.set_deadline(deadline(forwarder, now));
        for (other, _) in forwarder.pipeline.routing.ifaces.iter() {
            kernel.set_interface(other.0, if other == iface { 1 } else { 2 });
        }
        true
    }

    /// Returns the frames that tc and XDP would send for this frame. The forwarder does not learn
    /// of them, so the bindings that they insert are removed again.
    pub(super) fn run(
        &mut self,
        forwarder: &mut Forwarder,
        iface: IfaceId,
        frame: &[u8],
        now: Instant,
    ) -> Vec<Vec<u8>> {
        let mut sent = Vec::new();
        self.reports.clear();
        let mut is_outdated = true;
        for is_xdp in [false, true] {
            if (is_outdated && !self.update(forwarder, iface, now)) || !can_test_run(frame) {
                break;
            }
            let kernel = self.kernel.as_ref().unwrap();
            sent.extend(kernel.test_run(frame, is_xdp).unwrap());
            assert_eq!(kernel.lost(), 0);
            is_outdated = false;
            kernel.fast_path().unwrap().read_reports(|report, _| {
                self.reports.push(*report);
                let report = Reported::parse(&forwarder.pipeline.routing.table, report).unwrap();
                if report.is_new {
                    forwarder.pipeline.rebind(report.flow, report.server);
                    is_outdated = true;
                }
            });
        }
        if !self.reports.is_empty() {
            self.update(forwarder, iface, now);
        }
        sent
    }
}

/// Returns a deadline that has passed on the kernel's clock unless the lease is valid at `now`.
fn deadline(forwarder: &Forwarder, now: Instant) -> u64 {
    let lease = forwarder.pipeline.gate.check_lease(now);
    lease.map_or(1, |()| u64::MAX)
}

/// Fills `place` from the pool on first use. Returns `None` if BPF is unavailable.
fn borrow(place: &mut Option<Kernel>) -> Option<&Kernel> {
    let spare = SPARE.as_ref()?;
    Some(place.get_or_insert_with(|| {
        let unused = spare.lock().unwrap().pop();
        unused.unwrap_or_else(load)
    }))
}

/// `BPF_PROG_TEST_RUN` needs a whole IP header, and a frame that fits into a page.
fn can_test_run(frame: &[u8]) -> bool {
    let shortest = if frame.get(12) == Some(&0x86) { 54 } else { 34 };
    (shortest..3000).contains(&frame.len())
}

impl Drop for KernelOracle {
    fn drop(&mut self) {
        if let (Some(kernel), Some(spare)) = (self.kernel.take(), &*SPARE) {
            let maps = kernel.fast_path().unwrap();
            if maps.bindings_max() != BINDINGS {
                return;
            }
            maps.reset();
            spare.lock().unwrap().push(kernel);
        }
    }
}

/// Compares the kernel's output with the forwarder's. It ignores the outer identification, and the
/// padding that the kernel leaves on a short frame.
pub(super) fn compare(received: &[u8], mut of_kernel: Vec<u8>, of_core: &[Vec<u8>]) {
    let [of_core] = of_core else {
        panic!("the kernel forwards {received:02x?}, and the core sends {of_core:02x?}");
    };
    if of_kernel.len() == received.len() + ipv4::MIN_HEADER_LEN {
        assert_eq!(super::checker::check_outside(&of_kernel), Ok(()));
        of_kernel[18..20].copy_from_slice(&of_core[18..20]);
        ipv4::seal(&mut of_kernel[14..34]);
    }
    if received.len() <= 60 {
        of_kernel.truncate(of_core.len());
    }
    assert_eq!(&of_kernel, of_core, "for {received:02x?}");
}
