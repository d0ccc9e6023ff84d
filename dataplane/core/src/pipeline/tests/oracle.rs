//! Runs the kernel's fast path alongside the forwarder in every test, and compares their output.
//!
//! The kernel gets each frame twice: before the forwarder, to expose stale flow entries, and after
//! it, to test the entry that the frame created. The forwarder must send whatever the kernel would,
//! byte for byte. If the kernel would filter a frame out, the forwarder must leave it to the host.

use std::collections::BTreeSet;
use std::sync::{LazyLock, Mutex};

use dataplane_bpf::Kernel;
use dataplane_bpf::testing::lacks_fast_path;
use dataplane_wire::ipv4;
use model::Instant;

use crate::{ClusterAddresses, FastPath, FlowKey, Forwarder, HashingMaps, IfaceId, Report};

/// A pool of loaded BPF programs, because loading is slow. `None` if BPF is unavailable.
static SPARE: LazyLock<Option<Mutex<Vec<Kernel>>>> =
    LazyLock::new(|| (!lacks_fast_path()).then(|| Mutex::new(vec![load().unwrap()])));

fn load() -> std::io::Result<Kernel> {
    Kernel::load_with_hashing(1024, FastPath::COUNTERS_MAX, &HashingMaps::SIZES)
}

#[derive(Default)]
pub(super) struct KernelOracle {
    kernel: Option<Kernel>,
    pub(super) rules: BTreeSet<FlowKey>,
    /// The counters whose offset has been set.
    offsets: BTreeSet<u32>,
    addresses: Option<ClusterAddresses>,
    punts: BTreeSet<u32>,
    /// The reports of the last run: one for each frame that went to its hashed server.
    pub(super) reports: Vec<Report>,
}

impl KernelOracle {
    pub(super) fn is_there() -> bool {
        SPARE.is_some()
    }

    /// Returns the BPF programs, with their state from the last run.
    pub(super) fn kernel(&self) -> &Kernel {
        self.kernel.as_ref().unwrap()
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

    /// Returns the frames that tc and XDP would send for this frame.
    pub(super) fn run(
        &mut self,
        forwarder: &mut Forwarder,
        IfaceId(iface): IfaceId,
        frame: &[u8],
        now: Instant,
    ) -> Vec<Vec<u8>> {
        let Some(kernel) = borrow(&mut self.kernel) else {
            return Vec::new();
        };
        forwarder.fast_path().enable();
        for (counter, offset) in forwarder.fast_path().take_offsets() {
            kernel.set_offset(counter, offset).unwrap();
            self.offsets.insert(counter);
        }
        for (key, rule) in forwarder.fast_path().take_changes() {
            kernel.set_entry(&key, rule.as_ref());
            match rule {
                Some(_) => self.rules.insert(key),
                None => self.rules.remove(&key),
            };
        }
        for (bit, is_set) in forwarder.take_punts() {
            kernel.set_punt(bit, is_set);
            self.punts.insert(bit);
        }
        let has_hashing = update_hashing(kernel, forwarder, now);
        kernel.set_clients(&forwarder.take_clients());
        self.reports.clear();
        if (self.rules.is_empty() && !has_hashing) || !can_test_run(frame) {
            return Vec::new();
        }
        kernel.set_generation(forwarder.fast_path().generation());
        kernel.set_epoch(
            forwarder
                .pipeline
                .gate
                .lease()
                .map_or(0, |lease| lease.epoch.0),
        );
        kernel.set_deadline(deadline(forwarder, now));
        for (IfaceId(other), _) in forwarder.pipeline.routing.ifaces.iter() {
            kernel.set_interface(other, if other == iface { 1 } else { 2 });
        }
        let sent = kernel.test_run(frame).unwrap();
        assert_eq!(kernel.lost(), 0);
        kernel.read_reports(|report| self.reports.push(*report));
        sent.into_iter().flatten().collect()
    }
}

/// Returns a deadline that has passed on the kernel's clock unless the lease is valid at `now`.
fn deadline(forwarder: &Forwarder, now: Instant) -> u64 {
    let lease = forwarder.pipeline.gate.check_lease(now);
    lease.map_or(1, |()| u64::MAX)
}

/// Updates the hashing maps without waiting for their next scheduled review. Returns whether any
/// maps exist.
fn update_hashing(kernel: &Kernel, forwarder: &mut Forwarder, now: Instant) -> bool {
    let is_stale = forwarder.next_review().is_some() && forwarder.review_hashing_maps(now);
    if is_stale || forwarder.offloader.templates.is_empty() {
        kernel.withdraw_hashing_maps();
    }
    if is_stale && let Some(maps) = forwarder.build_hashing_maps(now) {
        kernel
            .publish_hashing_maps(&maps.services, &maps.slots, &maps.templates, &maps.sources)
            .unwrap();
    }
    !forwarder.offloader.templates.is_empty()
}

/// Fills `place` from the pool on first use. Returns `None` if BPF is unavailable.
fn borrow(place: &mut Option<Kernel>) -> Option<&Kernel> {
    let spare = SPARE.as_ref()?;
    Some(place.get_or_insert_with(|| {
        let unused = spare.lock().unwrap().pop();
        unused.unwrap_or_else(|| load().unwrap())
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
            for key in &self.rules {
                kernel.set_entry(key, None);
            }
            for counter in &self.offsets {
                kernel.set_offset(*counter, 0).unwrap();
            }
            for bit in &self.punts {
                kernel.set_punt(*bit, false);
            }
            kernel.withdraw_hashing_maps();
            kernel.read_reports(|_| ());
            kernel.take_unreported();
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
