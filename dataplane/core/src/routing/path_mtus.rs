//! The path MTUs of the tunnels to servers, as reported by routers (RFC 2003 §5.1, RFC 2473 §7.1).
//!
//! Invariant: an entry is below the link's MTU, and only decreases until it expires.

use std::net::IpAddr;
use std::time::Duration;

use dataplane_wire::ipv6;
use model::Instant;

use crate::hashing::ConfigMap;

/// The lifetime of a learned path MTU, after which larger packets are tried again (RFC 1191 §6.3,
/// RFC 8201 §4).
const LIFETIME: Duration = Duration::from_secs(600);
/// The lowest IPv4 path MTU that is accepted, because reports can be forged. Every IPv4 host
/// accepts packets of this size (RFC 791 §3.1).
const V4_MIN: u16 = 576;

/// The learned path MTUs, at most one per tunnel server.
#[derive(Debug, Default)]
pub(crate) struct PathMtus {
    by_server: ConfigMap<IpAddr, Learned>,
    /// No entry expires before this instant.
    next: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Learned {
    mtu: u16,
    until: Instant,
}

impl PathMtus {
    /// Returns the path MTU to a server in bytes, given the link's MTU.
    pub(crate) fn get(&self, server: IpAddr, link: u16) -> u16 {
        if self.by_server.is_empty() {
            return link;
        }
        self.by_server
            .get(&server)
            .map_or(link, |learned| learned.mtu.min(link))
    }

    /// Records the MTU that a router reported. Returns whether it lowered the path MTU.
    pub(crate) fn learn(&mut self, server: IpAddr, reported: u16, link: u16, now: Instant) -> bool {
        let mtu = match server {
            IpAddr::V4(_) => reported.max(V4_MIN),
            // An IPv6 path MTU below 1280 is invalid (RFC 8201 §4).
            IpAddr::V6(_) if reported < ipv6::MTU_MIN => return false,
            IpAddr::V6(_) => reported,
        };
        if mtu >= self.get(server, link) {
            return false;
        }
        let until = now + LIFETIME;
        self.by_server.insert(server, Learned { mtu, until });
        self.next.get_or_insert(until);
        true
    }

    /// Removes the entries of addresses that are no longer tunnel servers.
    pub(crate) fn retain(&mut self, is_server: impl Fn(IpAddr) -> bool) {
        self.by_server.retain(|server, _| is_server(*server));
    }

    /// Returns the earliest time at which an entry may expire.
    pub(crate) const fn poll_timeout(&self) -> Option<Instant> {
        self.next
    }

    /// Removes expired entries. Returns whether any may have expired.
    pub(crate) fn expire(&mut self, now: Instant) -> bool {
        if self.next.is_none_or(|next| next > now) {
            return false;
        }
        let mut next: Option<Instant> = None;
        self.by_server.retain(|_, learned| {
            let stays = learned.until > now;
            if stays {
                next = Some(next.map_or(learned.until, |next| next.min(learned.until)));
            }
            stays
        });
        self.next = next;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINK: u16 = 1500;

    fn at(seconds: u64) -> Instant {
        Instant::BOOT + Duration::from_secs(seconds)
    }

    #[test]
    fn a_path_gets_narrower_only_and_never_too_narrow() {
        for (server, reported, known) in [
            ("10.5.0.11", &[1400][..], 1400),
            ("10.5.0.11", &[1400, 1450, 1400], 1400),
            ("10.5.0.11", &[1400, 1300], 1300),
            ("10.5.0.11", &[1500, 9000], LINK),
            ("10.5.0.11", &[68], 576),
            ("10.5.0.11", &[0], 576),
            ("2001:db8::11", &[1400], 1400),
            ("2001:db8::11", &[1280], 1280),
            ("2001:db8::11", &[1279, 0], LINK),
        ] {
            let server = server.parse().unwrap();
            let mut paths = PathMtus::default();
            let mut before = LINK;
            for reported in reported {
                let news = paths.learn(server, *reported, LINK, at(0));
                let after = paths.get(server, LINK);
                assert_eq!(news, after < before, "{server} {reported}");
                before = after;
            }
            assert_eq!(paths.get(server, LINK), known, "{server} {reported:?}");
            assert_eq!(paths.get(server, 600), known.min(600));
            assert_eq!(paths.get("10.5.0.12".parse().unwrap(), LINK), LINK);
        }
    }

    #[test]
    fn an_entry_expires_after_ten_minutes() {
        let [one, other] = ["10.5.0.11", "10.5.0.12"].map(|server| server.parse().unwrap());
        let mut paths = PathMtus::default();
        assert_eq!(paths.poll_timeout(), None);
        assert!(paths.learn(one, 1400, LINK, at(0)));
        assert!(paths.learn(other, 1300, LINK, at(100)));
        // Repeating a report does not extend the entry's lifetime.
        assert!(!paths.learn(one, 1400, LINK, at(300)));
        let known = |paths: &PathMtus| [one, other].map(|server| paths.get(server, LINK));
        for (seconds, left) in [
            (599, [1400, 1300]),
            (600, [LINK, 1300]),
            (700, [LINK, LINK]),
        ] {
            paths.expire(at(seconds));
            assert_eq!(known(&paths), left, "{seconds}");
        }
        assert_eq!(paths.poll_timeout(), None);
    }

    #[test]
    fn removed_servers_are_forgotten() {
        let [one, other] = ["10.5.0.11", "10.5.0.12"].map(|server| server.parse().unwrap());
        let mut paths = PathMtus::default();
        for server in [one, other] {
            assert!(paths.learn(server, 1400, LINK, at(0)));
        }
        paths.retain(|server| server == other);
        assert_eq!(
            [one, other].map(|server| paths.get(server, LINK)),
            [LINK, 1400]
        );
    }
}
