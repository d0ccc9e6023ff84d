//! Runs each check against scripted servers that respond correctly, incorrectly, partly, endlessly
//! or not at all. Also asserts that the check ends the session properly.

mod directory;
mod files;
mod login;
mod mail;
mod server;
mod texts;
mod tls;
mod web;
