//! The harness for whole-cluster tests: a lab of network namespaces, a nemesis, an observer,
//! workloads and checkers.

pub mod clock;
pub mod cluster;
pub mod demo;
pub mod flood;
pub mod history;
pub mod injectors;
pub mod lab;
pub mod lines;
pub mod matrix;
pub mod nemesis;
pub mod observer;
pub mod run;
pub mod scale;
pub mod services;
pub mod sizes;
pub mod svg;
pub mod switch;
pub mod trial;
mod worker;
pub mod workload;
