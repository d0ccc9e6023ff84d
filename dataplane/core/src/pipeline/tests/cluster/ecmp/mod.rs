//! Tests of addresses that all ATMs serve (ADR-0037).

mod changes;
mod roles;
mod rules;

use super::*;
