//! The tunnel's rules: an nftables table, and BPF programs that no flush can reach (ADR-0058).

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use dataplane::network::{self, Link, source_towards};
use dataplane::{TunnelDrops, TunnelPrograms, TunnelRules};
use dataplane_wire::ipv4::{TCP, UDP};
use model::server::nft::{
    Devices, ServerRules, TunnelFilter, filtered_mark, probe_timeouts, ruleset,
};
use tokio::sync::OnceCell;
use tracing::warn;

use super::error::refused;
use super::host::HostNetwork;
use super::{Plan, ServerRoleError, TUNNEL_DEVICE, tunnel};
use crate::host::filter::{NftTable, is_supported};

/// Addresses for documentation (RFC 5737, RFC 3849), to which only a default route leads.
const FAR_AWAY: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(203, 0, 113, 254)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1)),
];

#[derive(Debug)]
pub(super) struct Rules {
    pub(super) table: NftTable,
    /// Loaded with the first rules, or `None` on a host without BPF.
    programs: OnceCell<Option<Arc<TunnelPrograms>>>,
}

impl Rules {
    pub(super) fn new(table: NftTable) -> Self {
        let programs = OnceCell::new();
        Self { table, programs }
    }

    /// Installs the rules for `plan` on the existing tunnel devices. The first call replaces those
    /// of an earlier process, which may have had BPF if this one has not, or the reverse.
    pub(super) async fn install(
        &self,
        plan: &Plan,
        host: &HostNetwork,
        kernel: Option<Devices>,
    ) -> Result<(), ServerRoleError> {
        let is_first = !self.programs.initialized();
        let endpoint = host.local(plan.address).unwrap_or(plan.address);
        let mut rules = ServerRules {
            vips: &plan.vips,
            dnat_vips: &plan.dnat_vips,
            ports: &plan.ports,
            mss: host.mss(plan)?,
            kernel_tunnel: kernel.map(|devices| TunnelFilter {
                atms: &plan.atms,
                devices,
                endpoint,
            }),
            has_programs: false,
        };
        let for_programs = program_rules(plan, host, &rules);
        let load = || load_programs(for_programs.0.clone());
        let programs = self.programs.get_or_init(load).await;
        rules.has_programs = programs.is_some();
        static HAS_TIMEOUTS: OnceCell<bool> = OnceCell::const_new();
        let (mut text, check) = (ruleset(&rules), || is_supported(probe_timeouts()));
        if !plan.dnat_vips.is_empty() && *HAS_TIMEOUTS.get_or_init(check).await {
            text += &probe_timeouts();
        }
        if let Some(programs) = programs {
            let (programs, (rules, links)) = (Arc::clone(programs), for_programs);
            let devices = tunnel::names(kernel);
            let kept = blocking(move || programs.keep(&rules, devices, &links)).await;
            let action = format!("attach the BPF programs to {TUNNEL_DEVICE}");
            kept.map_err(refused(action))?;
        }
        // The kernel's IPv4 tunnels need no policy rule: they get packets only from the table.
        let needs_rule =
            programs.is_none() && !matches!(kernel, Some(Devices::Ipip | Devices::IpipAndSit));
        if needs_rule {
            text += &filtered_mark();
        } else if is_first {
            keep_tunnel_rule(false).await?;
        }
        self.table.put(text).await?;
        if needs_rule {
            keep_tunnel_rule(true).await?;
        }
        if is_first && programs.is_none() {
            detach_programs().await?;
        }
        Ok(())
    }

    /// Returns what the programs have dropped. Without them, the table has counters.
    pub(super) fn drops(&self) -> TunnelDrops {
        let programs = self.programs.get().and_then(Option::as_ref);
        programs.map(|it| it.drops()).unwrap_or_default()
    }
}

async fn load_programs(rules: TunnelRules) -> Option<Arc<TunnelPrograms>> {
    let loaded = blocking(move || TunnelPrograms::load(TUNNEL_DEVICE, &rules)).await;
    let loaded = loaded.inspect_err(|error| {
        warn!(%error, "the tunnel has no BPF programs: a flush of nftables interrupts it");
    });
    loaded.ok().map(Arc::new)
}

/// Returns the programs' rules and their network links: those where tunnel packets arrive, which
/// include `lo` on an ATM, and those of the default routes.
fn program_rules(
    plan: &Plan,
    host: &HostNetwork,
    rules: &ServerRules<'_>,
) -> (TunnelRules, Vec<Link>) {
    let [exit, exit6] = FAR_AWAY.map(|it| host.link_with(source_towards(it).ok()?));
    let others = [host.link_with(plan.address), exit, exit6];
    let links = [&host.loopback, &host.interface].into_iter();
    let mut links = Vec::from_iter(links.chain(others.into_iter().flatten()).cloned());
    links.sort_by_key(|it| it.index);
    links.dedup_by_key(|it| it.index);
    let ports = [(TCP, &plan.ports.tcp), (UDP, &plan.ports.udp)].map(|(protocol, ports)| {
        let ranges = ports.ranges();
        ranges.map(move |it| (protocol, *it.start(), *it.end()))
    });
    let rules = TunnelRules {
        vips: plan.vips.clone(),
        ports: ports.into_iter().flatten().collect(),
        atms: plan.atms.clone(),
        endpoint: rules.kernel_tunnel.map(|it| it.endpoint),
        mss: [rules.mss.v4, rules.mss.v6.unwrap_or(u32::MAX)],
        reply_link: exit.unwrap_or(&host.interface).index,
    };
    (rules, links)
}

/// Installs or removes the policy rule that drops unfiltered tunnel packets. Returns whether
/// anything changed.
pub(super) async fn keep_tunnel_rule(is_wanted: bool) -> Result<bool, ServerRoleError> {
    let kept = blocking(move || network::keep_tunnel_rule(is_wanted)).await;
    kept.map_err(refused(format!(
        "change the policy rule for {TUNNEL_DEVICE}"
    )))
}

/// Detaches the programs that outlive the process. Returns whether there were any.
pub(super) async fn detach_programs() -> Result<bool, ServerRoleError> {
    let detached = blocking(TunnelPrograms::detach_all).await;
    detached.map_err(refused("detach the BPF programs of the tunnel".to_owned()))
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}
