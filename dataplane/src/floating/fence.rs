//! Keeps the fence attached to the host's links, and keeps its map up to date.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use dataplane_bpf::{FENCE_ALWAYS, FenceKey, Kernel, Lasting};
use model::server::ServicePorts;

use super::FloatingAddress;
use crate::lasting::Attachments;
use crate::network::{Link, Network};

/// The IP protocol numbers of TCP and UDP.
const TCP: u8 = 6;
const UDP: u8 = 17;

/// The contents of the fence's map. See [`Kernel::set_fenced`].
#[derive(Debug, Default)]
pub(super) struct Sources(BTreeMap<FenceKey, u32>);

impl Sources {
    /// Fences an address that belongs on `link`, except for the source ports in `open`.
    pub(super) fn add(&mut self, wanted: &FloatingAddress, link: Option<u32>, open: &ServicePorts) {
        let (address, link) = (wanted.address, link.unwrap_or(!FENCE_ALWAYS));
        let always = if wanted.is_elsewhere { FENCE_ALWAYS } else { 0 };
        self.0.insert(FenceKey::address(address), link | always);
        for (protocol, ports) in [(TCP, &open.tcp), (UDP, &open.udp)] {
            let ranges = ports.ranges();
            let keys = ranges.flat_map(|range| FenceKey::ports(address, protocol, range));
            self.0.extend(keys.map(|key| (key, 0)));
        }
        if !open.udp.is_empty() {
            self.0.insert(FenceKey::later_fragments(address), 0);
        }
    }
}

#[derive(Debug)]
pub(super) struct Fence {
    kernel: Option<Arc<Kernel>>,
    sources: Sources,
    attached: Attachments,
}

impl Fence {
    pub(super) fn new(kernel: Option<Arc<Kernel>>) -> Self {
        Self {
            kernel,
            sources: Sources::default(),
            attached: Attachments::new(Lasting::Fence),
        }
    }

    /// Adds `sources` and `links` to the fence. Fails with the reason if any cannot be fenced.
    /// If another program evades the fence, that is also one of the `blockers`.
    pub(super) fn extend(
        &mut self,
        sources: &Sources,
        links: &[&Link],
        blockers: &mut Vec<String>,
    ) -> Result<(), String> {
        if sources.0.is_empty() {
            return Ok(());
        }
        let kernel = self.kernel.as_ref();
        let kernel = kernel.ok_or("it cannot use BPF, which needs Linux 5.10 and CAP_BPF")?;
        let mut outcome = Ok(());
        for (key, link) in &sources.0 {
            if self.sources.0.get(key) == Some(link) {
                continue;
            }
            match kernel.set_fenced(key, Some(*link)) {
                Ok(()) => self.sources.0.extend([(*key, *link)]),
                Err(error) => outcome = Err(format!("it cannot fill the BPF map: {error}")),
            }
        }
        self.set_always();
        for link in links {
            if let Err(error) = self.attached.ensure(kernel, link) {
                let why = format!("it has no fence on {}: {error}", link.name);
                blockers.extend((error.kind() == io::ErrorKind::ResourceBusy).then(|| why.clone()));
                outcome = Err(why);
            }
        }
        outcome
    }

    fn set_always(&self) {
        if let Some(kernel) = &self.kernel {
            let mut values = self.sources.0.values();
            kernel.set_fence_always(values.any(|value| value & FENCE_ALWAYS != 0));
        }
    }

    /// Removes everything except `sources` and `links` from the fence. Also removes any permanently
    /// expired fence that an earlier process left behind.
    pub(super) fn retain(
        &mut self,
        sources: &Sources,
        links: &[&Link],
        network: &Network,
    ) -> io::Result<()> {
        if let Some(kernel) = &self.kernel {
            let is_stale = |key: &FenceKey| !sources.0.contains_key(key);
            let known = &mut self.sources.0;
            known.retain(|key, _| !is_stale(key) || kernel.set_fenced(key, None).is_err());
        }
        self.set_always();
        let wanted = if sources.0.is_empty() { &[] } else { links };
        self.attached.retain(wanted, &network.links)
    }
}
