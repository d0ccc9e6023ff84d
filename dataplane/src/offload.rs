//! Sets up the engine's BPF programs, if the kernel allows it: the egress gate and the fast path.
//!
//! Invariant: the fast path uses an interface only while the egress gate is attached to it.

use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::{io, thread};

use dataplane_bpf::{FastPath, Kernel, is_linux_before, uses_tc_filters};
use dataplane_core::{Forwarder, IfaceId};
use model::planted::{self, Bug};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tracing::info;

use crate::handle::EngineConfig;
use crate::port::Receiver;
use crate::tc_filters::{FilterKeeper, TcFilters};

/// The maximum number of bindings in the kernel. At this size the map takes 64 MiB up front, plus
/// 192 bytes per binding.
const BINDINGS_MAX: u32 = 1 << 22;

/// Selects where packets are forwarded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OffloadMode {
    /// Forward in the kernel at the tc ingress hook, if possible.
    #[default]
    Auto,
    /// Forward in the network driver (XDP) if possible, and otherwise behave like `Auto`.
    Xdp,
    /// Forward only in user space.
    Off,
}

/// The BPF programs of one engine.
#[derive(Debug, Default)]
pub(crate) struct KernelOffload {
    /// The loaded BPF programs, or `None` if BPF is unavailable. Without them, the lease is checked
    /// only in user space.
    pub(crate) kernel: Option<Arc<Kernel>>,
    pub(crate) filters: Arc<TcFilters>,
    mode: OffloadMode,
    /// A description of the first BPF setup step that failed, for the operator.
    lack: Mutex<Option<String>>,
    /// The reason why the map of bindings does not have the configured size.
    wrong_size: Mutex<Option<String>>,
}

impl KernelOffload {
    /// Loads the programs, and attaches the egress gate to every interface.
    pub(crate) fn open(config: &EngineConfig) -> Self {
        let mut offload = Self::default();
        if planted::is(Bug::LeaseOff) || planted::is(Bug::StaleFramesAfterPause) {
            return offload;
        }
        offload.mode = config.offload;
        let loaded = match offload.mode {
            OffloadMode::Off => Kernel::load(),
            OffloadMode::Auto | OffloadMode::Xdp => {
                Kernel::load_with_fast_path().or_else(|error| {
                    let kernel = Kernel::load()?;
                    offload.note("forwards in user space, since it lacks its maps", &error);
                    Ok(kernel)
                })
            }
        };
        let guarded = loaded.and_then(|kernel| {
            let mut ifaces = (0..=u8::MAX).zip(&config.ifaces);
            ifaces.try_for_each(|(iface, config)| {
                kernel.attach_gate(Some(iface), &config.interface)
            })?;
            Ok(kernel)
        });
        match guarded {
            Ok(kernel) => offload.kernel = Some(Arc::new(kernel)),
            Err(error) => {
                info!(%error, "no egress gate (it needs CAP_BPF): only atmd checks the lease");
                offload.note("forwards in user space, since it cannot use BPF", &error);
            }
        }
        offload
    }

    /// Returns the programs if the fast path is enabled.
    pub(crate) fn fast_path(&self) -> Option<&Kernel> {
        self.kernel.as_deref().filter(|it| it.fast_path().is_some())
    }

    pub(crate) fn maps(&self) -> Option<&FastPath> {
        self.kernel.as_ref()?.fast_path()
    }

