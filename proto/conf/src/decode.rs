//! Turns the bytes of a user's file into text.

use std::borrow::Cow;

/// Decodes UTF-8, or the encoding that a byte order mark names. The mark is removed.
///
/// A damaged byte becomes U+FFFD. That is harmless in a comment, and the caller must refuse it in a
/// value: see [`lookalikes`](crate::lookalikes).
#[must_use]
pub fn decode(bytes: &[u8]) -> Cow<'_, str> {
    decode_noting_damage(bytes).0
}

/// Like [`decode`], but also returns true if a byte was replaced.
pub(crate) fn decode_noting_damage(bytes: &[u8]) -> (Cow<'_, str>, bool) {
    let (text, _, is_damaged) = encoding_rs::UTF_8.decode(bytes);
    (text, is_damaged)
}
