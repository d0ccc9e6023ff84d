//! The replication status of a connection. [`SyncState::after`] has all of its transitions.

/// The replication status of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SyncState {
    /// The connection is not replicated. For an ECMP address, this state marks a long-lived
    /// connection that stays on its hashed server.
    Local,
    /// A successor would find the connection by its note, and no record is in flight (ADR-0066).
    Noted,
    /// Like `Noted`, but the open record has been requested.
    Requested,
    Committed,
    /// The connection is committed, but a close record may be in flight. [`FlowState::Leaving`]
    /// cannot track this, because a packet can revive the connection in the meantime.
    CloseRequested,
    /// The key of a pending ECMP connection has a record that this ATM has not joined.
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
    /// The connection has got a note, or has replaced one that could go by hash.
    Noted,
    /// The open record was rejected, or the queue was full. Also used if a record ends before this
    /// ATM has joined it.
    OpenRefused,
    /// The connection's own open record was committed.
    Opened,
    CloseRequested,
    /// A close record was committed, and the entry stays.
    Closed,
    /// The same for a pending ECMP connection, whose request is still in flight.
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
            (SyncEvent::OpenRequested, Self::Noted) | (SyncEvent::Noted, Self::Recording) => {
                Self::Requested
            }
            (SyncEvent::Noted, Self::Local | Self::Hashed)
            | (SyncEvent::OpenRefused, Self::Requested)
            | (SyncEvent::Closed, _) => Self::Noted,
            (SyncEvent::OpenRequested, _) if self.is_recorded() => Self::Reopening,
            (SyncEvent::OpenRefused, _) if self.relies_on_hashing() => Self::Hashed,
            (SyncEvent::OpenRefused, Self::Joining) | (SyncEvent::KeptAsHashed, Self::Hashed) => {
                Self::Local
            }
            (SyncEvent::Opened, Self::CloseRequested) => self,
            (SyncEvent::Opened | SyncEvent::Recorded, _) => Self::Committed,
            (SyncEvent::CloseRequested, _) if self.is_recorded() => Self::CloseRequested,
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

    /// Returns whether the next active ATM could find the connection's server only by hashing.
    pub(crate) const fn relies_on_hashing(self) -> bool {
        matches!(self, Self::Hashed | Self::Recording)
    }

    /// Returns whether the kernel may report the connection's packets, until it has a record.
    pub(crate) const fn is_reported(self) -> bool {
        self.relies_on_hashing() || matches!(self, Self::Noted | Self::Requested)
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
        Noted as N, Recording as G, Reopening as O, Requested as R,
    };

    #[test]
    fn each_event_takes_each_state_to_the_one_in_the_table() {
        let states = [L, H, G, N, R, C, X, O, J, I];
        for (expected, event) in [
            ([L, G, G, R, R, O, O, O, O, O], OpenRequested),
            ([N, N, R, N, R, C, X, O, J, I], Noted),
            ([L, H, H, N, N, C, X, O, J, L], OpenRefused),
            ([C, C, C, C, C, C, X, C, C, C], Opened),
            ([L, H, G, N, R, X, X, X, X, X], CloseRequested),
            ([N; 10], Closed),
            ([R; 10], Reopened),
            ([O; 10], RecordedWhilePending),
            ([C; 10], Recorded),
            ([I; 10], RecordedAsHashed),
            ([J; 10], Granted),
            ([L, L, G, N, R, C, X, O, J, I], KeptAsHashed),
            ([L, H, G, N, R, C, C, O, C, C], NewEpoch),
            ([L, H, G, N, R, C, X, O, C, C], NewRole),
        ] {
            assert_eq!(states.map(|it| it.after(event)), expected, "{event:?}");
        }
    }
}
