//! The server role: configures a host listed under `Servers` to accept traffic for the VIPs.
//!
//! The VIPs are added to `lo` as /32 or /128, where they answer neither ARP nor neighbour
//! solicitations. Tunnel packets, IPv4 or IPv6 inside either version, are decapsulated by the
//! kernel's tunnel devices if it has them, and otherwise by a thread. The advertised MSS is clamped
//! to fit the tunnel. A host that only uses `nat` needs no changes, because its packets arrive at
//! its own address.
//!
//! An nftables table keeps the IPv4 VIPs out of ARP. The sysctls `arp_ignore` and `arp_announce` do
//! the same, because other programs may reset either. The tunnel also needs `rp_filter`. IPv6 needs
//! no host-wide settings, because Linux runs neighbour discovery only with the addresses of the
//! interface concerned. The tunnel device itself gets no IPv6 addresses and no duplicate address
//! detection.
//!
//! Hairpin routes send the host's own packets for a VIP to the active ATM, bypassing the local
//! routing table (ADR-0017).
//!
//! Invariant: every change is recorded in the journal (`server-role.json` in the state directory)
//! before it is made. The changes outlive the process, however it ends, and the next [`start`]
//! takes them over. Only [`ServerRole::undo`] and [`clean_up`] restore the host.
//!
//! The role applies to the calling thread's network namespace. This module must not depend on the
//! consensus or forwarding code.

mod counters;
mod decapsulate;
mod error;
mod host;
mod journal;
mod nat;
mod packet;
mod rules;
mod sys;
mod sysctl;
mod tunnel;
mod undo;
mod watch;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use dataplane::network::{self, HairpinRoutes};
use rustix::thread::CapabilitySet;
use tracing::{info, warn};

pub use counters::TunnelCounters;
pub use error::ServerRoleError;
pub use model::server::{Method, ServicePorts, TUNNEL_DEVICE, TUNNEL_DEVICE_6IN4, VIPS_MAX};
pub use watch::Drift;

use crate::host::changes::Schedule;
use crate::host::filter::NftTable;
use crate::host::hairpin_routes::KeptHairpinRoutes;
use error::refused;
use host::{HostNetwork, set_up};
use journal::{Journal, JournalFile, LoadedJournal};
use model::server::SERVER_GROUP;
use model::server::nft::{ARP_TABLE, TABLE};
use rules::Rules;
use tunnel::TunnelEndpoint;
use undo::{undo_changes, undo_journal};

/// The desired state of a server host.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The interface that faces the ATMs and the clients.
    pub interface: String,
    /// This server's own address and tunnel endpoint. It determines the outer IP version.
    pub address: IpAddr,
    /// The IPv4 and IPv6 VIPs, at most [`VIPS_MAX`] in total.
    pub vips: Vec<IpAddr>,
    /// Those of `vips` that another program translates. They are not added to `lo`, so that they
    /// lead neither to a socket of this host, nor to a NodePort or a published port (ADR-0043).
    pub dnat_vips: Vec<IpAddr>,
    /// The ports that packets from the tunnel may reach.
    pub ports: ServicePorts,
    /// The method by which the ATMs forward to this server.
    pub method: Method,
    /// The source addresses from which tunnel packets are accepted, in the same address family as
    /// `address`. If empty, every source is accepted.
    pub atms: Vec<IpAddr>,
    /// The gateway through which replies of `nat` services must pass. The role only warns if the
    /// default route differs, and never changes it.
    pub nat_gateway: Option<IpAddr>,
    /// The directory for the journal. It is created if missing.
    pub state_dir: PathBuf,
}

impl Plan {
    fn has_ipv6(&self) -> bool {
        self.vips.iter().any(IpAddr::is_ipv6)
    }

    /// Returns the VIPs that must be on `lo`.
    fn local_vips(&self) -> Vec<IpAddr> {
        let translated = BTreeSet::from_iter(&self.dnat_vips);
        let local = self.vips.iter().filter(|vip| !translated.contains(vip));
        local.copied().collect()
    }
}

/// The component that decapsulates tunnel packets.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Decapsulation {
    /// There is no tunnel, because the method is `direct` or `nat`.
    None,
    /// The kernel's tunnel devices.
    Kernel,
    /// A thread of this process.
    Process,
}

/// A host configured as a server. Dropping this only stops user-space decapsulation. Call
/// [`undo`](Self::undo) to restore the host.
#[derive(Debug)]
pub struct ServerRole {
    plan: Plan,
    journal_file: JournalFile,
    journal: Journal,
    tunnel: TunnelEndpoint,
    /// The tunnel's local address at setup time, or `None` if the host had none.
    local: Option<IpAddr>,
    tables: Tables,
    hairpin_routes: KeptHairpinRoutes,
    schedule: Schedule,
}

