//! Tests that span several modules.

mod counters_docs;
mod namespaces;
