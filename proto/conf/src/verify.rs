//! The option `verify=` of virtual hosts and parts (ADR-0046).

/// The services that need evidence that clients are served before the status is OK.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Verify {
    #[default]
    All,
    /// Only those for which a probe exists.
    Possible,
    /// None, and no probes are sent.
    None,
}

impl Verify {
    /// All values of `verify=`, with their keywords in the configuration file.
    pub const NAMES: [(&'static str, Self); 3] = [
        ("all", Self::All),
        ("possible", Self::Possible),
        ("none", Self::None),
    ];

    /// Returns the keyword used in the configuration file.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::All => "all",
            Self::Possible => "possible",
            Self::None => "none",
        }
    }
}
