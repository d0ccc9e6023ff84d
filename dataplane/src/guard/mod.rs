//! Hides the forwarder's traffic from the host with BPF programs, which no change of the host's
//! firewall touches, and lets that firewall judge new connections (ADR-0054).
//!
//! The programs outlive a crash, because the kernel must not reply in the forwarder's place.

mod rehearsal;
mod screen_rules;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use conf::{Ports, Protocol};
use dataplane_bpf::{GuardRules, Guarded, Kernel, Lasting, PortSet};
use model::server::ServicePorts;
pub use rehearsal::{Rehearsal, ServicePort};
pub use screen_rules::{SCREEN_TABLE, ScreenRules};

use crate::lasting::Attachments;
use crate::local::probe_path::PROBE_PORTS;
use crate::network::{self, Link, screen_routes};
use crate::{FirewallSpec, Handle, boottime};

/// The reason why the guard does not do all that was asked.
#[derive(Debug, thiserror::Error)]
pub enum GuardError {
    /// The caller must hide the traffic in another way.
    #[error("{0}")]
    NotHidden(io::Error),
    /// The traffic is hidden, but the host's firewall may not see it.
    #[error("{0}")]
    NotScreened(io::Error),
}

/// The guard of one engine's interfaces. Its calls block, and apply to the calling thread's network
/// namespace.
#[derive(Debug)]
pub struct Guard {
    kernel: Option<Arc<Kernel>>,
    interfaces: Vec<String>,
    ingress: Attachments,
    egress: Attachments,
    /// The rules in the maps, with the interfaces as they were then.
    written: Option<(FirewallSpec, Vec<Link>)>,
    /// False once the screen's routes and rules are known to be absent.
    may_have_routes: bool,
}

impl Guard {
    pub fn new(interfaces: &[String], engine: &Handle) -> Self {
        Self {
            kernel: engine.kernel(),
            interfaces: interfaces.to_vec(),
            ingress: Attachments::new(Lasting::Guard),
            egress: Attachments::new(Lasting::GuardOut),
            written: None,
            may_have_routes: true,
        }
    }

    /// Returns the means to test the host's firewall, or `None` without BPF.
    pub fn rehearsal(&self) -> Option<Rehearsal> {
        Some(Rehearsal::new(
            self.kernel.clone()?,
            self.interfaces.clone(),
        ))
    }

    /// Hides exactly the traffic in `spec`, and repairs what other programs have removed. If
    /// `screens`, the host's firewall judges new connections. The default spec removes everything.
    pub fn put(&mut self, spec: &FirewallSpec, screens: bool) -> Result<(), GuardError> {
        // A failed dump changes nothing, so whatever was hidden still is.
        let all = network::links().map_err(|error| match self.written {
            Some(_) => GuardError::NotScreened(error),
            None => GuardError::NotHidden(error),
        })?;
        let ours = all.iter().filter(|it| self.interfaces.contains(&it.name));
        let ours = Vec::from_iter(ours.filter(|_| !spec.vips.is_empty()));
        let has_egress = screens || !spec.nat_servers.is_empty();
        let hidden = self.hide(spec, &ours, has_egress);
        let ours = if hidden.is_ok() { &ours[..] } else { &[] };
        let screened = spec.services.keys().filter(|_| screens && hidden.is_ok());
        let screened = self.screen(&screened.copied().collect(), &all);
        let ingress = self.ingress.retain(ours, &all);
        let egress = self
            .egress
            .retain(if has_egress { ours } else { &[] }, &all);
        hidden.map_err(GuardError::NotHidden)?;
        screened
            .and(ingress)
            .and(egress)
            .map_err(GuardError::NotScreened)
    }

    /// Removes the routing rules that a killed process has left.
    pub fn clean_up() -> io::Result<()> {
        screen_routes::keep(&BTreeSet::new(), &network::links()?)
    }

