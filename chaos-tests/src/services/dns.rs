//! A minimal DNS client for TXT queries (RFC 1035).

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::echo::towards;

/// Retransmission timeout.
const AGAIN_AFTER: Duration = Duration::from_millis(500);

/// Queries `server` for the TXT record of `name` from a fresh port, retrying until it answers.
pub fn ask_txt(server: SocketAddr, name: &str, id: u16, limit: Duration) -> Result<String, String> {
    let cannot = |error: std::io::Error| format!("cannot ask {server}: {error}");
    let socket = towards(server).map_err(cannot)?;
    socket.set_read_timeout(Some(AGAIN_AFTER)).map_err(cannot)?;
    let question = question(name, id);
    let by = Instant::now() + limit;
    let mut last = String::from("nothing");
    let mut buffer = [0; 4096];
    while Instant::now() < by {
        let sent = socket.send(&question);
        match socket.recv(&mut buffer) {
            Ok(length) if buffer.starts_with(&id.to_be_bytes()) => {
                let reply = &buffer[..length];
                return string(reply, &question).ok_or_else(|| format!("no TXT in {reply:x?}"));
            }
            Ok(_) => last = "an answer to another question".to_owned(),
            Err(error) => last = sent.err().unwrap_or(error).to_string(),
        }
    }
    Err(format!("{server} did not answer within {limit:?}: {last}"))
}

/// Builds a recursive query for one TXT record of class IN (RFC 1035 sections 4.1, 3.2.2 and
/// 3.2.4).
fn question(name: &str, id: u16) -> Vec<u8> {
    let mut bytes = [id, 0x0100, 1, 0, 0, 0].map(u16::to_be_bytes).concat();
    for label in name.split('.') {
        bytes.extend(u8::try_from(label.len()));
        bytes.extend_from_slice(label.as_bytes());
    }
    bytes.extend([0, 0, 16, 0, 1]);
    bytes
}

/// Returns the first string of the first answer record. The record follows the echoed question, and
/// its name is a pointer into that question (section 4.1.4).
fn string(reply: &[u8], question: &[u8]) -> Option<String> {
    let record = reply.get(question.len()..)?;
    let data = record.strip_prefix(&[0xc0, 12, 0, 16, 0, 1])?.get(6..)?;
    let (length, rest) = data.split_first()?;
    let string = rest.get(..usize::from(*length))?;
    Some(String::from_utf8_lossy(string).into_owned())
}
