//! Runs the kernel's fast path beside the forwarder in every test, and compares their output.
//!
//! The kernel gets each frame twice: before the forwarder, to expose stale flow entries, and after
//! it, to try the entry that the frame created. The forwarder must send whatever the kernel would,
//! byte for byte.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::sync::{LazyLock, Mutex};

use dataplane_bpf::Kernel;
use dataplane_wire::ipv4;
use model::Instant;

use crate::{FastPath, FlowKey, Forwarder, IfaceId};

/// A pool of loaded BPF programs, because loading is slow. `None` if BPF is unavailable.
static SPARE: LazyLock<Option<Mutex<Vec<Kernel>>>> = LazyLock::new(|| {
    let first = load().map_err(|why| writeln!(std::io::stderr(), "skipped: the fast path: {why}"));
    first.ok().map(|kernel| Mutex::new(vec![kernel]))
});

fn load() -> std::io::Result<Kernel> {
    Kernel::load(1024, FastPath::COUNTERS_MAX)
}

#[derive(Default)]
pub(super) struct KernelOracle {
    kernel: Option<Kernel>,
    pub(super) rules: BTreeSet<FlowKey>,
}

impl KernelOracle {
    pub(super) fn is_there() -> bool {
        SPARE.is_some()
    }

    /// Returns the frames that tc and XDP would send for this frame.
    pub(super) fn run(
        &mut self,
        forwarder: &mut Forwarder,
        IfaceId(iface): IfaceId,
        frame: &[u8],
        now: Instant,
    ) -> Vec<Vec<u8>> {
        let Some(spare) = &*SPARE else {
            return Vec::new();
        };
        let take = || {
            spare
                .lock()
                .unwrap()
                .pop()
                .unwrap_or_else(|| load().unwrap())
        };
        let kernel = self.kernel.get_or_insert_with(take);
        forwarder.fast_path().enable();
        for (key, rule) in forwarder.fast_path().take_changes() {
            kernel.set_entry(&key, rule.as_ref());
            match rule {
                Some(_) => self.rules.insert(key),
                None => self.rules.remove(&key),
            };
        }
        // `BPF_PROG_TEST_RUN` needs a whole IP header, and a frame that fits into a page.
        let shortest = if frame.get(12) == Some(&0x86) { 54 } else { 34 };
        if self.rules.is_empty() || !(shortest..3000).contains(&frame.len()) {
            return Vec::new();
        }
        kernel.set_generation(forwarder.fast_path().generation());
        kernel.set_epoch(forwarder.gate.lease().map_or(0, |lease| lease.epoch.0));
        kernel.set_deadline(forwarder.gate.check_lease(now).map_or(1, |()| u64::MAX));
        for (IfaceId(other), _) in forwarder.routing.ifaces.iter() {
            kernel.set_interface(other, if other == iface { 1 } else { 2 });
        }
        let sent = kernel.rehearse(frame).unwrap();
        assert_eq!(kernel.lost(), 0);
        sent.into_iter().flatten().collect()
    }
}

impl Drop for KernelOracle {
    fn drop(&mut self) {
        if let (Some(kernel), Some(spare)) = (self.kernel.take(), &*SPARE) {
            for key in &self.rules {
                kernel.set_entry(key, None);
            }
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
