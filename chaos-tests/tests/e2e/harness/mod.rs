//! Tests of the lab, the fault injectors and the workloads.

mod bench_failover;
mod lab;
mod lines;
mod owner_killed;
