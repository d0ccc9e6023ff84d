//! The programs that stay attached after this process has ended, however it ends.

use std::io;
use std::os::fd::AsFd as _;

use aya::programs::SchedClassifier;
use aya::programs::tc::{self, NlOptions, SchedClassifierLink, TcAttachOptions};

use crate::{Kernel, detach_filter, flatten_error, hook, tcx};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lasting {
    Fence = 2,
    Guard = 3,
    GuardOut = 4,
}

impl Lasting {
    pub const ALL: [Self; 3] = [Self::Fence, Self::Guard, Self::GuardOut];

    pub const fn is_egress(self) -> bool {
        !matches!(self, Self::Guard)
    }

    /// Returns the handle of the program's tc filter.
    pub const fn handle(self) -> u32 {
        0x4154_0000 | self as u32
    }

    /// Returns the priority of its tc filter, unless that must go ahead of another program's.
    pub const fn priority(self) -> u16 {
        match self {
            Self::Fence => 6,
            Self::Guard | Self::GuardOut => 8,
        }
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Fence => "atm_fence",
            Self::Guard => "atm_guard",
            Self::GuardOut => "atm_guard_out",
        }
    }
}

impl Kernel {
    /// Loads a program if necessary, and returns its ID.
    pub fn program_id(&self, lasting: Lasting) -> io::Result<u32> {
        let mut programs = self.programs.lock();
        let program = programs.get(lasting.name(), SchedClassifier::load)?;
        Ok(program.info().map_err(flatten_error)?.id())
    }

    /// Returns the IDs of all loaded programs.
    pub fn program_ids(&self) -> Vec<u32> {
        let programs = self.programs.lock();
        let loaded = programs
            .object
            .programs()
            .filter_map(|(_, it)| it.info().ok());
        loaded.map(|it| it.id()).collect()
    }

    /// Attaches a program at the tcx hook of the link with this index, ahead of all others.
    pub fn attach_first(&self, lasting: Lasting, link: u32) -> io::Result<()> {
        let mut programs = self.programs.lock();
        let program = programs.get(lasting.name(), SchedClassifier::load)?;
        let descriptor = program.fd().map_err(flatten_error)?;
        tcx::attach_first(link, lasting.is_egress(), descriptor.as_fd())
    }

    /// Attaches a program as a tc filter. One with the same priority is replaced without a gap.
    pub fn attach_filter(
        &self,
        lasting: Lasting,
        interface: &str,
        priority: u16,
    ) -> io::Result<()> {
        let mut programs = self.programs.lock();
        let program = programs.get(lasting.name(), SchedClassifier::load)?;
        let (egress, handle) = (lasting.is_egress(), lasting.handle());
        attach_filter(program, interface, egress, priority, handle)
    }
}

/// Attaches a program as the tc filter whose handle is `number`, or replaces that without a gap.
pub(crate) fn attach_filter(
    program: &mut SchedClassifier,
    interface: &str,
    egress: bool,
    priority: u16,
    number: u32,
) -> io::Result<()> {
    let _there_is_one = tc::qdisc_add_clsact(interface);
    let (hook, handle) = (hook(egress), number.into());
    let options = TcAttachOptions::Netlink(NlOptions {
        priority,
        handle,
        classid: None,
    });
    let link = program
        .attach_to_link(SchedClassifierLink::attached(
            interface, hook, priority, handle, None,
        )?)
        .or_else(|_missing| program.attach_with_options(interface, hook, options))
        .map_err(flatten_error)?;
    // Dropping the link would detach the filter. Forgetting it leaks no memory or descriptor.
    std::mem::forget(program.take_link(link).map_err(flatten_error)?);
    // An `ingress` qdisc accepts egress filters, but runs them on incoming frames.
    if egress && detach_filter(interface, false, priority, number).is_ok() {
        return Err(io::Error::other(
            "replace its qdisc `ingress` with `clsact`",
        ));
    }
    Ok(())
}
