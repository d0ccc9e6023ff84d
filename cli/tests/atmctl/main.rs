//! Runs the `atmctl` binary against a scripted test double of the admin service.

#[cfg(test)]
mod admin_state;
#[cfg(test)]
mod apply;
mod atm;
#[cfg(test)]
mod capture;
#[cfg(test)]
mod clients;
#[cfg(test)]
mod config;
#[cfg(test)]
mod connections;
#[cfg(test)]
mod counters;
#[cfg(test)]
mod digest;
#[cfg(test)]
mod double;
#[cfg(test)]
mod edit;
#[cfg(test)]
mod events;
#[cfg(test)]
mod explain;
#[cfg(test)]
mod failover;
#[cfg(test)]
mod local;
#[cfg(test)]
mod pki;
#[cfg(test)]
mod reach;
#[cfg(test)]
mod run;
#[cfg(test)]
mod server;
#[cfg(test)]
mod status;
#[cfg(test)]
mod trace;
#[cfg(test)]
mod tree;
