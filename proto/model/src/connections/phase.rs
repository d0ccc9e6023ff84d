//! The part of a connection's state that is replicated (ADR-0016). It needs format level 2.

/// The state of a recorded connection, as its ATM last reported it.
///
/// The numbers are stored. A record begins as `Active`, so a lost update keeps a connection for too
/// long rather than too short.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    #[default]
    Active = 0,
    /// A TCP handshake that has not completed, or a single UDP exchange.
    Starting = 1,
    /// Closed by a FIN or an RST with a plausible sequence number.
    Closed = 2,
    /// Closed by a FIN or an RST that may have been forged.
    Unconfirmed = 3,
    /// Open, and without a packet for longer than `ConnectionTimeout`.
    Idle = 4,
}

impl Phase {
    /// All phases, in the order of their numbers.
    pub const ALL: [Self; 5] = [
        Self::Active,
        Self::Starting,
        Self::Closed,
        Self::Unconfirmed,
        Self::Idle,
    ];
}

/// A connection's new phase.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Update {
    pub phase: Phase,
    /// The time since its last packet. Each ATM converts it to its own clock; the state has none.
    pub idle_seconds: u16,
}

impl From<Phase> for Update {
    fn from(phase: Phase) -> Self {
        Self {
            phase,
            idle_seconds: 0,
        }
    }
}
