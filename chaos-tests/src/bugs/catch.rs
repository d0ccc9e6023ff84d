//! What a hunt came to.

use std::fmt;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// Where a bug is hunted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Rung {
    /// The real node library, on simulated network, disk and clock.
    #[value(name = "2")]
    Node,
    /// Real processes in a lab.
    #[value(name = "3")]
    Lab,
}

impl Rung {
    /// From cheap to dear.
    pub const ALL: [Self; 2] = [Self::Node, Self::Lab];
}

impl fmt::Display for Rung {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Node => "rung 2, node library",
            Self::Lab => "rung 3, lab",
        })
    }
}

/// What a hunt on one rung came to: the line of JSON that a hunter prints.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Catch {
    /// Name of the bug.
    pub bug: String,
    /// 1, 2 or 3.
    pub rung: u8,
    /// Whether a checker found it.
    pub found: bool,
    /// The seed that did.
    pub seed: Option<u64>,
    /// Seeds that were tried, that one included.
    pub seeds: u64,
    /// How long it took.
    pub seconds: f64,
    pub checker: Option<String>,
    pub what: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hunters_line_is_understood() {
        let line = r#"{"bug":"lease-off","rung":1,"found":true,"seed":3,"seeds":3,"seconds":0.1,"checker":"two-voices","what":"x"}"#;
        let catch: Catch = serde_json::from_str(line).unwrap();
        assert_eq!((catch.found, catch.seeds), (true, 3));
        assert_eq!(serde_json::to_string(&catch).unwrap(), line);
    }
}
