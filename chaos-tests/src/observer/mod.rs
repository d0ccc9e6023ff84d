//! The observer detects split brain by capturing which ATM sends for a VIP, and when.
//!
//! It runs in the client's namespace and receives a copy of every ARP and IP frame that an ATM
//! sends. Frames are copied before network faults apply, so it also sees those that are later
//! dropped. [`split_brains`] analyses the capture.
//!
//! A capture is meaningful only while the ATMs are sending, so keep a client or a [`Prober`]
//! running. For a floating address, use a [`Sender`] to make the ATMs' kernels send.

mod capture;
mod event;
mod probe;
mod raw;
mod split_brain;

pub use capture::{EVENTS_MAX, Observation, Observer};
pub use event::{Event, Flow, Kind, Mac, Scope, classify};
pub use probe::{PROBER_MAC, Prober, Sender, arp_request, gratuitous_arp};
pub(crate) use raw::link_address;
pub use raw::{RawPort, listen};
pub use split_brain::{
    ActivePeriod, Detector, Evidence, SPLIT_BRAINS_MAX, SplitBrain, active_periods, split_brains,
};
