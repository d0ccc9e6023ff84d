//! What all other tests rely on, in real namespaces: a lab is what it says, ends whole, and each of its faults has the effect that
//! it names and none once it has ended; the observer hears everybody. A killed owner: `harness::owner_killed`.

mod machines;
mod network;
mod observer;
mod probing;
mod processes;
