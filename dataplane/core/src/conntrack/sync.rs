//! The replication status of a connection. [`SyncState::after`] has all of its transitions.

/// The replication status of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SyncState {
    /// The connection is not replicated. For an ECMP address, this state marks a long-lived
    /// connection that stays on its hashed server.
    Local,
    /// The connection's open record has been requested but is not committed yet.
    Requested,
    Committed,
    /// The connection is committed, but a close record may be in flight. [`FlowState::Leaving`]
    /// cannot track this, because a packet can revive the connection in the meantime.
    CloseRequested,
    /// An earlier connection with this key is still committed, and this one is pending.
    Reopening,
    /// The connection went to its hashed server, and no record is in flight (ADR-0032).
    Hashed,
    /// Like `Hashed`, but the open record has been requested in the background.
    Recording,
    /// A hashed ECMP connection that this ATM knew has got a record for the same server. Its
    /// packets are forwarded while this ATM joins that record in the background (ADR-0037).
    Joining,
    /// This ATM has joined the record of an ECMP connection and may forward its packets, because
    /// the latest request for the key was granted (ADR-0037).
    Joined,
}

/// A request to the log, or an outcome, that may change a [`SyncState`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum SyncEvent {
    OpenRequested,
    /// The open record was rejected, or the queue was full. Also used if a record ends before this
    /// ATM has joined it.
    OpenRefused,
    /// The connection's own open record was committed.
    Opened,
    CloseRequested,
    /// A close record was committed, and a new open record follows it.
    Reopened,
    /// The key has a record, but the pending connection may not use it yet.
    RecordedWhilePending,
    /// The key has a record that this ATM has not joined.
    Recorded,
    /// The key has a record that confirms the connection's hashed server.
    RecordedAsHashed,
    /// The latest request to join the record was granted.
    Granted,
    /// The connection stays on its hashed server permanently. It can then have quiet
    /// bindings, so that the kernel stops reporting its packets (ADR-0065).
    KeptAsHashed,
    NewEpoch,
    NewRole,
}

impl SyncState {
    pub(super) const fn after(self, event: SyncEvent) -> Self {
        match (event, self) {
            (SyncEvent::OpenRequested, Self::Hashed) => Self::Recording,
            (SyncEvent::OpenRequested, Self::Local) => Self::Requested,
            (SyncEvent::OpenRequested, _) if self.is_recorded() => Self::Reopening,
            (SyncEvent::OpenRefused, _) if self.relies_on_hashing() => Self::Hashed,
            (SyncEvent::OpenRefused, _) | (SyncEvent::KeptAsHashed, Self::Hashed) => Self::Local,
            (SyncEvent::Opened, Self::CloseRequested) => self,
            (SyncEvent::Opened | SyncEvent::Recorded, _) => Self::Committed,
            (SyncEvent::CloseRequested, _) if self.is_recorded() => Self::CloseRequested,
            (SyncEvent::CloseRequested, Self::Recording) => Self::Requested,
            (SyncEvent::Reopened, _) => Self::Requested,
            (SyncEvent::RecordedWhilePending, _) => Self::Reopening,
            (SyncEvent::RecordedAsHashed, _) => Self::Joining,
            (SyncEvent::Granted, _) => Self::Joined,
            // A new epoch cancels a pending close, because the log rejects batches from earlier
            // epochs (ADR-0002). A new role does not.
            (SyncEvent::NewEpoch, Self::CloseRequested)
            | (SyncEvent::NewEpoch | SyncEvent::NewRole, Self::Joining | Self::Joined) => {
                Self::Committed
            }
            (_, _) => self,
        }
    }

    /// Returns whether a record that opens or closes the connection may be in flight.
    pub(crate) const fn is_in_flight(self) -> bool {
        matches!(self, Self::Requested | Self::CloseRequested)
    }

    /// Returns whether the next active ATM could find the connection's server only by hashing.
    pub(crate) const fn relies_on_hashing(self) -> bool {
        matches!(self, Self::Hashed | Self::Recording)
    }

    /// Returns whether the connection can end without a close record.
    pub(crate) const fn is_local(self) -> bool {
        matches!(self, Self::Local | Self::Hashed)
    }

    /// Returns whether this ATM has forwarded an ECMP connection without joining a record of it.
    pub(crate) const fn is_unjoined(self) -> bool {
        self.is_local() || matches!(self, Self::Joining)
    }

    /// Returns whether the connection's first open record is in flight.
    pub(crate) const fn is_requested(self) -> bool {
        matches!(self, Self::Requested | Self::Recording)
    }

    /// Returns whether the key is in this ATM's copy of the replicated state.
    pub(crate) const fn is_recorded(self) -> bool {
        matches!(
            self,
            Self::Committed | Self::CloseRequested | Self::Reopening | Self::Joining | Self::Joined
        )
    }
}

#[cfg(test)]
mod tests {
    use super::SyncEvent::*;
    use super::SyncState::{
        CloseRequested as X, Committed as C, Hashed as H, Joined as J, Joining as I, Local as L,
        Recording as G, Reopening as O, Requested as R,
    };

    #[test]
    fn each_event_takes_each_state_to_the_one_in_the_table() {
        let states = [L, H, G, R, C, X, O, J, I];
        for (expected, event) in [
            ([R, G, G, R, O, O, O, O, O], OpenRequested),
            ([L, H, H, L, L, L, L, L, L], OpenRefused),
            ([C, C, C, C, C, X, C, C, C], Opened),
            ([L, H, R, R, X, X, X, X, X], CloseRequested),
            ([R, R, R, R, R, R, R, R, R], Reopened),
            ([O, O, O, O, O, O, O, O, O], RecordedWhilePending),
            ([C, C, C, C, C, C, C, C, C], Recorded),
            ([I, I, I, I, I, I, I, I, I], RecordedAsHashed),
            ([J, J, J, J, J, J, J, J, J], Granted),
            ([L, L, G, R, C, X, O, J, I], KeptAsHashed),
            ([L, H, G, R, C, C, O, C, C], NewEpoch),
            ([L, H, G, R, C, X, O, C, C], NewRole),
        ] {
            assert_eq!(states.map(|it| it.after(event)), expected, "{event:?}");
        }
    }
}