    fn hide(&mut self, spec: &FirewallSpec, links: &[&Link], has_egress: bool) -> io::Result<()> {
        let Some(kernel) = &self.kernel else {
            let why = "it cannot use BPF, which needs Linux 5.10 and CAP_BPF";
            return spec
                .vips
                .is_empty()
                .then_some(())
                .ok_or_else(|| io::Error::other(why));
        };
        let copies = Vec::from_iter(links.iter().copied().cloned());
        if self
            .written
            .as_ref()
            .is_none_or(|it| it.0 != *spec || it.1 != copies)
        {
            self.written = None;
            kernel.set_guard(&rules(spec, links))?;
            self.written = Some((spec.clone(), copies));
        }
        if !spec.nat_servers.is_empty() {
            kernel.expire_direct(boottime().as_nanos());
        }
        for link in links {
            let mut attached = self.ingress.ensure(kernel, link);
            if has_egress {
                attached = attached.and_then(|()| self.egress.ensure(kernel, link));
            }
            // An interface may just have been deleted.
            if let Some(error) = attached
                .err()
                .filter(|it| it.raw_os_error() != Some(libc::ENODEV))
            {
                return Err(io::Error::other(format!(
                    "it has no tc program on {}: {error}",
                    link.name
                )));
            }
        }
        Ok(())
    }

    /// Starts the screen after its routes exist, and stops it before they go.
    fn screen(&mut self, vips: &BTreeSet<IpAddr>, links: &[Link]) -> io::Result<()> {
        if let Some(kernel) = self.kernel.as_ref().filter(|_| !vips.is_empty()) {
            self.may_have_routes = true;
            screen_routes::keep(vips, links)?;
            return kernel.start_screening(vips.iter().any(IpAddr::is_ipv6));
        }
        if self.may_have_routes {
            self.kernel
                .iter()
                .for_each(|kernel| kernel.stop_screening());
            screen_routes::keep(vips, links)?;
            self.may_have_routes = false;
        }
        Ok(())
    }
}

fn rules(spec: &FirewallSpec, links: &[&Link]) -> GuardRules {
    let mut addresses = BTreeMap::<IpAddr, Guarded>::new();
    for vip in &spec.vips {
        let (floating, entry) = (spec.floating.get(vip), addresses.entry(*vip).or_default());
        (entry.is_floating, entry.is_hidden) = (floating.is_some(), floating.is_none());
        let ports = floating.or(spec.services.get(vip));
        entry.service_ports = ports.map(port_set).unwrap_or_default();
    }
    let checks = Ports::from_iter([PROBE_PORTS].into_iter().filter(|_| spec.probes));
    let checks = port_set(&ServicePorts {
        tcp: checks.clone(),
        udp: checks,
    });
    for address in &spec.own {
        let entry = addresses.entry(*address).or_default();
        (entry.is_own, entry.check_ports) = (true, checks.clone());
    }
    for address in &spec.outbound {
        addresses.entry(*address).or_default().is_outbound = true;
    }
    for server in &spec.nat_servers {
        let entry = addresses.entry(server.address).or_default();
        entry
            .reply_ports
            .extend(ranges(server.protocol, &server.ports));
        entry.checked_from = server.checked_from;
    }
    GuardRules {
        addresses,
        blocked: spec
            .blocked
            .iter()
            .map(|it| (it.address(), it.length()))
            .collect(),
        macs: links
            .iter()
            .filter_map(|it| Some((it.index, it.mac?.0)))
            .collect(),
    }
}

fn port_set(ports: &ServicePorts) -> PortSet {
    ranges(Protocol::Tcp, &ports.tcp)
        .chain(ranges(Protocol::Udp, &ports.udp))
        .collect()
}

fn ranges(protocol: Protocol, ports: &Ports) -> impl Iterator<Item = (u8, u16, u16)> {
    ports
        .ranges()
        .map(move |range| (number(protocol), *range.start(), *range.end()))
}

const fn number(protocol: Protocol) -> u8 {
    match protocol {
        Protocol::Tcp => 6,
        Protocol::Udp => 17,
    }
}
