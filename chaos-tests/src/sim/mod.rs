//! The deterministic simulator: model, lease rules, ownership rules and packet path of several ATMs, with servers and clients,
//! on a simulated network and disks, in one thread. Everything follows from one seed, bit for bit.
//!
//! What is real: [`model`] (commands, state, snapshots, lease, ownership) and [`dataplane_core`] (gate, speaker, connections,
//! scheduler, forwarding). What is simulated: consensus (a small Raft), time, network, disks, hosts; and, line for line as
//! the daemon has them, the few hands in between (`keeper`, `tx_queue`, `ownership`, `consensus`, `engine`).
//!
//! The simulated daemon (`chaos-tests/turmoil`) finds eight of the ten planted bugs in a few seeds. This simulator alone
//! finds `expiry-by-local-clock` (there, connections time out after an hour, and nobody demands that a client's packets get
//! through after a failover), and finds `late-stamp` sooner. Once the other finds both as soon, this one can go.

mod atm;
mod chance;
pub mod cli;
mod clock;
mod consensus;
mod disk;
mod engine;
mod event;
mod faults;
mod hosts;
#[cfg(feature = "planted")]
mod hunt;
mod judge;
mod keeper;
mod log;
mod machine;
mod network;
mod ownership;
mod packets;
mod raft;
mod run;
mod schedule;
mod shrink;
mod stacks;
mod timing;
mod tx_queue;
mod violation;
mod world;

pub use chance::Digest;
#[cfg(feature = "planted")]
pub use hunt::{BUGS, Found, hunt};
pub use judge::Tally;
pub use run::{Outcome, Story, run};
pub use schedule::{Fault, Planned, Schedule, Weather, Who, Wires};
pub use shrink::shrink;
pub use violation::Violation;