/// The role's nftables tables, and the programs that go with the tunnel's.
#[derive(Debug)]
struct Tables {
    tunnel: Rules,
    arp: NftTable,
}

const LOOPBACK: &str = "lo";

/// Checks that `interface` exists and that `vips` can be added to this host. Changes nothing.
pub(crate) async fn check(interface: &str, vips: &[IpAddr]) -> Result<(), ServerRoleError> {
    HostNetwork::read(interface).await?.missing(vips).map(drop)
}

/// Configures this host as a server.
///
/// Takes over what an earlier role has left in the same state directory, even for another plan.
/// Whatever both plans need keeps working throughout.
///
/// # Errors
/// Can return any [`ServerRoleError`]. A host without an earlier role is then restored. Any other
/// keeps what it has, because that may still serve clients.
pub async fn start(plan: Plan) -> Result<ServerRole, ServerRoleError> {
    check_capabilities(plan.method)?;
    let journal_file = JournalFile::lock(&plan.state_dir).await?;
    let tables = tables(&journal_file)?;
    let host = HostNetwork::read(&plan.interface).await?;
    if plan.method == Method::Nat {
        undo_previous_run(&journal_file, &tables).await?;
    }
    let (journal, is_first) = match journal_file.load()? {
        LoadedJournal::Changes(journal) => (journal, false),
        LoadedJournal::Nothing | LoadedJournal::Elsewhere => {
            (Journal::new(journal_file.path())?, true)
        }
    };
    let interfaces = std::slice::from_ref(&plan.interface);
    let mut role = ServerRole {
        hairpin_routes: KeptHairpinRoutes::new(HairpinRoutes::Network, interfaces),
        schedule: watch::schedule(),
        local: host.local(plan.address),
        plan: plan.clone(),
        journal_file,
        journal,
        tunnel: TunnelEndpoint::None,
        tables,
    };
    if plan.method != Method::Nat
        && let Err(error) = role.reconcile(plan, &host).await
    {
        // Return the original error. Anything that cannot be undone remains in the journal.
        if is_first && let Err(second) = role.undo().await {
            warn!(%second, "the server role could not be undone completely");
        }
        return Err(error);
    }
    if let Some(gateway) = role.plan.nat_gateway {
        nat::check_default_route(gateway).await;
    }
    let (interface, vips, method) = (&role.plan.interface, role.vips(), role.plan.method);
    info!(interface, ?vips, ?method, decapsulation = ?role.decapsulation(), "in the server role");
    Ok(role)
}

/// Returns the VIPs that a role with this state directory may have put on `lo`. A damaged journal
/// has none, and fails the next [`start`].
pub(crate) fn journaled_vips(state_dir: &Path) -> Vec<IpAddr> {
    match journal::load(state_dir) {
        Ok(LoadedJournal::Changes(journal)) => journal.addresses,
        Ok(LoadedJournal::Nothing | LoadedJournal::Elsewhere) | Err(_) => Vec::new(),
    }
}

/// Undoes the changes that an earlier process left behind, and returns one message per change.
///
/// # Errors
/// [`Busy`](ServerRoleError::Busy) if that process is still running,
/// [`CorruptJournal`](ServerRoleError::CorruptJournal) if its journal cannot be parsed, and
/// [`Incomplete`](ServerRoleError::Incomplete) if a change cannot be undone.
pub async fn clean_up(state_dir: &Path) -> Result<Vec<String>, ServerRoleError> {
    if !journal::exists(state_dir)? {
        return Ok(Vec::new());
    }
    let journal_file = JournalFile::lock(state_dir).await?;
    undo_previous_run(&journal_file, &tables(&journal_file)?).await
}

impl ServerRole {
    /// Returns whether [`update`](Self::update) can apply `plan`. If not, that takes a new
    /// [`start`].
    #[must_use]
    pub fn can_become(&self, plan: &Plan) -> bool {
        self.plan.interface == plan.interface
            && self.plan.address == plan.address
            && self.plan.method == plan.method
            && self.plan.nat_gateway == plan.nat_gateway
            && self.plan.state_dir == plan.state_dir
            && self.tunnel.supports(plan)
    }

