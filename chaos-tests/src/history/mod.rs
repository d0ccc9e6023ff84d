//! Records the history of a lab. [`checkers::history`] defines its events.

mod observed;
mod recorder;

pub use checkers::history::*;
pub(crate) use observed::facts;
pub use recorder::{RecordError, Recorder};
