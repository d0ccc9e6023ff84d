//! Tests of whole files, and of the reference in docs/CONFIGURATION.md.

mod docs;
mod examples;
mod floating;
mod golden;
mod pasted;
mod problems;
mod properties;
