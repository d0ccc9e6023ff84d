//! Tests of the lab in real namespaces: setup, teardown, the effect and healing of each fault, and
//! the observer. `harness::owner_killed` covers cleanup after the lab's owner is killed.

mod machines;
mod network;
mod observer;
mod probing;
mod processes;
