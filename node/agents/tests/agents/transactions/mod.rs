//! Each agent against a server that plays a part: right, wrong, silent, half, endless, gone; and that it took leave.

mod directory;
mod files;
mod login;
mod mail;
mod server;
mod tls;
mod web;
