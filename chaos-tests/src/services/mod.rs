//! Small test services and their clients: HTTP with checked content, UDP echo and DNS queries.
//!
//! Every response names its server. For long-lived connections, see [`crate::lines`]. These
//! services have no encryption or access control and are only for tests.

mod dns;
mod echo;
mod http;

pub use dns::ask_txt;
pub use echo::{ECHO_BYTES_MAX, ECHO_PORT, EchoServer, Flow, serve_echo, towards, with_echo};
pub use http::{HttpServer, Response, content, digest, get, put};
