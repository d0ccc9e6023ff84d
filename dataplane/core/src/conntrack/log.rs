//! Collects the lines of the connection log (ADR-0067).
//!
//! Invariant: an entry of a logged service has a [`Story`] while its connection is open, and only
//! taking that story makes a line. A backup keeps stories too, and drops each when the owner's
//! record reports the close. So a successor logs just the connections that its predecessor has not.

use std::time::Duration;

use model::Instant;
use model::connections::{Binding, ConnectionKey};
use model::ids::VirtualServiceId;

use super::{Entries, FlowState, Paged, Trust};
use crate::DropReason;
use crate::flow::{Direction, Flow};
use crate::hashing::ConfigMap;
use crate::transport::{Segment, SegmentKind};

/// The lines that may wait for the node, which takes them ten times a second. They need 5 MB.
const LINES_MAX: usize = 1 << 16;
/// Sequence numbers wrap after 4 GiB, which takes longer than this below 34 Gbit/s.
const MEASURED_MAX: Duration = Duration::from_secs(1);

/// How a connection has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The client has sent its FIN, and no FIN of the server was seen before.
    Closed,
    ClosedByServer,
    ResetByClient,
    ResetByServer,
    ResetByAtm,
    /// Its server's list lacks it. That is the only sign of an RST that bypasses the ATM.
    GoneAtServer,
    NoHandshake,
    TimedOut,
    /// Another connection has needed its entry or its ports.
    Evicted,
    /// This ATM has stopped forwarding a connection that no other knows.
    HandedOver,
    Refused(DropReason),
}

impl Ending {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Closed => "closed",
            Self::ClosedByServer => "closed-by-server",
            Self::ResetByClient => "reset-by-client",
            Self::ResetByServer => "reset-by-server",
            Self::ResetByAtm => "reset-by-atm",
            Self::GoneAtServer => "gone-at-server",
            Self::NoHandshake => "no-handshake",
            Self::TimedOut => "timed-out",
            Self::Evicted => "evicted",
            Self::HandedOver => "handed-over",
            Self::Refused(_) => "refused",
        }
    }
}

/// A connection that has ended, or a first packet that was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogLine {
    pub key: ConnectionKey,
    /// `None` for a refusal.
    pub binding: Option<Binding>,
    pub start: Instant,
    pub end: Instant,
    pub ending: Ending,
    /// Set if it may have begun before `start`, at another ATM.
    pub is_inherited: bool,
    /// The bytes that the client had sent and acknowledged at its FIN, if they are known.
    pub bytes: Option<(u32, u32)>,
}

/// The lines since the last call, and the number of those that found no room.
#[derive(Debug, Default)]
pub struct LogLines {
    pub lines: Vec<LogLine>,
    pub dropped: u64,
}

/// The details of an open connection that its log line needs and its entry lacks.
#[derive(Clone, Copy, Debug)]
struct Story {
    start: Instant,
    is_inherited: bool,
    has_server_closed: bool,
    /// The sequence number of each side's first byte.
    first_bytes: Option<(u32, u32)>,
}

#[derive(Debug, Default)]
pub(crate) struct Log {
    /// Each logged service, and of how many connections it logs one.
    services: ConfigMap<VirtualServiceId, u32>,
    stories: Paged<Option<Story>>,
    unread: LogLines,
}

impl Log {
    pub(super) fn set_services(&mut self, services: ConfigMap<VirtualServiceId, u32>) {
        if services.is_empty() {
            self.stories = Paged::default();
        }
        self.services = services;
    }

    #[inline]
    pub(crate) fn is_on(&self) -> bool {
        !self.services.is_empty()
    }

    pub(crate) fn take(&mut self) -> LogLines {
        std::mem::take(&mut self.unread)
    }

    fn take_story(&mut self, id: u32) -> Option<Story> {
        self.stories.get_mut(id as usize)?.take()
    }

    fn push(&mut self, line: LogLine) {
        // The option may have been removed since the connection began.
        if !self.services.contains_key(&line.key.service) {
        } else if self.unread.lines.len() < LINES_MAX {
            self.unread.lines.push(line);
        } else {
            self.unread.dropped += 1;
        }
    }
}

impl Entries {
    /// Samples by the key, so that each later look at a connection gives the same answer.
    fn is_logged(&self, flow: Flow) -> bool {
        let one_in = self.log.services.get(&flow.service());
        one_in.is_some_and(|n| *n == 1 || self.seed.sign(&("log", flow)).is_multiple_of(*n))
    }

    /// Begins or drops an entry's story after its state has changed from `before`.
    pub(super) fn follow_story(&mut self, id: u32, before: FlowState) {
        let is_dormant =
            |it| matches!(it, FlowState::Gone | FlowState::Pending | FlowState::Remote);
        let (entry, at) = (&self.slots[id as usize], id as usize);
        // A SYN after a close that may have been forged skips the half-open state.
        let is_new = entry.is_starting() || (!before.is_open() && entry.trust == Trust::Tentative);
        let is_taken_over = entry.state.is_inherited();
        let known = self.log.stories.get(at).copied().flatten();
        let story = match known.filter(|_| !is_new) {
            _ if !entry.is_open() || is_dormant(entry.state) => None,
            Some(story) => Some(Story {
                is_inherited: story.is_inherited || is_taken_over,
                ..story
            }),
            None if is_new || is_taken_over || is_dormant(before) => {
                self.is_logged(entry.flow).then_some(Story {
                    start: entry.seen,
                    is_inherited: !is_new,
                    has_server_closed: false,
                    first_bytes: None,
                })
            }
            None => None,
        };
        self.put_story(at, story);
    }

