//! The planned operations, and the shapes and hosts that each applies to. No I/O.

use std::fmt;

use clap::ValueEnum;

use crate::trial::{On, Shape};

/// Something that an operator does to one host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Operation {
    /// atmd is stopped for longer than a failure takes to notice
    Shutdown,
    /// atmd is stopped, and started at once
    Restart,
    /// atmd is stopped, and the host loses its links and its network settings for a while
    Reboot,
    /// in a cluster of the previous release, atmd is replaced by this build
    Upgrade,
    /// a version adds a VIP and changes a weight, and the next undoes that
    Apply,
    /// a host with an empty data directory is added to the configuration
    Join,
    /// the host is removed from the configuration
    Leave,
}

/// The host that has crashed before the operation, and stays down during it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Down {
    /// The ATM that was active. Its successor is then the active one.
    Atm,
    Witness,
    Server,
}

/// One row of the suite of planned operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Plan {
    pub operation: Operation,
    pub on: On,
    pub down: Option<Down>,
}

impl Plan {
    /// Returns all rows, in the order of the matrix.
    pub fn all() -> Vec<Self> {
        let mut plans = Vec::new();
        for &operation in Operation::value_variants() {
            for down in [
                None,
                Some(Down::Atm),
                Some(Down::Witness),
                Some(Down::Server),
            ] {
                let hosts = [On::Active, On::Backup, On::Witness, On::Server];
                plans.extend(hosts.map(|on| Self {
                    operation,
                    on,
                    down,
                }));
            }
        }
        plans
    }

    /// Returns the name of the row, such as `restart+witness-down`.
    pub fn name(self) -> String {
        let down = match self.down {
            None => "",
            Some(Down::Atm) => "+atm-down",
            Some(Down::Witness) => "+witness-down",
            Some(Down::Server) => "+server-down",
        };
        format!("{}{down}", self.operation)
    }

    /// Returns whether `shape` has these hosts, and others that could serve without them.
    pub fn fits(self, shape: &Shape) -> bool {
        let up = |all: usize, kind| all.checked_sub(usize::from(self.down == Some(kind)));
        let (Some(atms), Some(witnesses), Some(servers)) = (
            up(shape.forwarders().len(), Down::Atm),
            up(shape.witness().iter().len(), Down::Witness),
            up(shape.config().servers.len(), Down::Server),
        ) else {
            return false;
        };
        match (self.operation, self.on) {
            (_, On::All) | (Operation::Join, On::Active) => false,
            (Operation::Apply, On::Active) => true,
            (Operation::Join, On::Backup) if self.has_spare(shape) => true,
            (Operation::Join, On::Witness) if self.has_spare(shape) => shape.witness().is_some(),
            (_, On::Active | On::Backup) => atms >= 2,
            (_, On::Witness) => witnesses >= 1,
            (_, On::Server) => servers >= 2,
        }
    }

    /// Returns whether the ATM that joins is a further one. In a pair, it is the second.
    pub(super) fn has_spare(self, shape: &Shape) -> bool {
        self.operation == Operation::Join
            && self.on != On::Server
            && shape.config().atm_pool.atms.len() > 2
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::matrix::Suite;

    #[test]
    fn each_operation_meets_each_kind_of_host_alone_and_with_another_down() {
        let read = |(name, text)| Shape::read(name, text).unwrap();
        let shapes = Vec::from_iter(Suite::Planned.shapes().into_iter().map(read));
        let runs = |plan: &Plan| shapes.iter().any(|shape| plan.fits(shape));
        let planned = Vec::from_iter(Plan::all().into_iter().filter(runs));
        for plan in Plan::all() {
            let is_alike = |it: &Plan| {
                (it.operation, it.on, it.down.is_some())
                    == (plan.operation, plan.on, plan.down.is_some())
            };
            let exists = (plan.operation, plan.on) != (Operation::Join, On::Active);
            assert_eq!(planned.iter().any(is_alike), exists, "{plan:?}");
        }
    }
}
