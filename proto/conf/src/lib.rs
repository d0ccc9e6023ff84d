//! Parses, validates and prints `clusterserver.conf`, the configuration file of TurboLinux Cluster
//! Server 6, with backward-compatible extensions.
//!
//! [`check`] reads a file and [`print()`] writes one, such that
//! `check(print(config)).config == Some(config)`. Checks that need resolved host names are in
//! [`Config::problems`]. The user's reference is `docs/CONFIGURATION.md`.

#![warn(clippy::print_stderr, clippy::print_stdout)]

mod add_check;
mod agents;
mod announce;
mod backups;
mod bounds;
mod check;
mod check_values;
mod code;
mod combinations;
mod decode;
mod diagnostic;
mod document;
mod event_kind;
mod findings;
mod former_defaults;
mod interfaces;
mod keywords;
mod level;
mod lex;
mod lookalike;
mod nat;
mod never_served;
mod on_atm;
mod parse;
mod part;
mod per_packet;
mod placement;
mod places;
mod pooled;
mod ports;
mod prefix;
mod print;
mod references;
mod render;
mod resolve;
mod routes;
mod server_port;
mod single_writer;
#[cfg(test)]
mod tests;
mod text;
mod track;
mod types;
mod values;
mod verify;

pub use add_check::{AddCheck, CheckLine};
pub use announce::{Announce, Claim};
pub use bounds::*;
pub use check::{CheckedFile, check, check_bytes};
pub use code::Code;
pub use decode::decode;
pub use diagnostic::{Diagnostic, Finding, Related, Severity};
pub use document::{Document, NewServer, parse_word, some_of};
pub use event_kind::EventKind;
pub use former_defaults::keep_former_defaults;
pub use interfaces::check_interfaces;
pub use keywords::{keywords, options};
pub use lex::{FILE_BYTES_MAX, LINE_BYTES_MAX, words};
pub use lookalike::{Lookalike, lookalikes};
pub use nat::{Nat, Network6, Outbound};
pub use part::{AddressRange, Part, ServerNetwork, is_host_address};
pub use placement::{Active, linked};
pub use places::{ConfigPath, SourceMap};
pub use pooled::{PooledService, SharedPool};
pub use ports::Ports;
pub use prefix::{BadPrefix, Prefix, mask_address};
pub use print::print;
pub use render::render;
pub use resolve::Problem;
pub use routes::{MAIN_TABLE, Route, RouteKind, RouteScope, Rule};
pub use text::{quote_arguments, text_bytes};
pub use track::{TieBreaker, Track, TrackedCheck, Url, check_name, check_names};
pub use types::*;
pub use values::{NAME_BYTES_MAX, PATH_BYTES_MAX};
pub use verify::Verify;
