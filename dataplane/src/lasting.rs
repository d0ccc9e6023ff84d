//! Keeps a BPF program that must outlive `atmd` attached, ahead of all other programs' (ADR-0030).
//!
//! A tc program may end the chain, as Cilium's does, and those behind it then never run.

use std::collections::BTreeSet;
use std::io;

use dataplane_bpf::{
    FORWARD_HANDLE, GATE_HANDLE, Kernel, Lasting, detach_filter, tcx, uses_tc_filters,
};

use crate::network::tc::{self, Filter, Note};
use crate::network::{Link, links};

/// The links to which this process has attached one program.
#[derive(Debug)]
pub(crate) struct Attachments {
    program: Lasting,
    links: BTreeSet<u32>,
    /// Whether all links have been searched for the program of an earlier process.
    is_swept: bool,
}

impl Attachments {
    pub(crate) const fn new(program: Lasting) -> Self {
        Self {
            program,
            links: BTreeSet::new(),
            is_swept: false,
        }
    }

    /// Attaches the program or moves it to the front, if necessary. It replaces that of an earlier
    /// process without a gap. The error is `ResourceBusy` if another program stays ahead.
    pub(crate) fn ensure(&mut self, kernel: &Kernel, link: &Link) -> io::Result<()> {
        let is_ours = self.links.contains(&link.index);
        match uses_tc_filters() {
            true => ensure_filter(kernel, self.program, link, is_ours)?,
            false => ensure_tcx(kernel, self.program, link, is_ours)?,
        }
        self.links.insert(link.index);
        Ok(())
    }

    /// Detaches the program from `all` links but the `wanted` ones. The first call also detaches
    /// that of an earlier process, wherever this one has not replaced it.
    pub(crate) fn retain(&mut self, wanted: &[&Link], all: &[Link]) -> io::Result<()> {
        let before = self.links.len();
        let kept =
            |index: &u32| self.links.contains(index) && wanted.iter().any(|it| it.index == *index);
        let kept = BTreeSet::from_iter(self.links.iter().copied().filter(kept));
        if self.is_swept && kept.len() == before {
            return Ok(());
        }
        detach_notes(kind(self.program), |note| !kept.contains(&note.link))?;
        for link in all.iter().filter(|it| !kept.contains(&it.index)) {
            detach_filters(link, self.program.is_egress(), |it| {
                it.handle == self.program.handle()
            })?;
        }
        (self.links, self.is_swept) = (kept, true);
        Ok(())
    }
}

fn ensure_tcx(kernel: &Kernel, program: Lasting, link: &Link, is_ours: bool) -> io::Result<()> {
    let (id, egress) = (kernel.program_id(program)?, program.is_egress());
    let found = tcx::programs(link.index, egress)?;
    if is_ours && let Some(at) = found.iter().position(|it| *it == id) {
        let ours = if at > 0 {
            kernel.program_ids()
        } else {
            Vec::new()
        };
        if found[..at].iter().all(|it| ours.contains(it)) {
            return Ok(());
        }
    }
    Note {
        program: program as u32,
        link: link.index,
        id,
    }
    .add()?;
    tcx::detach(link.index, egress, id)?;
    kernel.attach_first(program, link.index)?;
    detach_notes(kind(program), |note| {
        note.link == link.index && note.id != id
    })?;
    // A killed atmd 0.2.0 leaves its fence as a filter.
    detach_filters(link, egress, |it| it.handle == program.handle()).map(drop)
}

fn ensure_filter(kernel: &Kernel, program: Lasting, link: &Link, is_ours: bool) -> io::Result<()> {
    let (egress, handle) = (program.is_egress(), program.handle());
    let found = tc::filters(link.index, egress)?;
    let mut ahead = found.iter().take_while(|it| is_our_handle(it.handle));
    let leading = ahead.find(|it| it.handle == handle);
    if leading.is_some() && is_ours {
        return Ok(());
    }
    // Of the BPF filters with one priority, the newest runs first.
    let foreign = found.iter().find(|it| !is_our_handle(it.handle));
    let free = foreign.map_or(u16::MAX, |it| it.priority.saturating_sub(1).max(1));
    let priority = leading.map_or(free.min(program.priority()), |it| it.priority);
    if leading.is_none() && found.contains(&Filter { priority, handle }) {
        detach_filter(&link.name, egress, priority, handle)?;
    }
    match kernel.attach_filter(program, &link.name, priority) {
        Err(_) if foreign.is_some_and(|it| it.priority == priority) => Err(io::Error::new(
            io::ErrorKind::ResourceBusy,
            "another program's filter has the priority 1: give that a higher number",
        )),
        attached => attached,
    }?;
    detach_filters(link, egress, |it| {
        it.handle == handle && it.priority != priority
    })
    .map(drop)
}

fn is_our_handle(handle: u32) -> bool {
    [FORWARD_HANDLE, GATE_HANDLE].contains(&handle)
        || Lasting::ALL.iter().any(|it| it.handle() == handle)
}

const fn kind(program: Lasting) -> (u32, bool) {
    (program as u32, program.is_egress())
}

/// Detaches the `stale` tcx programs with this number and hook. Returns the indexes of their links.
pub(crate) fn detach_notes(
    (program, egress): (u32, bool),
    stale: impl Fn(&Note) -> bool,
) -> io::Result<Vec<u32>> {
    let notes = Vec::from_iter(Note::all(program)?.into_iter().filter(stale));
    for note in &notes {
        match tcx::detach(note.link, egress, note.id) {
            Err(error) if error.raw_os_error() != Some(libc::ENODEV) => return Err(error),
            Ok(()) | Err(_) => note.remove()?,
        }
    }
    Ok(notes.iter().map(|it| it.link).collect())
}

/// Detaches the `stale` filters at one hook of a link, and returns whether it had any.
pub(crate) fn detach_filters(
    link: &Link,
    egress: bool,
    stale: impl Fn(&Filter) -> bool,
) -> io::Result<bool> {
    let found = Vec::from_iter(tc::filters(link.index, egress)?.into_iter().filter(stale));
    for filter in &found {
        detach_filter(&link.name, egress, filter.priority, filter.handle)?;
    }
    if !found.is_empty() {
        // An empty qdisc has no effect, so a failure does not matter.
        let _still_there = tc::remove_empty_clsact(link.index);
    }
    Ok(!found.is_empty())
}

/// Detaches all programs that a killed process has left. Returns the names of their links.
///
/// # Errors
/// Fails if the kernel's state cannot be read or changed.
pub fn detach_programs() -> io::Result<Vec<String>> {
    let (mut noted, mut names) = (Vec::new(), Vec::new());
    for program in Lasting::ALL {
        noted.extend(detach_notes(kind(program), |_| true)?);
    }
    for link in links()? {
        let detach = |egress| detach_filters(&link, egress, |it| is_our_handle(it.handle));
        if detach(false)? | detach(true)? | noted.contains(&link.index) {
            names.push(link.name);
        }
    }
    Ok(names)
}