    /// Takes the VIPs, the ports and the accepted tunnel sources from `plan`, without disturbing
    /// connections to the VIPs that remain. Does nothing for [`Method::Nat`].
    ///
    /// # Errors
    /// Fails for the same reasons as [`start`], and may leave the host with a mix of old and new
    /// VIPs. Another call continues the update, and [`undo`](Self::undo) removes them all.
    pub async fn update(&mut self, plan: Plan) -> Result<(), ServerRoleError> {
        if self.plan.method == Method::Nat {
            return Ok(());
        }
        let host = HostNetwork::read(&self.plan.interface).await?;
        let next = Plan {
            vips: plan.vips,
            dnat_vips: plan.dnat_vips,
            ports: plan.ports,
            atms: plan.atms,
            ..self.plan.clone()
        };
        let before = BTreeSet::from_iter(self.plan.vips.clone());
        self.reconcile(next, &host).await?;
        self.schedule.note_change();
        let after = BTreeSet::from_iter(self.plan.vips.clone());
        let [added, removed] = [&after - &before, &before - &after].map(Vec::from_iter);
        info!(?added, ?removed, "VIPs of the server role changed");
        Ok(())
    }

    /// Brings the host from whatever the journal lists to `plan`. New VIPs are added once all else
    /// is ready, and only then is anything removed.
    async fn reconcile(&mut self, plan: Plan, host: &HostNetwork) -> Result<(), ServerRoleError> {
        let missing = host.missing(&plan.local_vips())?;
        if plan.method == Method::Tunnel {
            if !self.journal.tunnel {
                host.check_unoccupied()?;
            }
            host.check_kube_proxy(&plan)?;
            host.mss(&plan)?;
        }
        self.tunnel.update(&plan, host)?;
        let mut journal = self.journal.clone();
        journal.extend(&plan, &missing);
        journal.raised_loopback |= !host.loopback.up;
        let settings = sysctl::plan(&plan, &journal.addresses)?;
        for setting in &settings {
            sysctl::record(&mut journal.sysctls, setting);
        }
        self.store(journal).await?;
        self.plan = plan;

        settings.iter().try_for_each(sysctl::apply)?;
        let old_and_new = BTreeSet::from_iter(self.plan.vips.iter().chain(&self.journal.addresses));
        let old_and_new = Vec::from_iter(old_and_new.into_iter().copied());
        host.filter_arp(&self.tables.arp, &old_and_new).await;
        if !host.loopback.up {
            set_up(LOOPBACK)?;
        }
        if self.plan.method == Method::Tunnel {
            (self.tunnel.serve(&self.plan, host, &self.tables.tunnel)).await?;
        }
        for vip in missing {
            host.add_vip(vip).await?;
        }

        let (needed, obsolete) = self.journal.split(&self.plan);
        if needed != self.journal {
            undo_changes(&self.journal_file, &obsolete, &self.tables).await?;
        }
        network::change_group(|it| it != self.plan.interface, SERVER_GROUP, 0)
            .map_err(refused(format!("change the device group {SERVER_GROUP}")))?;
        host.filter_arp(&self.tables.arp, &self.plan.vips).await;
        self.store(needed).await?;
        self.update_hairpin_routes().await;
        Ok(())
    }

    async fn store(&mut self, journal: Journal) -> Result<(), ServerRoleError> {
        if journal != self.journal {
            self.journal_file.store(&journal).await?;
            self.journal = journal;
        }
        Ok(())
    }

    /// Repairs external changes to the VIPs, tunnel, nftables tables and hairpin routes while this
    /// future is polled. Returns the first change that the caller must repair.
    pub async fn keep(&self) -> Drift {
        let item = tokio::select! {
            drift = watch::watch(self) => return drift,
            () = self.tables.tunnel.table.keep() => "the packet filter",
            () = self.tables.arp.keep() => "the ARP filter",
            () = self.hairpin_routes.keep() => "the hairpin routes",
        };
        Drift::NeedsRestart(item.to_owned())
    }

    /// Sets the sysctls again that another program has changed, while the VIPs and the tunnel stay.
    /// [`undo`](Self::undo) then restores that program's values.
    ///
    /// # Errors
    /// Fails if the journal cannot be written, or if a sysctl cannot be read or written.
    pub async fn repair_sysctls(&mut self) -> Result<(), ServerRoleError> {
        let settings = sysctl::plan(&self.plan, &self.journal.addresses)?;
        for setting in &settings {
            sysctl::record(&mut self.journal.sysctls, setting);
        }
        self.journal_file.store(&self.journal).await?;
        let paths = Vec::from_iter(settings.iter().map(sysctl::Setting::path));
        warn!(
            ?paths,
            "sysctls were changed externally: setting them again"
        );
        settings.iter().try_for_each(sysctl::apply)
    }

