//! The nemesis: faults and their order in time as data, and what makes them happen.
//!
//! A [`Schedule`] says when which [`TargetedFault`] begins and ends; it is drawn from one seed, written as JSON, and replayed by anybody.
//! Targets are symbolic (`active`, `backup(1)`) and become hosts at the moment the fault strikes.
//!
//! Invariant: every fault has an end that restores what it broke, whatever else went wrong meanwhile.

mod clock;
mod disk;
mod fault;
mod generate;
mod heal;
mod host;
mod inject;
mod manual;
mod network;
mod operation;
mod power;
mod process;
mod resource;
mod runner;
mod schedule;
mod state;
mod target;

pub use clock::ClockFault;
pub use disk::DiskFault;
pub use fault::{Family, Fault, TargetedFault};
pub use generate::generate;
pub use heal::{Healed, heal_all};
pub use host::HostFault;
pub use inject::{Bounds, Draw, Drawn, Impact, Inject, Injection, Undo};
pub use network::NetworkFault;
pub use operation::{CHANGES_MAX, OperationFault};
pub use power::PowerFault;
pub use process::ProcessFault;
pub use resource::ResourceFault;
pub use runner::{Edge, Outcome, Report, Stop, run};
pub use schedule::{Action, FaultId, STEPS_MAX, Schedule, ScheduleError, Step};
pub use state::{Holds, Nemesis};
pub use target::{Resolved, Roster, Target, TargetError};