    /// Returns the descriptor of the kernel's ring of reports, if there is a fast path.
    pub(crate) fn reports(&self) -> Option<BorrowedFd<'_>> {
        self.maps().map(FastPath::reports)
    }

    /// Sizes the map of bindings for both directions of `connections` connections, and for the
    /// keys of those that are ending. The engine fills a new map in its next batch.
    pub(crate) async fn resize(&self, connections: usize) {
        let Some((kernel, maps)) = self.kernel.clone().zip(self.maps()) else {
            return;
        };
        let wanted = u32::try_from(connections.saturating_mul(5) / 2).unwrap_or(u32::MAX);
        let wanted = wanted.min(BINDINGS_MAX);
        let resize = async {
            if maps.bindings_max() == wanted {
                return Ok(());
            }
            // Resize on a separate thread, because the system calls block.
            let (done, result) = oneshot::channel();
            let resized = move || kernel.fast_path().map_or(Ok(()), |it| it.resize(wanted));
            let resize = move || drop(done.send(resized()));
            thread::Builder::new()
                .name("bpf-resize".to_owned())
                .spawn(resize)?;
            result.await.map_err(io::Error::other)?
        };
        let wrong_size = resize.await.err().map(|error| {
            format!("cannot size its fast path for `NumConnections {connections}`: {error}")
        });
        *self.wrong_size.lock() = wrong_size;
    }

    /// Adapts the programs to the table that `forwarder` has just installed. Call this before any
    /// new VIP is announced.
    pub(crate) fn follow_table(&self, forwarder: &Forwarder) {
        let Some(kernel) = self.fast_path() else {
            return;
        };
        let all = forwarder.cluster_addresses();
        if let Err(error) = kernel.set_bypass(&all.balanced, &all.floating, &all.behind_nat) {
            self.note("has copied its host's own traffic to user space", &error);
        }
    }

    /// Enables the fast path on an interface whose port has just been opened. Without
    /// `has_gate`, it stays off until the gate has been restored.
    pub(crate) fn start(
        &self,
        IfaceId(iface): IfaceId,
        interface: &str,
        index: u32,
        port: &Receiver,
        has_gate: bool,
    ) {
        let screen = || {
            if let Some((kernel, socket)) = self.kernel.as_ref().zip(port.fd()) {
                kernel.attach_screen(socket);
            }
        };
        let (Some(kernel), Some(socket)) = (self.fast_path(), port.fd()) else {
            screen();
            self.filters.watch(iface, interface, index, false);
            return;
        };
        if has_gate {
            kernel.set_interface(iface, index);
        }
        let attached = kernel.attach_fast_path(iface, interface, socket);
        let attached = attached.map_err(blame_old_kernel);
        if let Err(error) = &attached {
            self.note(&format!("forwards in user space on {interface}"), error);
            screen();
        }
        self.filters
            .watch(iface, interface, index, attached.is_ok());
        if self.mode == OffloadMode::Xdp
            && let Err(error) = kernel.attach_xdp(iface, interface)
        {
            self.note(&format!("forwards without XDP on {interface}"), &error);
        }
    }

    /// Starts the thread that restores removed tc filters, if this kernel uses tc filters.
    pub(crate) fn keep_filters(&self) -> io::Result<Option<FilterKeeper>> {
        let kernel = self.kernel.clone().filter(|_| uses_tc_filters());
        let keep = |kernel| Arc::clone(&self.filters).keep(kernel);
        kernel.map(keep).transpose()
    }

    /// Disables the fast path on an interface whose port has been closed.
    pub(crate) fn stop(&self, IfaceId(iface): IfaceId) {
        self.filters.forget(iface);
        if let Some(kernel) = self.fast_path() {
            kernel.set_interface(iface, 0);
        }
    }

    /// See [`Handle::offload_lack`](crate::Handle::offload_lack).
    pub(crate) fn lack(&self) -> Option<String> {
        let lack = self.lack.lock();
        let lost = self.fast_path().is_some_and(|kernel| kernel.lost() > 0);
        let lost =
            lost.then(|| "has lost frames in the kernel: see `send-offload-lost`".to_owned());
        let wrong_size = self.wrong_size.lock();
        lack.clone()
            .or(wrong_size.clone())
            .or(lost)
            .filter(|_| self.mode != OffloadMode::Off)
    }

    fn note(&self, what: &str, error: &io::Error) {
        let mut lack = self.lack.lock();
        lack.get_or_insert(format!("{what} (see `offload` in atmd.toml): {error}"));
    }
}

/// Replaces the verifier's words if the kernel is too old. The fast path is tried all the same,
/// because distributions add later features to their kernels.
fn blame_old_kernel(error: io::Error) -> io::Error {
    match is_linux_before(6, 1) {
        true => io::Error::other("the fast path needs Linux 6.1"),
        false => error,
    }
}

