//! Keeps the BPF programs of a `tunnel` server attached (ADR-0058).

use std::collections::BTreeSet;
use std::{fmt, io};

use dataplane_bpf::{DropCounters, TunnelDrops, TunnelObject, TunnelProgram, TunnelRules, tcx};
use model::server::TUNNEL_LOCAL;
use parking_lot::Mutex;
use tracing::warn;

use crate::lasting::{detach_filters, detach_notes};
use crate::network::tc::{self, Note};
use crate::network::{Link, ensure_local_route, links};

pub struct TunnelPrograms {
    state: Mutex<State>,
    counters: DropCounters,
}

struct State {
    object: TunnelObject,
    /// The programs and link indexes that this process has attached. Others have old rules.
    attached: BTreeSet<(TunnelProgram, u32)>,
    /// Whether all links have been searched for the programs of an earlier process.
    is_swept: bool,
    /// The programs and link indexes for which a failure has been logged.
    failed: BTreeSet<(TunnelProgram, u32)>,
}

impl TunnelPrograms {
    /// Loads the programs, and tries the tc hook of a tunnel device.
    ///
    /// # Errors
    /// Fails if this host cannot run them. The device then receives as before.
    pub fn load(device: &str, rules: &TunnelRules) -> io::Result<Self> {
        let (mut object, counters) = TunnelObject::load()?;
        object.set_rules(rules)?;
        let mut state = State {
            object,
            attached: BTreeSet::new(),
            is_swept: false,
            failed: BTreeSet::new(),
        };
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
        // `Admit` comes last, because it needs the mark that `Steer` sets.
        for device in devices {
            let link = find(&all, device)?;
            state.ensure(TunnelProgram::Reply, &link)?;
            state.ensure(TunnelProgram::Admit, &link)?;
        }
        if !state.is_swept {
            detach(&all, |it| !state.attached.contains(&it))?;
            state.is_swept = true;
        }
        Ok(())
    }

    /// Returns what the filter has dropped, without waiting for [`keep`](Self::keep).
    #[must_use]
    pub fn drops(&self) -> TunnelDrops {
        self.counters.read()
    }

    /// Detaches the programs of this or an earlier process, and returns whether there were any.
    ///
    /// # Errors
    /// Fails if the kernel's state cannot be read or changed.
    pub fn detach_all() -> io::Result<bool> {
        detach(&links()?, |_| true)
    }
}

impl fmt::Debug for TunnelPrograms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TunnelPrograms").finish_non_exhaustive()
    }
}

impl State {
    fn ensure(&mut self, program: TunnelProgram, link: &Link) -> io::Result<()> {
        let egress = program.is_egress();
        if program.is_filter() {
            let is_ours = self.attached.contains(&(program, link.index));
            if !is_ours || !tc::has_filter(link.index, egress, program.handle())? {
                self.object.attach(program, link.index, &link.name)?;
            }
        } else if let id = self.object.program_id(program)?
            && !tcx::programs(link.index, egress)?.contains(&id)
        {
            let note = Note {
                program: program as u32,
                link: link.index,
                id,
            };
            note.add()?;
            self.object.attach(program, link.index, &link.name)?;
            // The earlier program goes last, so that no packet meets neither.
            detach_notes((note.program, egress), |it| {
                it.link == note.link && it.id != id
            })?;
        }
        self.attached.insert((program, link.index));
        Ok(())
    }
}

/// Detaches the programs that are `stale` at a link's index. Returns whether there were any.
fn detach(links: &[Link], stale: impl Fn((TunnelProgram, u32)) -> bool) -> io::Result<bool> {
    let mut found = false;
    for program in TunnelProgram::ALL {
        let kind = (program as u32, program.is_egress());
        found |= !detach_notes(kind, |note| stale((program, note.link)))?.is_empty();
    }
    for link in links {
        for egress in [false, true] {
            let is_stale = |filter: &tc::Filter| {
                let mut programs = TunnelProgram::ALL.into_iter();
                programs.any(|it| it.handle() == filter.handle && stale((it, link.index)))
            };
            found |= detach_filters(link, egress, is_stale)?;
        }
    }
    Ok(found)
}

fn find(links: &[Link], name: &str) -> io::Result<Link> {
    let found = links.iter().find(|it| it.name == name).cloned();
    Ok(found.ok_or(io::ErrorKind::NotFound)?)
}
