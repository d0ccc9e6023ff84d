//! The LDAP check (RFC 4511): optional StartTLS (§4.14), a search of the root DSE (RFC 4512 §5.1),
//! and unbind. The search is anonymous unless a login is given.
//!
//! Implements only the subset of BER (X.690) that LDAP allows: one-byte tags and definite lengths
//! (RFC 4511 §5.1).

use super::CLOSE;
use crate::connection::{CheckSession, LINES_MAX, QuitCommand};
use crate::failure::{Cause, CheckFailure, Step};
use crate::options::Tls;
use crate::text::quoted;

/// The LDAP unbind request, to which the server does not respond (RFC 4511 §4.3).
pub(super) const QUIT_COMMAND: QuitCommand = QuitCommand {
    // SEQUENCE { messageID 3, [APPLICATION 2] NULL }
    command: &[0x30, 0x05, 0x02, 0x01, 0x03, 0x42, 0x00],
    ..CLOSE
};

const START_TLS: Step = Step::new("StartTLS", "resultCode 0");
const BIND: Step = Step::new("bind", "resultCode 0");
const ROOT_DSE: Step = Step::new("search of the root DSE", "resultCode 0");

const START_TLS_OID: &[u8] = b"1.3.6.1.4.1.1466.20037";

const SUCCESS: u32 = 0;
const INVALID_CREDENTIALS: u32 = 49;
/// Result codes of a working directory that refuses anonymous clients: strongerAuthRequired,
/// confidentialityRequired, inappropriateAuthentication, insufficientAccessRights and
/// unwillingToPerform. OpenLDAP returns unwillingToPerform if `require authc` is set.
const AUTH_REQUIRED: [u32; 5] = [8, 13, 48, 50, 53];
/// The generic operationsError code. Active Directory, and OpenLDAP with `require bind`, also
/// return it to demand a bind.
const OPERATIONS_ERROR: u32 = 1;

// BER tags.
const SEQUENCE: u8 = 0x30;
const INTEGER: u8 = 0x02;
const OCTET_STRING: u8 = 0x04;
const ENUMERATED: u8 = 0x0a;
const BIND_REQUEST: u8 = 0x60;
const BIND_RESPONSE: u8 = 0x61;
const SEARCH_REQUEST: u8 = 0x63;
const SEARCH_ENTRY: u8 = 0x64;
const SEARCH_DONE: u8 = 0x65;
const SEARCH_REFERENCE: u8 = 0x73;
const EXTENDED_REQUEST: u8 = 0x77;
const EXTENDED_RESPONSE: u8 = 0x78;

pub(super) async fn run_check(connection: &mut CheckSession<'_>) -> Result<(), CheckFailure> {
    let options = connection.options;
    if options.tls == Tls::StartTls {
        let oid = tlv(0x80, &[START_TLS_OID]);
        let request = request(1, EXTENDED_REQUEST, &[&oid]);
        let outcome = exchange(connection, &START_TLS, &request, (1, EXTENDED_RESPONSE)).await?;
        if outcome.code != SUCCESS {
            return Err(outcome.failed(&START_TLS));
        }
        connection.encrypt().await?;
    }
    if let Some(login) = &options.login {
        // Send an LDAPv3 simple bind (RFC 4511 section 4.2).
        let [name, password] = login.name_and_password().map(str::as_bytes);
        let (version, name) = (tlv(INTEGER, &[&[3]]), tlv(OCTET_STRING, &[name]));
        let bind = request(4, BIND_REQUEST, &[&version, &name, &tlv(0x80, &[password])]);
        let outcome = exchange(connection, &BIND, &bind, (4, BIND_RESPONSE)).await?;
        if outcome.code != SUCCESS {
            let failure = outcome.failed(&BIND);
            return Err(failure.login_refused_if(|_| outcome.code == INVALID_CREDENTIALS));
        }
    }
    let outcome = exchange(connection, &ROOT_DSE, &root_dse(), (2, SEARCH_DONE)).await?;
    if outcome.code == SUCCESS || outcome.requires_auth() {
        Ok(())
    } else {
        Err(outcome.failed(&ROOT_DSE))
    }
}

