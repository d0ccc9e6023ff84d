//! The reasons not to count a TCP connection that its client has not closed (ADR-0016).
//!
//! Invariant: a doubt changes no state, timer or queue, so it never costs a connection its entry.
//! Only a [connected](FlowState::is_connected) entry has one.

use conf::Protocol;

use super::entry::FlowState;
use super::log::Ending;
use super::{Connection, Connections};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Doubt {
    None,
    /// The connection is silent, and its client has not answered a question about it. A firewall
    /// may have dropped that, so it still counts for its server.
    Unanswered,
    /// The client has answered with an RST. A NAT router may do that for a live connection.
    Denied,
    /// The connection is silent, and its server's list lacks it.
    Unlisted,
    /// The server has sent a FIN. The client may still send.
    ClosedByServer,
}

/// All that decides how a connection is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Standing {
    pub(super) state: FlowState,
    pub(super) doubt: Doubt,
    protocol: Protocol,
}

impl Standing {
    /// Returns the state that counts for the server, and that operators see.
    pub(super) const fn apparent(self) -> FlowState {
        match self.doubt {
            Doubt::None | Doubt::Unanswered => self.state,
            Doubt::Denied | Doubt::Unlisted | Doubt::ClosedByServer => FlowState::Closing,
        }
    }

    /// Returns whether the connection counts for its client, who can be asked about it.
    pub(super) fn is_verifiable(self) -> bool {
        self.protocol == Protocol::Tcp && self.state.is_connected() && self.doubt == Doubt::None
    }

    /// Returns the standing of the same entry while it is free.
    pub(super) const fn gone(self) -> Self {
        Self {
            state: FlowState::Gone,
            doubt: Doubt::None,
            ..self
        }
    }
}

impl Connection {
    pub(super) const fn standing(&self) -> Standing {
        Standing {
            state: self.state,
            doubt: self.doubt,
            protocol: self.protocol,
        }
    }

    /// Returns whether the connection counts towards its client's limit as a live one.
    pub(crate) fn counts_for_client(&self) -> bool {
        self.is_live() && self.doubt == Doubt::None
    }
}

impl Connections {
    /// Notes whether its server's latest list has a silent connection.
    pub(crate) fn set_listed(&mut self, id: u32, is_listed: bool) {
        match (self[id].doubt, is_listed) {
            (Doubt::None | Doubt::Unanswered, false) => self.set_doubt(id, Doubt::Unlisted),
            (Doubt::Unlisted, true) => self.set_doubt(id, Doubt::None),
            (Doubt::None | Doubt::Unanswered, true)
            | (Doubt::Unlisted, false)
            | (Doubt::Denied | Doubt::ClosedByServer, _) => {}
        }
    }

    /// Stops counting a connection that is to be reset, until its client sends a packet.
    pub(crate) fn stop_counting(&mut self, id: u32) {
        self.inherit(id);
        self.set_doubt(id, Doubt::Denied);
    }

    pub(super) fn set_doubt(&mut self, id: u32, doubt: Doubt) {
        let entry = self.entries.get_mut(id);
        if entry.doubt == doubt || !entry.state.is_connected() {
            return;
        }
        let before = entry.standing();
        entry.doubt = doubt;
        // The packet that ends the doubt must reach user space.
        self.withdraw(id);
        self.count(id, before);
        // The idle timeout would delay the line by hours.
        if doubt == Doubt::Unlisted {
            self.entries.log_end(id, Ending::GoneAtServer);
        } else if before.doubt == Doubt::Unlisted && doubt == Doubt::None {
            self.entries.resume_story(id);
        }
    }
}