#[cfg(test)]
#[expect(unsafe_code, reason = "a thread enters a namespace of its own")]
pub(crate) mod tests {
    use std::io::Write as _;
    use std::net::UdpSocket;
    use std::process::Command;
    use std::time::Duration;

    use dataplane_bpf::TX_MARK;
    use dataplane_bpf::testing::{lacks_bpf, lacks_fast_path};
    use rustix::io::Errno;
    use rustix::thread::{UnshareFlags, unshare_unsafe};

    use super::*;
    use crate::clock::boottime;
    use crate::port::{self, Outbox, PortKind, Push};

    #[test]
    fn what_is_marked_passes_before_the_deadline_only() {
        if !lacks_bpf() {
            in_a_namespace(|| check_gate(&Kernel::load().unwrap()));
        }
    }

    /// kube-proxy masquerades each packet with the bit 0x4000, which survives decapsulation.
    #[test]
    fn our_marks_have_no_bit_that_other_programs_act_on() {
        let (kube_proxy, calico, tailscale, cilium) = (0xc000, 0xffff_0000, 0xff_0000, 0x1f80);
        let taken = kube_proxy | calico | tailscale | cilium;
        assert_eq!((TX_MARK | dataplane_bpf::SCREEN_MARK) & taken, 0);
    }

    #[test]
    fn tc_filters_that_another_program_removes_are_restored() {
        if lacks_fast_path() {
            return;
        }
        in_a_namespace(|| {
            if use_tc_filters() {
                attach(&Kernel::load().unwrap()).unwrap();
                check_restoring();
            }
        });
    }

    #[test]
    fn an_old_kernel_is_named_as_the_reason_for_forwarding_in_user_space() {
        let reason = || blame_old_kernel(io::Error::other("BPF_STX uses reserved fields"));
        let check = move || {
            let is_blamed = || reason().to_string() == "the fast path needs Linux 6.1";
            assert_eq!(is_blamed(), is_linux_before(6, 1));
            if use_tc_filters() && is_linux_before(6, 1) {
                assert!(is_blamed());
            }
        };
        thread::spawn(check).join().unwrap();
    }

    /// Makes the calling thread behave as on a kernel without tcx. Otherwise, reports a skip.
    pub(crate) fn use_tc_filters() -> bool {
        /// Makes uname(2) report Linux 2.6 (personality(2)).
        const UNAME26: libc::c_ulong = 0x2_0000;
        // SAFETY: this affects only the calling thread and any threads that it starts.
        unsafe { libc::personality(UNAME26) };
        // aya does not take the version of Debian's and Ubuntu's kernels from that field.
        if !uses_tc_filters() {
            let _ = writeln!(io::stderr(), "skipped: this kernel cannot hide its version");
        }
        uses_tc_filters()
    }

    fn check_restoring() {
        let shell = |script: &str| {
            let output = Command::new("sh").args(["-ec", script]).output().unwrap();
            assert!(output.status.success(), "{script}: {output:?}");
            String::from_utf8(output.stdout).unwrap()
        };
        let wait_for = |what: &str, condition: &dyn Fn() -> bool| {
            let end = boottime() + Duration::from_secs(30);
            while !condition() {
                assert!(boottime() < end, "waited in vain for {what}");
                thread::sleep(Duration::from_millis(100));
            }
        };
        let has_all = || {
            let show = "tc filter show dev other ingress; tc filter show dev other egress; \
                        tc filter show dev lo egress";
            shell(show).matches("direct-action").count() == 3
        };
        let config = EngineConfig {
            ifaces: vec!["other".into()],
            port: PortKind::Ring,
            offload: OffloadMode::Auto,
            has_services: true,
            limits: dataplane_core::Limits { pending_max: 10 },
        };
        let (handle, _events) = crate::start(config, Arc::default()).unwrap();
        assert!(has_all());
        for script in [
            "tc qdisc del dev other clsact; tc qdisc del dev lo clsact",
            "tc filter del dev other egress",
            "tc filter del dev other ingress",
        ] {
            shell(script);
            wait_for(script, &has_all);
        }

        // An `ingress` qdisc prevents attaching the gate, but the port must still be reopened.
        shell("printf 'qdisc del dev other clsact\\nqdisc add dev other ingress\\n' | tc -batch -");
        wait_for("a report", &|| !handle.lost_filters().is_empty());
        assert!(handle.lost_filters()[0].contains("replace it with `clsact`"));
        shell("ip link set other down");
        wait_for("a closed port", &|| !handle.stats().has_port());
        shell("ip link set other up");
        wait_for("an open port", &|| handle.stats().has_port());
        wait_for("another report", &|| !handle.lost_filters().is_empty());
        shell("tc qdisc del dev other ingress");
        wait_for("the repair", &|| {
            has_all() && handle.lost_filters().is_empty()
        });
    }

