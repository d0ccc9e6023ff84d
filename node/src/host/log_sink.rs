//! Writes the lines of the connection log to a file or to the journal. Any call may block.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use crate::settings::LogDestination;

const JOURNAL: &str = "/run/systemd/journal/socket";

/// The journal limits the rate of each unit and priority apart (journald.conf(5)). At the priority
/// `debug`, connections therefore cannot crowd out the daemon's own messages.
const JOURNAL_FIELDS: &[u8] = b"PRIORITY=7\nSYSLOG_IDENTIFIER=atmd-connections\nMESSAGE=";

pub(crate) struct LogSink {
    destination: LogDestination,
    /// Set if a failed write may have left a part of a line.
    is_torn: bool,
}

impl LogSink {
    pub(crate) const fn new(destination: LogDestination) -> Self {
        let is_torn = false;
        Self {
            destination,
            is_torn,
        }
    }

    /// Writes whole lines. Without any, it only tests the destination. The error names the place.
    pub(crate) fn write(&mut self, lines: &[u8]) -> Result<(), String> {
        let (path, written) = match &self.destination {
            LogDestination::File(path) => (&**path, append(path, lines, &mut self.is_torn)),
            LogDestination::Journal => (Path::new(JOURNAL), send(Path::new(JOURNAL), lines)),
            LogDestination::Off => return Ok(()),
        };
        written.map_err(|error| format!("{}: {error}", path.display()))
    }
}

/// Opens the file each time, so that logrotate needs to send no signal.
fn append(path: &Path, lines: &[u8], is_torn: &mut bool) -> io::Result<()> {
    let mut options = OpenOptions::new();
    let mut file = options.append(true).create(true).mode(0o640).open(path)?;
    if *is_torn && !lines.is_empty() {
        file.write_all(b"\n")?;
        *is_torn = false;
    }
    file.write_all(lines).inspect_err(|_| *is_torn = true)
}

/// Speaks the journal's native protocol.
fn send(path: &Path, lines: &[u8]) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    socket.connect(path)?;
    let mut lines = lines.split_inclusive(|byte| *byte == b'\n');
    lines.try_for_each(|line| socket.send(&[JOURNAL_FIELDS, line].concat()).map(drop))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_rotated_file_gets_no_further_line() {
        let directory = tempfile::tempdir().unwrap();
        let [path, rotated] = ["log", "log.1"].map(|it| directory.path().join(it));
        let mut sink = LogSink::new(LogDestination::File(path.clone()));
        sink.write(b"1\n").unwrap();
        fs::rename(&path, &rotated).unwrap();
        sink.write(b"2\n3\n").unwrap();
        let texts = [rotated, path].map(|it| fs::read_to_string(it).unwrap());
        assert_eq!(texts, ["1\n", "2\n3\n"]);
    }

    #[test]
    fn a_failed_write_spoils_no_later_line() {
        let directory = tempfile::tempdir().unwrap();
        let (path, mut is_torn) = (directory.path().join("log"), false);
        append(Path::new("/dev/full"), b"lost\n", &mut is_torn).unwrap_err();
        fs::write(&path, "lo").unwrap();
        for line in ["", "1\n", "2\n"] {
            append(&path, line.as_bytes(), &mut is_torn).unwrap();
        }
        assert_eq!(fs::read_to_string(path).unwrap(), "lo\n1\n2\n");
    }

    #[test]
    fn the_journal_gets_an_entry_for_each_line() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("socket");
        let journal = UnixDatagram::bind(&path).unwrap();
        send(&path, b"{1}\n{2}\n").unwrap();
        for line in ["{1}", "{2}"] {
            let mut entry = [0; 100];
            let len = journal.recv(&mut entry).unwrap();
            assert!(entry[..len].ends_with(format!("\nMESSAGE={line}\n").as_bytes()));
        }
    }
}
