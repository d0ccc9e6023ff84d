//! Runs each agent against scripted servers that respond correctly, incorrectly, partly, endlessly
//! or not at all. Also checks that the agent ends the session properly.

mod directory;
mod files;
mod login;
mod mail;
mod server;
mod texts;
mod tls;
mod web;
