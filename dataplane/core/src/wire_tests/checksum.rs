use dataplane_wire::checksum::*;
use proptest::prelude::*;

/// The reference implementation of RFC 1071 §4.1, which adds 16 bits at a time.
fn rfc1071(bytes: &[u8]) -> u16 {
    let mut sum: u32 = 0;
    for pair in bytes.chunks(2) {
        sum += u32::from(pair[0]) << 8 | u32::from(pair.get(1).copied().unwrap_or(0));
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !u16::try_from(sum).unwrap()
}

#[test]
fn the_example_of_rfc_1071_section_3() {
    let bytes = [0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7];
    assert_eq!(Sum::default().bytes(&bytes).folded(), 0xddf2);
    assert_eq!(Sum::default().bytes(&bytes).finish(), !0xddf2);
}

#[test]
fn the_example_of_rfc_1624_section_4() {
    assert_eq!(update(0xdd2f, 0x5555, 0x3285), 0x0000);
}

proptest! {
    #[test]
    fn agrees_with_rfc_1071(bytes in proptest::collection::vec(any::<u8>(), 0..2000)) {
        prop_assert_eq!(Sum::default().bytes(&bytes).finish(), rfc1071(&bytes));
    }

    #[test]
    fn pieces_of_even_length_add_up(bytes in proptest::collection::vec(any::<u8>(), 0..500), cut in 0usize..250) {
        let cut = (cut * 2).min(bytes.len() & !1);
        let (a, b) = bytes.split_at(cut);
        prop_assert_eq!(Sum::default().bytes(a).bytes(b).finish(), rfc1071(&bytes));
    }

    #[test]
    fn subtracting_bytes_agrees_with_recomputing(mut bytes in proptest::collection::vec(any::<u8>(), 2..100), at in 0usize..50, new in any::<[u8; 6]>()) {
        // Avoid all-zero data, because one's complement has two zeros.
        bytes[0] |= 1;
        let at = 2 + at * 2;
        let sum = Sum::default().bytes(&bytes);
        if let Some(place) = bytes.get_mut(at..at + 6) {
            let change = Sum::default().without(place).bytes(&new);
            place.copy_from_slice(&new);
            prop_assert_eq!(change.word(sum.folded()).finish(), rfc1071(&bytes));
        }
    }

    // One's complement has two zeros, but data with any bit set never sums to +0 (RFC 1624 §3).
    #[test]
    fn update_agrees_with_recomputing(mut words in proptest::collection::vec(any::<u16>(), 2..40), at in 0usize..40, new in any::<u16>()) {
        words[0] |= 1;
        let at = 1 + at % (words.len() - 1);
        let bytes = |words: &[u16]| words.iter().flat_map(|word| word.to_be_bytes()).collect::<Vec<_>>();
        let before = rfc1071(&bytes(&words));
        let old = std::mem::replace(&mut words[at], new);
        prop_assert_eq!(update(before, old, new), rfc1071(&bytes(&words)));
    }
}