/// Sends `request` and reads until the response with the `awaited` message ID and tag arrives.
async fn exchange(
    connection: &mut CheckSession<'_>,
    step: &Step,
    request: &[u8],
    awaited: (u32, u8),
) -> Result<LdapResult, CheckFailure> {
    connection.send(step, request).await?;
    for _ in 0..LINES_MAX {
        let bytes = receive(connection, step).await?;
        let unexpected = || {
            step.failed(Cause::Response(format!(
                "{}, not the expected LDAP response",
                quoted(&bytes)
            )))
        };
        let message = message(&bytes).ok_or_else(unexpected)?;
        match (message.id, message.operation) {
            // The server sent a Notice of Disconnection (RFC 4511 §4.4.1).
            (0, EXTENDED_RESPONSE) => {
                let outcome = outcome(message.content).ok_or_else(unexpected)?;
                return Err(outcome.failed(step));
            }
            got if got == awaited => return outcome(message.content).ok_or_else(unexpected),
            (id, SEARCH_ENTRY | SEARCH_REFERENCE) if id == awaited.0 => {}
            _ => return Err(unexpected()),
        }
    }
    Err(step.failed(Cause::TooManyLines))
}

/// Reads one complete message. The connection enforces the size limit.
async fn receive(connection: &mut CheckSession<'_>, step: &Step) -> Result<Vec<u8>, CheckFailure> {
    loop {
        match measure(connection.unread()) {
            Measured::Complete(length) => return connection.read_exact(step, length).await,
            Measured::Incomplete => connection.read_more(step).await?,
            Measured::Invalid => {
                let received = quoted(connection.unread());
                return Err(
                    step.failed(Cause::Response(format!("{received}, not an LDAP message")))
                );
            }
        }
    }
}

enum Measured {
    /// The length is known. Holds the total message size in bytes; part of the message may not have
    /// arrived yet.
    Complete(usize),
    Incomplete,
    Invalid,
}

/// Decodes the length of the message at the start of `bytes`.
fn measure(bytes: &[u8]) -> Measured {
    match bytes {
        [] | [SEQUENCE] => Measured::Incomplete,
        [SEQUENCE, short @ ..=0x7f, ..] => Measured::Complete(2 + usize::from(*short)),
        [SEQUENCE, 0x81..=0x84, ..] => {
            let count = usize::from(bytes[1] & 0x7f);
            match bytes.get(2..2 + count) {
                Some(length) => Measured::Complete((2 + count).saturating_add(number(length))),
                None => Measured::Incomplete,
            }
        }
        _ => Measured::Invalid,
    }
}

/// Decodes a big-endian integer of at most four bytes.
fn number(bytes: &[u8]) -> usize {
    bytes
        .iter()
        .fold(0, |number, byte| (number << 8) | usize::from(*byte))
}

#[derive(Debug, PartialEq, Eq)]
struct Message<'a> {
    id: u32,
    operation: u8,
    content: &'a [u8],
}

fn message(bytes: &[u8]) -> Option<Message<'_>> {
    let (message, _) = element(bytes, SEQUENCE)?;
    let (id, rest) = element(message, INTEGER)?;
    let operation = *rest.first()?;
    let (content, _) = element(rest, operation)?;
    let id = unsigned(id)?;
    Some(Message {
        id,
        operation,
        content,
    })
}

/// The fields of an LDAPResult (RFC 4511 §4.1.9) that the check uses.
#[derive(Debug, PartialEq, Eq)]
struct LdapResult {
    code: u32,
    diagnostics: Vec<u8>,
}

impl LdapResult {
    /// Returns true if the directory works but requires authentication.
    fn requires_auth(&self) -> bool {
        let is_bind = || {
            let mut words = self.diagnostics.windows(4);
            words.any(|word| word.eq_ignore_ascii_case(b"bind"))
        };
        AUTH_REQUIRED.contains(&self.code) || self.code == OPERATIONS_ERROR && is_bind()
    }

    fn failed(&self, step: &Step) -> CheckFailure {
        let diagnostics = quoted(&self.diagnostics);
        step.failed(Cause::Response(format!(
            "resultCode {} {diagnostics}",
            self.code
        )))
    }
}

fn outcome(content: &[u8]) -> Option<LdapResult> {
    let (code, rest) = element(content, ENUMERATED)?;
    let (_matched_dn, rest) = element(rest, OCTET_STRING)?;
    let (diagnostics, _) = element(rest, OCTET_STRING)?;
    Some(LdapResult {
        code: unsigned(code)?,
        diagnostics: diagnostics.to_vec(),
    })
}

