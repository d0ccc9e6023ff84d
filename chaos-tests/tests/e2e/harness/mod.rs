//! Tests of the lab, the fault injectors and the workloads.

mod bench_failover;
mod faulty_disk;
mod lab;
mod lines;
mod owner_killed;
mod resource_faults;
mod sim_seeds;
