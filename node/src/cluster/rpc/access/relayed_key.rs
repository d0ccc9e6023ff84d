//! Encodes the original caller's certificate in a relayed call, so that the executing ATM can
//! authorize the caller itself.

use std::time::{Duration, SystemTime};

use trust::{Identity, Issued};

use crate::host::Caller;

/// The header of a relayed call whose original caller has a certificate. Its value is
/// `ROLE NAME ADDRESS SERIAL NOT-BEFORE NOT-AFTER`, with the times in Unix seconds.
pub(crate) const RELAYED_KEY: &str = "atm-relayed-key";

/// Returns the header's value, or `None` if the caller has no certificate.
pub(crate) fn encode(caller: &Caller) -> Option<String> {
    let Caller::Certified(who, address, issued) = caller else {
        return None;
    };
    let [from, until] = [issued.not_before, issued.not_after].map(|time| {
        let since = time.duration_since(SystemTime::UNIX_EPOCH);
        since.unwrap_or_default().as_secs()
    });
    let (role, name, serial) = (who.role, who.name(), &issued.serial);
    Some(format!("{role} {name} {address} {serial} {from} {until}"))
}

/// Returns the caller that the header describes, or `None` if it is malformed.
pub(crate) fn decode(value: &[u8]) -> Option<Caller> {
    let words: Vec<&str> = str::from_utf8(value).ok()?.split(' ').collect();
    let [role, name, address, serial, from, until] = words[..] else {
        return None;
    };
    let time = |text: &str| {
        // Times from the year 10000 on cannot be formatted (RFC 3339) and cannot occur in a
        // certificate.
        const YEAR_10000: u64 = 253_402_300_800;
        let seconds = text.parse().ok().filter(|seconds| *seconds < YEAR_10000)?;
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds))
    };
    let who = Identity::new(role.parse().ok()?, name).ok()?;
    let issued = Issued {
        identity: Some(who.clone()),
        serial: trust::parse_serial(serial)?,
        not_before: time(from)?,
        not_after: time(until)?,
    };
    Some(Caller::Certified(who, address.parse().ok()?, issued.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_is_relayed_unchanged_and_nonsense_is_rejected() {
        let value = "admin ada@example.org fd00::7 1f3 86400 253402300799";
        let caller = decode(value.as_bytes()).unwrap();
        assert_eq!(encode(&caller).unwrap(), value);
        for (good, bad) in [
            ("admin", "root"),
            ("1f3", "xyz"),
            (" 86400", ""),
            ("253402300799", "253402300800"),
        ] {
            assert_eq!(decode(value.replace(good, bad).as_bytes()), None, "{bad}");
        }
    }
}
