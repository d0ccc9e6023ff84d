//! The suites of the matrix, with their shapes and rows. No I/O.

use std::fmt;

use super::SHAPES;
use crate::trial::{On, Plan, Product, Row, Shape};

/// A part of the matrix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Suite {
    /// Lasting faults, beside keepalived.
    Faults,
    /// Planned operations, alone and while another host is down.
    Planned,
}

impl Suite {
    /// Returns the name and the file of each shape.
    pub fn shapes(self) -> Vec<(&'static str, &'static str)> {
        let mut shapes = SHAPES.to_vec();
        if self == Self::Planned {
            // These differ from other shapes only in the faults that they can have.
            shapes.retain(|it| !["pair-uplink", "pair-management", "two-of-three"].contains(&it.0));
            shapes.push(("direct", include_str!("../../matrix/direct.conf")));
        }
        shapes
    }

    pub(super) fn cases(self) -> Vec<Case> {
        match self {
            Self::Faults => Row::all().map(Case::Fault).collect(),
            Self::Planned => Plan::all().into_iter().map(Case::Planned).collect(),
        }
    }
}

/// What happens to the cluster in one row.
#[derive(Clone, Copy)]
pub enum Case {
    Fault(Row),
    Planned(Plan),
}

impl Case {
    pub fn name(self) -> String {
        match self {
            Self::Fault(row) => row.kind.name.to_owned(),
            Self::Planned(plan) => plan.name(),
        }
    }

    pub const fn on(self) -> On {
        match self {
            Self::Fault(row) => row.on,
            Self::Planned(plan) => plan.on,
        }
    }

    pub(super) fn fits(self, shape: &Shape, product: Product) -> bool {
        match self {
            Self::Fault(row) => row.fits(shape, product),
            Self::Planned(plan) => product == Product::Atm && plan.fits(shape),
        }
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.name(), self.on())
    }
}