    /// Runs `test` on a thread with a network namespace of its own, in which `lo` is up. Reports
    /// the test as skipped if the kernel or the user has no such namespaces.
    pub(crate) fn in_a_namespace(test: impl FnOnce() + Send) {
        let run = || {
            // SAFETY: this changes only the calling thread's network namespace, on which the rest
            // of the process does not depend.
            let entered = unsafe { unshare_unsafe(UnshareFlags::NEWNET) };
            // EINVAL means a kernel without CONFIG_NET_NS (unshare(2)).
            if let Err(lack @ (Errno::PERM | Errno::INVAL)) = entered {
                let _ = writeln!(io::stderr(), "skipped: no namespaces: {lack}");
                return;
            }
            entered.unwrap();
            let up = Command::new("ip")
                .args(["link", "set", "lo", "up"])
                .status();
            assert!(up.unwrap().success());
            test();
        };
        thread::scope(|scope| scope.spawn(run).join().unwrap());
    }

    /// Attaches the gate to `lo` twice, and to a second interface.
    fn attach(gate: &Kernel) -> io::Result<()> {
        gate.attach_gate(Some(0), "lo")?;
        gate.attach_gate(Some(0), "lo")?;
        for arguments in [
            "link add other up type veth",
            "addr add 10.1.0.1/24 dev other",
        ] {
            assert!(
                Command::new("ip")
                    .args(arguments.split(' '))
                    .status()?
                    .success()
            );
        }
        gate.attach_gate(Some(1), "other")
    }

    fn check_gate(gate: &Kernel) {
        attach(gate).unwrap();
        let receiver = UdpSocket::bind("127.0.0.1:0").unwrap();
        let to = receiver.local_addr().unwrap();
        let passes = |mark: u32| {
            let sender = UdpSocket::bind("127.0.0.1:0").unwrap();
            port::set_mark(&sender, mark).unwrap();
            // The kernel may or may not report the drop, so only check what arrives.
            let before = gate.dropped();
            let _ = sender.send_to(b"x", to);
            // On a busy machine, a datagram that passed the gate may arrive late.
            let wait_ms = if gate.dropped() > before { 300 } else { 20_000 };
            let wait = Duration::from_millis(wait_ms);
            receiver.set_read_timeout(Some(wait)).unwrap();
            receiver.recv(&mut [0; 8]).is_ok()
        };
        let now = || boottime().as_nanos();
        assert!(!passes(TX_MARK), "no deadline was set yet");
        assert!(passes(0));
        gate.set_deadline(now() + 60_000_000_000);
        assert!(passes(TX_MARK));
        gate.set_deadline(now() - 1);
        assert!(!passes(TX_MARK), "the deadline is over");
        assert!(passes(0));
        assert!(passes(TX_MARK + 1), "another program's mark");
        assert_eq!(gate.dropped(), 2);
        gate.set_deadline(u64::MAX);
        assert!(passes(TX_MARK));

        let mut outbox = Outbox::new(60);
        assert_eq!(outbox.push(&[2; 60], &[]), Push::Stored);
        let found = port::find("other", None, true).unwrap();
        for kind in [PortKind::Ring, PortKind::Pnet] {
            let (_receiver, mut sender) = port::open(kind, &found, true).unwrap();
            sender.set_mark(TX_MARK).unwrap();
            for (deadline, drops) in [(u64::MAX, 0), (now() - 1, 1)] {
                gate.set_deadline(deadline);
                let before = gate.dropped();
                let _ = sender.send(&outbox, 0);
                assert_eq!(gate.dropped() - before, drops, "{kind}");
            }
        }
    }
}
