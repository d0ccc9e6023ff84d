//! The few packets of the MySQL client/server protocol that a check needs, and the hashes of a
//! password. This file does no IO.

use ring::digest::{self, SHA1_FOR_LEGACY_USE_ONLY, SHA256};

const NATIVE: &str = "mysql_native_password";
pub(super) const CACHING_SHA2: &str = "caching_sha2_password";

// Capability flags.
const LONG_PASSWORD: u32 = 0x1;
const CONNECT_WITH_DB: u32 = 0x8;
const PROTOCOL_41: u32 = 0x200;
const SSL: u32 = 0x800;
const SECURE_CONNECTION: u32 = 0x8000;
const PLUGIN_AUTH: u32 = 0x8_0000;

/// The number of the collation utf8mb4_general_ci.
const UTF8: u8 = 45;
const NONCE_BYTES: usize = 20;

/// A server's request for a password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Challenge {
    pub(super) plugin: String,
    nonce: Vec<u8>,
}

/// The server's first packet, `HandshakeV10`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Greeting {
    pub(super) has_tls: bool,
    pub(super) challenge: Challenge,
}

/// The client's first packet, `HandshakeResponse41`.
pub(super) struct Response<'a> {
    pub(super) user: &'a str,
    pub(super) database: Option<&'a str>,
    pub(super) uses_tls: bool,
}

impl Greeting {
    pub(super) fn parse(packet: &[u8]) -> Option<Self> {
        let (_version, rest) = split_text(packet.strip_prefix(&[10])?);
        let (fixed, rest) = rest.split_first_chunk::<31>()?;
        let capabilities = u32::from(u16::from_le_bytes([fixed[13], fixed[14]]));
        let (second, rest) = rest.split_at_checked(usize::from(fixed[20]).max(21) - 8)?;
        let mut nonce = [&fixed[4..12], second].concat();
        nonce.truncate(NONCE_BYTES);
        // The server asks again if the account has another plugin.
        let plugin = match split_text(rest).0 == CACHING_SHA2.as_bytes() {
            true => CACHING_SHA2.to_owned(),
            false => NATIVE.to_owned(),
        };
        Some(Self {
            has_tls: capabilities & SSL != 0,
            challenge: Challenge { plugin, nonce },
        })
    }
}

/// The challenge to assume before the greeting has arrived.
impl Default for Challenge {
    fn default() -> Self {
        Self {
            plugin: NATIVE.to_owned(),
            nonce: Vec::new(),
        }
    }
}

impl Challenge {
    /// Parses an `AuthSwitchRequest` without its first byte.
    pub(super) fn parse(packet: &[u8]) -> Self {
        let (plugin, nonce) = split_text(packet);
        Self {
            plugin: String::from_utf8_lossy(plugin).into_owned(),
            nonce: nonce.iter().copied().take(NONCE_BYTES).collect(),
        }
    }

    /// Returns the proof of a password, or `None` if the plugin is not supported.
    pub(super) fn prove(&self, password: &str) -> Option<Vec<u8>> {
        let algorithm = match self.plugin.as_str() {
            NATIVE => &SHA1_FOR_LEGACY_USE_ONLY,
            CACHING_SHA2 => &SHA256,
            _ => return None,
        };
        let hash = |bytes: &[u8]| digest::digest(algorithm, bytes).as_ref().to_vec();
        let once = hash(password.as_bytes());
        let salted = match self.plugin == NATIVE {
            true => [&self.nonce[..], &hash(&once)].concat(),
            false => [&hash(&once), &self.nonce[..]].concat(),
        };
        Some(once.iter().zip(hash(&salted)).map(|(a, b)| a ^ b).collect())
    }

    /// Returns a reply that the plugin takes for a wrong password, and not for a broken handshake.
    pub(super) fn no_password(&self) -> Vec<u8> {
        match self.plugin.as_str() {
            NATIVE | CACHING_SHA2 => Vec::new(),
            "client_ed25519" => vec![0; 64],
            _ => vec![0],
        }
    }
}

impl Response<'_> {
    /// Returns the fixed fields, which alone are an `SSLRequest`.
    pub(super) fn head(&self) -> Vec<u8> {
        let mut flags = LONG_PASSWORD | PROTOCOL_41 | SECURE_CONNECTION | PLUGIN_AUTH;
        flags |= self.database.map_or(0, |_| CONNECT_WITH_DB);
        flags |= if self.uses_tls { SSL } else { 0 };
        let packet_bytes_max = 1_u32 << 24;
        [
            &flags.to_le_bytes()[..],
            &packet_bytes_max.to_le_bytes(),
            &[UTF8],
            &[0; 23],
        ]
        .concat()
    }

    pub(super) fn encode(&self, challenge: &Challenge, proof: &[u8]) -> Vec<u8> {
        let text = |text: &str| [text.as_bytes(), &[0]].concat();
        let length = u8::try_from(proof.len()).expect("a proof is one hash");
        let database = self.database.map(text).unwrap_or_default();
        let (user, plugin) = (text(self.user), text(&challenge.plugin));
        [
            &self.head()[..],
            &user,
            &[length],
            proof,
            &database,
            &plugin,
        ]
        .concat()
    }
}

/// Puts the length and the sequence number before a short payload.
pub(super) fn frame(sequence: u8, payload: &[u8]) -> Vec<u8> {
    [&payload.len().to_le_bytes()[..3], &[sequence], payload].concat()
}

/// Returns the code and the message of an `ERR_Packet`.
pub(super) fn error(packet: &[u8]) -> Option<(u16, &[u8])> {
    let [0xff, low, high, rest @ ..] = packet else {
        return None;
    };
    let message = match rest {
        [b'#', _, _, _, _, _, message @ ..] | message => message,
    };
    Some((u16::from_le_bytes([*low, *high]), message))
}

/// Splits off a text that ends with a zero byte, or with the packet.
fn split_text(bytes: &[u8]) -> (&[u8], &[u8]) {
    let mut parts = bytes.splitn(2, |byte| *byte == 0);
    let text = parts.next().unwrap_or_default();
    (text, parts.next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_bytes_are_too_strange() {
        fuzzing::bytes!(|bytes: &[u8]| {
            let _any = Greeting::parse(&[&[10], bytes].concat());
            let _any = Challenge::parse(bytes).prove("secret");
            let _any = error(bytes);
        });
    }
}