    /// Updates the hairpin routes. Call this after changing the VIPs, because the routes require
    /// the VIPs to be assigned already.
    async fn update_hairpin_routes(&self) {
        if self.journal.hairpin_routes {
            self.hairpin_routes.put(self.plan.local_vips()).await;
        }
    }

    /// Stops maintaining the role, and leaves it in place for the next [`start`]. Only user-space
    /// decapsulation ends, which blocks until its thread has exited.
    pub async fn release(self) {
        // Wait for a pending repair, which could otherwise overwrite the next role's routes.
        self.update_hairpin_routes().await;
    }

    /// Restores the host to its state before the first [`start`]. Sysctls that were changed
    /// externally in the meantime are left alone.
    ///
    /// # Errors
    /// [`Incomplete`](ServerRoleError::Incomplete) lists the changes that could not be undone. The
    /// journal is kept for the next start.
    pub async fn undo(self) -> Result<(), ServerRoleError> {
        // Clear the hairpin routes first, so that no pending repair restores them.
        if self.journal.hairpin_routes {
            self.hairpin_routes.put(Vec::new()).await;
        }
        // Dropping the tunnel can block, because it joins the decapsulation thread.
        let tunnel = self.tunnel;
        tokio::task::spawn_blocking(move || drop(tunnel))
            .await
            .map_err(|error| ServerRoleError::Decapsulator {
                source: std::io::Error::other(error),
            })?;
        undo_journal(&self.journal_file, &self.journal, &self.tables).await?;
        info!("out of the server role");
        Ok(())
    }

    /// Returns the VIPs of the current plan.
    #[must_use]
    pub fn vips(&self) -> &[IpAddr] {
        &self.plan.vips
    }

    /// Returns the component that decapsulates tunnel packets.
    #[must_use]
    pub fn decapsulation(&self) -> Decapsulation {
        match self.tunnel {
            TunnelEndpoint::None => Decapsulation::None,
            TunnelEndpoint::Kernel(_) => Decapsulation::Kernel,
            TunnelEndpoint::Process(_) => Decapsulation::Process,
        }
    }

    /// Returns the tunnel's packet counters. On a host without BPF, the nftables table
    /// `inet atm_server` counts what it drops.
    #[must_use]
    pub fn counters(&self) -> TunnelCounters {
        let mut counters = match &self.tunnel {
            TunnelEndpoint::None => TunnelCounters::default(),
            TunnelEndpoint::Kernel(_) => TunnelCounters {
                delivered: self.tunnel.received_by_kernel(),
                ..TunnelCounters::default()
            },
            TunnelEndpoint::Process(decapsulation) => decapsulation.counters(),
        };
        let drops = self.tables.tunnel.drops();
        counters.outer_source += drops.outer_source;
        counters.inner_destination += drops.inner_destination;
        counters.inner_port += drops.inner_port;
        counters
    }
}

/// Returns the role's nftables tables. Every `nft` child inherits the journal lock, so a cleanup
/// cannot race with an `nft` that outlived a killed process.
fn tables(journal_file: &JournalFile) -> Result<Tables, ServerRoleError> {
    Ok(Tables {
        tunnel: Rules::new(NftTable::new(TABLE, Some(journal_file.share()?))),
        arp: NftTable::new(ARP_TABLE, Some(journal_file.share()?)),
    })
}

/// Checks the required capabilities up front, so that the setup does not fail halfway.
fn check_capabilities(method: Method) -> Result<(), ServerRoleError> {
    if method == Method::Nat {
        return Ok(());
    }
    // If the capabilities cannot be read, let the changes themselves fail.
    let Ok(held) = rustix::thread::capabilities(None) else {
        return Ok(());
    };
    if !held.effective.contains(CapabilitySet::NET_ADMIN) {
        return Err(ServerRoleError::NoPermission("CAP_NET_ADMIN"));
    }
    if method == Method::Tunnel && !held.effective.contains(CapabilitySet::NET_RAW) {
        return Err(ServerRoleError::NoPermission("CAP_NET_RAW"));
    }
    Ok(())
}

async fn undo_previous_run(
    journal_file: &JournalFile,
    tables: &Tables,
) -> Result<Vec<String>, ServerRoleError> {
    match journal_file.load()? {
        LoadedJournal::Nothing => Ok(Vec::new()),
        LoadedJournal::Changes(journal) => undo_journal(journal_file, &journal, tables).await,
        LoadedJournal::Elsewhere => {
            journal_file.remove().await?;
            Ok(vec![format!(
                "journal {} of an earlier boot or namespace dropped",
                journal_file.path().display()
            )])
        }
    }
}
