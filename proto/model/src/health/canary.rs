//! Turns the percentages of canaries into weights.

use crate::ids::ServerId;

/// Scales `share` so that each server for which `is_canary` holds gets its weight as a percentage
/// of the connections. The other servers divide the rest as before. If they would get nothing, the
/// percentages stay plain weights.
pub(super) fn scale(share: &mut [(ServerId, u16)], is_canary: impl Fn(ServerId) -> bool) {
    let (mut percent, mut others) = (0, 0);
    for (server, weight) in &*share {
        *(if is_canary(*server) {
            &mut percent
        } else {
            &mut others
        }) += u64::from(*weight);
    }
    if !(1..100).contains(&percent) || others == 0 {
        return;
    }
    let factor = |server| {
        if is_canary(server) {
            others
        } else {
            100 - percent
        }
    };
    let exact = Vec::from_iter(share.iter().map(|it| u64::from(it.1) * factor(it.0)));
    let highest = exact.iter().copied().max().unwrap_or(0);
    let common = exact.iter().copied().fold(0, gcd);
    let divisor = common.max(highest.div_ceil(u16::MAX.into()));
    for ((_, weight), exact) in share.iter_mut().zip(exact) {
        *weight = u16::try_from(exact.div_ceil(divisor)).unwrap_or(u16::MAX);
    }
}

const fn gcd(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { gcd(b, a % b) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_canary_gets_its_percentage_whatever_the_other_weights_are() {
        for (given, canaries, expected) in [
            (&[5, 1, 1][..], 1, &[2, 19, 19][..]),
            (&[10, 3, 1, 0], 1, &[4, 27, 9, 0]),
            (&[5, 20, 1], 2, &[1, 4, 15]),
            (&[1, 65535, 65534], 1, &[1324, 65535, 65534]),
            (&[5, 0], 1, &[5, 0]),
            (&[60, 60, 1], 2, &[60, 60, 1]),
        ] {
            let mut share = Vec::from_iter((0..).map(ServerId).zip(given.iter().copied()));
            scale(&mut share, |server| server.0 < canaries);
            assert_eq!(Vec::from_iter(share.iter().map(|it| it.1)), expected);
        }
    }
}
