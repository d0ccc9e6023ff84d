//! Runs each check against scripted servers that respond correctly, incorrectly, partly, endlessly
//! or not at all. Also asserts that the check ends the session properly.

mod certificates;
mod directory;
mod files;
mod grpc;
mod login;
mod mail;
mod mysql;
mod postgresql;
mod server;
mod texts;
mod tls;
mod udp;
mod web;
