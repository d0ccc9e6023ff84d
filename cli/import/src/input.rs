//! Reads the input files, and refuses characters that would be misread.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use crate::Error;

/// The maximum input size in bytes, after expanding includes and parameters. This is generous,
/// since a valid `clusterserver.conf` is at most 1 MiB.
pub(crate) const BYTES_MAX: usize = 4 << 20;

/// Returns the text of a file, or of stdin for `-`.
pub(crate) fn read(file: &Path) -> Result<String, Error> {
    // Files that were concatenated have a byte order mark at the start of each part.
    Ok(conf::decode(&read_bytes(file)?).replace("\n\u{feff}", "\n"))
}

pub(crate) fn read_bytes(file: &Path) -> Result<Vec<u8>, Error> {
    let (mut bytes, limit) = (Vec::new(), BYTES_MAX as u64 + 1);
    let length = match file == Path::new("-") {
        true => io::stdin().take(limit).read_to_end(&mut bytes),
        false => File::open(file).and_then(|open| open.take(limit).read_to_end(&mut bytes)),
    };
    let source = match length {
        Ok(..=BYTES_MAX) => return Ok(bytes),
        Ok(_) => io::Error::other("it has more than 4 MiB"),
        Err(error) => error,
    };
    Err(Error::File {
        file: file.display().to_string(),
        source,
    })
}

/// Fails if `code`, which is `line` without its comment, has a damaged or pasted character. Outside
/// of quotes, the parsers take any kind of space for a plain one.
pub(crate) fn check_characters(place: &str, line: &str, code: &str) -> Result<(), Error> {
    // If these end the lines, the first comment hides the rest of the file.
    if line.trim().contains('\r') {
        let why = "found a carriage return (U+000D); end each line with a line feed";
        return Err(Error::at(place, why));
    }
    if let Some(control) = code
        .chars()
        .find(|it| it.is_control() && !it.is_whitespace())
    {
        let remedy = match control {
            '\0' => "if the file is UTF-16 without a byte order mark, save it as UTF-8",
            _ => "remove it, with any colour codes of a terminal",
        };
        let why = format!("found U+{:04X}; {remedy}", u32::from(control));
        return Err(Error::at(place, why));
    }
    match conf::lookalikes(code).find(|it| it.is_quoted || !it.character.is_whitespace()) {
        Some(found) => Err(Error::at(place, found.to_string())),
        None => Ok(()),
    }
}
