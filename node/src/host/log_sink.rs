//! Writes the lines of the connection log to a file or to the journal. Any call may block.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use crate::settings::LogDestination;

const JOURNAL: &str = "/run/systemd/journal/socket";

/// The journal limits the rate of each unit and priority apart (journald.conf(5)). At the priority
/// `debug`, connections therefore cannot crowd out the daemon's own messages.
const JOURNAL_FIELDS: &[u8] = b"PRIORITY=7\nSYSLOG_IDENTIFIER=atmd-connections\nMESSAGE=";

/// Writes whole lines. Without any, it only tests the destination. The error names the place.
pub(crate) fn write(destination: &LogDestination, lines: &[u8]) -> Result<(), String> {
    let (path, written) = match destination {
        LogDestination::File(path) => (&**path, append(path, |file| file.write_all(lines))),
        LogDestination::Journal => (Path::new(JOURNAL), send(Path::new(JOURNAL), lines)),
        LogDestination::Off => return Ok(()),
    };
    written.map_err(|error| format!("{}: {error}", path.display()))
}

/// Opens the file each time, so that logrotate needs to send no signal. Undoes a write that fails,
/// because a part of a line would stop every JSON parser there.
fn append(path: &Path, write: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<()> {
    let mut options = OpenOptions::new();
    let mut file = options.append(true).create(true).mode(0o640).open(path)?;
    let len = file.metadata()?.len();
    write(&mut file).inspect_err(|_| drop(file.set_len(len)))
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
        let destination = LogDestination::File(path.clone());
        write(&destination, b"1\n").unwrap();
        fs::rename(&path, &rotated).unwrap();
        write(&destination, b"2\n3\n").unwrap();
        let texts = [rotated, path].map(|it| fs::read_to_string(it).unwrap());
        assert_eq!(texts, ["1\n", "2\n3\n"]);
    }

    #[test]
    fn a_failed_write_leaves_no_part_of_a_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let destination = LogDestination::File(file.path().into());
        write(&destination, b"1\n").unwrap();
        let fill = |file: &mut File| {
            file.write_all(b"lo")?;
            Err(io::ErrorKind::StorageFull.into())
        };
        append(file.path(), fill).unwrap_err();
        write(&destination, b"2\n").unwrap();
        assert_eq!(fs::read_to_string(file.path()).unwrap(), "1\n2\n");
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
