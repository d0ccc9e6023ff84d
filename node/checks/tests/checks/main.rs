//! Tests the checks with real sockets and processes.

#![cfg(test)]

mod processes;
mod programs;
mod transactions;
