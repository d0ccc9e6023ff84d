//! The nemesis injects and heals faults; the term comes from Jepsen.
//!
//! [`Fault`] is the one list of faults. A test injects one with
//! [`Lab::inject`](crate::lab::Lab::inject),
//! [`Cluster::fail_over`](crate::cluster::Cluster::fail_over) or [`Nemesis::inject`]. A chaos run
//! passes a [`Schedule`] to [`run`]; schedules are generated from a seed and can be replayed from
//! JSON. Targets are roles such as `active` or `backup(1)`, resolved to hosts at the time of
//! injection.
//!
//! Invariant: healing a fault restores what it broke, even if other faults overlapped it.

mod clock;
mod damage;
mod disk;
mod fault;
mod generate;
mod gray;
mod heal;
mod host;
mod inject;
mod manual;
mod network;
mod operation;
mod pair;
mod power;
mod process;
mod resource;
mod rotation;
mod runner;
mod schedule;
mod state;
mod target;

pub use clock::ClockFault;
pub use damage::{Damage, DataFile, Harm};
pub use disk::DiskFault;
pub use fault::{Family, Fault, TargetedFault};
pub use generate::generate;
pub use gray::GrayFault;
pub use heal::{Healed, heal_all};
pub use host::HostFault;
pub use inject::{Bounds, Draw, Drawn, Impact, Inject, Injection, Undo};
pub use network::NetworkFault;
pub(crate) use operation::empty_directory;
pub use operation::{CHANGES_MAX, CLONE, OperationFault};
pub use pair::generate_for_pair;
pub use power::PowerFault;
pub use process::ProcessFault;
pub use resource::ResourceFault;
pub use rotation::Absence;
pub use runner::{Edge, Outcome, Report, Stop, run};
pub use schedule::{Action, FaultId, STEPS_MAX, Schedule, ScheduleError, Step};
pub use state::{Holds, Nemesis};
pub use target::{Resolved, Roster, Target, TargetError};
