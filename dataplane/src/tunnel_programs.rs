//! Keeps the BPF programs of a `tunnel` server attached (ADR-0058).

use std::collections::BTreeSet;
use std::{fmt, io};

use dataplane_bpf::{
    DropCounters, TunnelDrops, TunnelObject, TunnelProgram, TunnelRules, tcx, uses_tc_filters,
};
use model::server::TUNNEL_LOCAL;
use parking_lot::Mutex;
use tracing::warn;

use crate::lasting::detach_filters;
use crate::network::{Link, ensure_local_route, links, tc};

pub struct TunnelPrograms {
    state: Mutex<State>,
    counters: DropCounters,
}

struct State {
    object: TunnelObject,
    /// The programs and link indexes for which a failure has been logged.
    failed: BTreeSet<(TunnelProgram, u32)>,
}

impl TunnelPrograms {
    /// Loads the programs, and tries the tc hook of a tunnel device.
    ///
    /// # Errors
    /// Fails if this host cannot run them. The device then receives as before.
    pub fn load(device: &str) -> io::Result<Self> {
        let (object, counters) = TunnelObject::load()?;
        let failed = BTreeSet::new();
        let mut state = State { object, failed };
        state.ensure(TunnelProgram::Reply, &find(&links()?, device)?)?;
        let state = Mutex::new(state);
        Ok(Self { state, counters })
    }

    /// Sets the rules, and attaches what is missing on the tunnel `devices` and `network` links.
    ///
    /// # Errors
    /// Fails if the tunnel would be unfiltered or closed. A failure at a network link is only
    /// logged, because the nftables table does the same work there.
    pub fn keep(&self, rules: &TunnelRules, devices: &[&str], network: &[Link]) -> io::Result<()> {
        let mut state = self.state.lock();
        state.object.set_rules(rules)?;
        let all = links()?;
        for device in devices {
            let link = find(&all, device)?;
            state.ensure(TunnelProgram::Reply, &link)?;
            state.ensure(TunnelProgram::Admit, &link)?;
        }
        if let Some(device) = devices.first()
            && rules.endpoint.is_some_and(|it| it.is_ipv4())
        {
            ensure_local_route(find(&all, device)?.index, TUNNEL_LOCAL.into())?;
        }
        let steer = rules.endpoint.map(|_| TunnelProgram::Steer);
        for program in steer.into_iter().chain([TunnelProgram::Clamp]) {
            for link in network {
                if let Err(error) = state.ensure(program, link)
                    && state.failed.insert((program, link.index))
                {
                    let (program, interface) = (program.name(), &link.name);
                    warn!(%error, program, interface, "cannot attach a program of the tunnel");
                }
            }
        }
        Ok(())
    }

    /// Returns what the filter has dropped, without waiting for [`keep`](Self::keep).
    #[must_use]
    pub fn drops(&self) -> TunnelDrops {
        self.counters.read()
    }

    /// Detaches the tc filters of this or a killed process, and returns whether there were any.
    ///
    /// # Errors
    /// Fails if the kernel's state cannot be read or changed.
    pub fn detach_filters() -> io::Result<bool> {
        let mut found = false;
        for link in links()? {
            for program in [TunnelProgram::Steer, TunnelProgram::Clamp] {
                let is_ours = |it: &tc::Filter| it.handle == program.handle();
                found |= detach_filters(&link, program.is_egress(), is_ours)?;
            }
        }
        Ok(found)
    }
}

impl fmt::Debug for TunnelPrograms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TunnelPrograms").finish_non_exhaustive()
    }
}

impl State {
    fn ensure(&mut self, program: TunnelProgram, link: &Link) -> io::Result<()> {
        let is_attached = if uses_tc_filters() {
            tc::has_filter(link.index, program.is_egress(), program.handle())?
        } else {
            let id = self.object.program_id(program)?;
            tcx::programs(link.index, program.is_egress())?.contains(&id)
        };
        if is_attached {
            return Ok(());
        }
        self.object.attach(program, link.index, &link.name)
    }
}

fn find(links: &[Link], name: &str) -> io::Result<Link> {
    let found = links.iter().find(|it| it.name == name).cloned();
    Ok(found.ok_or(io::ErrorKind::NotFound)?)
}