    /// Begins a second story for a connection that has outlived its line.
    pub(super) fn resume_story(&mut self, id: u32) {
        let story = self.is_logged(self[id].flow).then_some(Story {
            start: self[id].seen,
            is_inherited: true,
            has_server_closed: false,
            first_bytes: None,
        });
        self.put_story(id as usize, story);
    }

    fn put_story(&mut self, at: usize, story: Option<Story>) {
        while story.is_some() && self.log.stories.len() <= at {
            self.log.stories.push(None);
        }
        if let Some(slot) = self.log.stories.get_mut(at) {
            *slot = story;
        }
    }

    /// Returns the earliest time at which an entry's connection is known to have existed.
    pub(super) fn known_since(&self, id: u32) -> Instant {
        let story = self.log.stories.get(id as usize).copied().flatten();
        story.map_or(self[id].seen, |it| it.start.min(self[id].seen))
    }

    /// Marks a story as taken over. Its state alone cannot tell an inherited exchange or handshake
    /// from a new one.
    pub(super) fn inherit_story(&mut self, id: u32, since: Instant) {
        if let Some(Some(story)) = self.log.stories.get_mut(id as usize) {
            (story.start, story.is_inherited) = (since, true);
        }
    }

    /// Follows a TCP segment of the handshake or the close, before it changes the entry's state.
    /// Returns how the segment ends the connection, if it does.
    pub(crate) fn observe_segment(
        &mut self,
        id: u32,
        (segment, direction): (&Segment, Direction),
        now: Instant,
    ) -> Option<Ending> {
        let entry = &self.slots[id as usize];
        let after = entry.after(segment.kind, now);
        let ends = !entry.is_over() && (after.is_closing() || after == FlowState::Reset);
        let mut story = self
            .log
            .stories
            .get_mut(id as usize)
            .and_then(Option::as_mut);
        let (ending, bytes) = match (direction, segment.kind, &mut story) {
            (Direction::ToServer, SegmentKind::Reset, _) if ends => (Ending::ResetByClient, None),
            (Direction::ToClient, SegmentKind::Reset, _) if ends => (Ending::ResetByServer, None),
            (Direction::ToServer, SegmentKind::Fin(fin), _) if ends => {
                let measured = story.filter(|it| now < it.start + MEASURED_MAX);
                let bytes = measured.and_then(|it| it.first_bytes).map(|(sent, got)| {
                    (
                        fin.wrapping_sub(sent),
                        segment.acknowledgement.wrapping_sub(got),
                    )
                });
                (Ending::Closed, bytes)
            }
            (Direction::ToClient, SegmentKind::Fin(_), Some(story)) => {
                story.has_server_closed = true;
                return None;
            }
            (Direction::ToServer, SegmentKind::Ack | SegmentKind::Data(_), Some(story))
                if entry.is_half_open() && segment.sequence == entry.sequence.wrapping_add(1) =>
            {
                story.first_bytes = Some((segment.sequence, segment.acknowledgement));
                return None;
            }
            _ => return None,
        };
        self.write_line(id, ending, bytes, now);
        Some(ending)
    }

    /// Logs a connection that this ATM ends, as of its last packet.
    #[inline]
    pub(crate) fn log_end(&mut self, id: u32, ending: Ending) {
        if self.log.is_on() {
            self.write_line(id, ending, None, self[id].seen);
        }
    }

    /// Ends the story of an entry that is being removed. A successor logs what has been replicated.
    pub(super) fn end_story(&mut self, id: u32) {
        let story = self.log.stories.get(id as usize).copied().flatten();
        if story.is_some() && self[id].record.is_local() {
            self.log_end(id, Ending::HandedOver);
        }
        self.log.take_story(id);
    }

    fn write_line(&mut self, id: u32, ending: Ending, bytes: Option<(u32, u32)>, end: Instant) {
        let Some(story) = self.log.take_story(id) else {
            return;
        };
        let (flow, binding) = self[id].owner();
        let follows_server = story.has_server_closed
            && matches!(ending, Ending::Closed | Ending::TimedOut | Ending::Evicted);
        self.log.push(LogLine {
            key: flow.key(),
            binding: Some(binding),
            start: story.start,
            end: end.max(story.start),
            ending: if follows_server {
                Ending::ClosedByServer
            } else {
                ending
            },
            is_inherited: story.is_inherited,
            bytes,
        });
    }

    pub(crate) fn log_refusal(&mut self, flow: Flow, reason: DropReason, now: Instant) {
        if self.is_logged(flow) {
            self.log.push(LogLine {
                key: flow.key(),
                binding: None,
                start: now,
                end: now,
                ending: Ending::Refused(reason),
                is_inherited: false,
                bytes: None,
            });
        }
    }
}
