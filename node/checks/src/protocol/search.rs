//! Searches a reply for a string, which may span several reads.

use crate::connection::CheckSession;
use crate::failure::{Cause, CheckFailure, Step};
use crate::text::{QUOTE_BYTES_MAX, quoted};

/// The maximum number of reply bytes to search. This covers most pages, and guards against endless
/// replies. The reply is not kept in memory.
const SEARCHED_BYTES_MAX: usize = 1 << 20;

/// The state of the search in one reply.
pub(super) struct Search<'o> {
    expected: Option<&'o [u8]>,
    standby: Option<&'o [u8]>,
    /// The most recent bytes, which may contain the start of a match.
    window: Vec<u8>,
    /// The first bytes, for error messages.
    start: Vec<u8>,
    searched: usize,
}

impl<'o> Search<'o> {
    pub(super) const fn new(expected: Option<&'o [u8]>, standby: Option<&'o [u8]>) -> Self {
        Self {
            expected,
            standby,
            window: Vec::new(),
            start: Vec::new(),
            searched: 0,
        }
    }

    /// Searches the next `length` bytes of the connection, or fewer if the server closes it.
    /// Returns true as soon as the expected text is found.
    pub(super) async fn read(
        &mut self,
        connection: &mut CheckSession<'_>,
        step: &Step,
        mut length: usize,
    ) -> Result<bool, CheckFailure> {
        while length > 0 {
            let piece = connection.read_piece(step, length).await?;
            if piece.is_empty() {
                break;
            }
            if self.feed(&piece).map_err(|cause| step.failed(cause))? {
                return Ok(true);
            }
            connection.note_reply(&self.start);
            length -= piece.len();
        }
        Ok(false)
    }

    /// Searches the next piece of the reply. Returns true once the expected text is found, or fails
    /// with [`Cause::Standby`] if the standby text is found first.
    pub(super) fn feed(&mut self, piece: &[u8]) -> Result<bool, Cause> {
        // The extra byte makes `quoted` mark the text as truncated.
        let room = QUOTE_BYTES_MAX + 1 - self.start.len();
        self.start.extend(piece.iter().take(room));
        let texts = self.expected.into_iter().chain(self.standby);
        let longest = texts.map(<[u8]>::len).max().unwrap_or(0);
        self.window
            .drain(..self.window.len().saturating_sub(longest));
        for byte in piece {
            self.window.push(*byte);
            let is_complete = |text: &[u8]| self.window.ends_with(text);
            if self.standby.is_some_and(is_complete) {
                return Err(Cause::Standby);
            }
            if self.expected.is_some_and(is_complete) {
                return Ok(true);
            }
        }
        self.searched += piece.len();
        if self.searched >= SEARCHED_BYTES_MAX {
            let start = quoted(&self.start);
            let text = format!("{start}, without it in the first {SEARCHED_BYTES_MAX} bytes");
            return Err(Cause::Response(text));
        }
        Ok(false)
    }

    /// Describes a reply that has ended without the expected text.
    pub(super) fn not_found(&self) -> Cause {
        Cause::Response(quoted(&self.start))
    }
}
