//! Runs the `atmctl` binary against a scripted test double of the admin service.

#![cfg(test)]

mod admin_state;
mod apply;
mod atm;
mod capture;
mod clients;
mod config;
mod connections;
mod counters;
mod digest;
mod double;
mod edit;
mod events;
mod explain;
mod help;
mod local;
mod pki;
mod reach;
mod run;
mod server;
mod status;
mod switchover;
mod trace;
mod tree;