/// Splits off the first BER element and returns its content and the remaining bytes. Returns `None`
/// if the element is incomplete or has another tag.
fn element(bytes: &[u8], tag: u8) -> Option<(&[u8], &[u8])> {
    let (&first, rest) = bytes.split_first()?;
    let (&length, rest) = rest.split_first()?;
    let (length, rest) = match length {
        ..=0x7f => (usize::from(length), rest),
        0x81..=0x84 => {
            let (length, rest) = rest.split_at_checked(usize::from(length & 0x7f))?;
            (number(length), rest)
        }
        _ => return None,
    };
    let parts = rest.split_at_checked(length)?;
    (first == tag).then_some(parts)
}

/// Decodes a non-negative INTEGER or ENUMERATED value. LDAP does not use negative values.
fn unsigned(content: &[u8]) -> Option<u32> {
    match content {
        [..=0x7f] | [..=0x7f, _] | [..=0x7f, _, _] | [..=0x7f, _, _, _] => {
            u32::try_from(number(content)).ok()
        }
        _ => None,
    }
}

/// Encodes a search of the root DSE (RFC 4511 §4.5.1): empty base, base scope, no alias
/// dereferencing, no limits, filter `(objectClass=*)` and no attributes.
fn root_dse() -> Vec<u8> {
    let zero = |tag| [tag, 0x01, 0x00];
    let filter = tlv(0x87, &[b"objectClass"]);
    let no_attributes = tlv(SEQUENCE, &[&tlv(OCTET_STRING, &[b"1.1"])]);
    let (enumerated, integer, no) = (zero(ENUMERATED), zero(INTEGER), zero(0x01));
    let fields: [&[u8]; 8] = [
        &[OCTET_STRING, 0x00],
        &enumerated,
        &enumerated,
        &integer,
        &integer,
        &no,
        &filter,
        &no_attributes,
    ];
    request(2, SEARCH_REQUEST, &fields)
}

fn request(id: u8, tag: u8, fields: &[&[u8]]) -> Vec<u8> {
    tlv(SEQUENCE, &[&tlv(INTEGER, &[&[id]]), &tlv(tag, fields)])
}

/// Encodes a BER element. Two length bytes suffice, because credentials take at most 510 bytes.
fn tlv(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let length = u16::try_from(content.len()).expect("a request is far below 64 KiB");
    let [high, low] = length.to_be_bytes();
    let head = match length {
        0..0x80 => vec![tag, low],
        _ => vec![tag, 0x82, high, low],
    };
    [head, content].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_search_is_what_the_rfc_spells_out() {
        let search = [
            0x30, 0x2a, 0x02, 0x01, 0x02, 0x63, 0x25, 0x04, 0x00, 0x0a, 0x01, 0x00, 0x0a, 0x01,
            0x00, 0x02, 0x01, 0x00, 0x02, 0x01, 0x00, 0x01, 0x01, 0x00, 0x87, 0x0b, b'o', b'b',
            b'j', b'e', b'c', b't', b'C', b'l', b'a', b's', b's', 0x30, 0x05, 0x04, 0x03, b'1',
            b'.', b'1',
        ];
        assert_eq!(root_dse()[..], search[..]);
    }

    #[test]
    fn results_are_read_in_both_forms_of_length() {
        let short = [
            0x30, 0x0c, 0x02, 0x01, 0x02, 0x65, 0x07, 0x0a, 0x01, 0x33, 0x04, 0x00, 0x04, 0x00,
        ];
        // Active Directory pads its length fields to four bytes.
        let long = [
            0x30, 0x84, 0x00, 0x00, 0x00, 0x10, 0x02, 0x01, 0x02, 0x65, 0x84, 0x00, 0x00, 0x00,
            0x07, 0x0a, 0x01, 0x33, 0x04, 0x00, 0x04, 0x00,
        ];
        for bytes in [&short[..], &long[..]] {
            let Measured::Complete(length) = measure(bytes) else {
                panic!("{bytes:?}");
            };
            assert_eq!(length, bytes.len());
            let message = message(bytes).unwrap();
            assert_eq!((message.id, message.operation), (2, SEARCH_DONE));
            let outcome = outcome(message.content).unwrap();
            assert_eq!((outcome.code, &*outcome.diagnostics), (51, &b""[..]));
            for cut in 0..bytes.len() {
                assert_eq!(super::message(&bytes[..cut]), None, "{cut}");
            }
        }
    }

    #[test]
    fn no_bytes_are_too_strange() {
        fuzzing::bytes!(|bytes: &[u8]| {
            if let Some(message) = message(bytes) {
                assert!(message.content.len() < bytes.len());
                let _any = outcome(message.content);
            }
            let _any = measure(bytes);
        });
    }
}
