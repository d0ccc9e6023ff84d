//! Tests of the lab, the fault injectors and the workloads.

mod lab;
mod lines;
mod owner_killed;
mod safety;
