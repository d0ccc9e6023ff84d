//! Merges the captures of an ATM's interfaces in timestamp order.

use std::io::Read;

use dataplane_core::IfaceId;

use crate::capture::{Capture, CaptureError, Captured, Resolution};

/// One capture for each interface. Only the next frame of each is kept in memory.
#[derive(Debug)]
pub struct Captures<R: Read>(Vec<Ahead<R>>);

/// A capture, and its next frame.
#[derive(Debug)]
struct Ahead<R: Read> {
    capture: Capture<R>,
    frame: Option<Captured>,
    bytes: Vec<u8>,
    ended: bool,
}

impl<R: Read> Captures<R> {
    /// Creates a merged reader. `captures` must be ordered by interface ID.
    pub fn new(captures: Vec<Capture<R>>) -> Self {
        let ahead = |capture| Ahead {
            capture,
            frame: None,
            bytes: Vec::new(),
            ended: false,
        };
        Self(captures.into_iter().map(ahead).collect())
    }

    /// Returns the finest timestamp resolution among the frames read so far.
    pub fn resolution(&self) -> Resolution {
        let mut all = self.0.iter().map(|ahead| ahead.capture.resolution());
        let is_fine = all.any(|resolution| resolution == Resolution::Nanos);
        if is_fine {
            Resolution::Nanos
        } else {
            Resolution::Micros
        }
    }

    /// Reads the earliest remaining frame into `bytes`, and returns it with its interface. Ties go
    /// to the lower interface ID. Returns `None` once all captures are exhausted.
    ///
    /// # Errors
    ///
    /// Returns the interface whose capture is unreadable. Do not call this again after an error.
    pub fn next(
        &mut self,
        bytes: &mut Vec<u8>,
    ) -> Result<Option<(IfaceId, Captured)>, (IfaceId, CaptureError)> {
        for (iface, ahead) in IfaceId::all().zip(&mut self.0) {
            if ahead.frame.is_none() && !ahead.ended {
                let read = ahead.capture.next(&mut ahead.bytes);
                ahead.frame = read.map_err(|error| (iface, error))?;
                ahead.ended = ahead.frame.is_none();
            }
        }
        let waiting = IfaceId::all().zip(&mut self.0);
        let waiting = waiting.filter_map(|(iface, ahead)| Some((iface, ahead.frame?, ahead)));
        let earliest = waiting.min_by_key(|(_, frame, _)| frame.time);
        Ok(earliest.map(|(iface, frame, ahead)| {
            std::mem::swap(bytes, &mut ahead.bytes);
            ahead.frame = None;
            (iface, frame)
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::super::CaptureWriter;
    use super::*;

    fn capture(resolution: Resolution, times: &[u64]) -> Vec<u8> {
        let mut file = Vec::new();
        let mut writer = CaptureWriter::new(&mut file, resolution).unwrap();
        for time in times {
            writer.frame(*time, &time.to_be_bytes()).unwrap();
        }
        file
    }

    #[test]
    fn frames_come_in_the_order_of_their_times() {
        let first = capture(Resolution::Micros, &[1000, 5000, 5000]);
        let second = capture(Resolution::Nanos, &[2000, 2001, 5000, 9000]);
        // This capture's second frame is truncated.
        let third = &capture(Resolution::Micros, &[7000, 7000])[..50];
        let files = [&first[..], &second, third];
        let mut captures = Captures::new(files.map(|file| Capture::new(file).unwrap()).into());
        let (mut found, mut bytes) = (Vec::new(), Vec::new());
        let end = loop {
            match captures.next(&mut bytes) {
                Ok(Some((iface, frame))) => {
                    assert_eq!(bytes, frame.time.to_be_bytes());
                    found.push((iface.0, frame.index, frame.time));
                }
                Ok(None) => break None,
                Err((iface, error)) => break Some((iface, error.to_string())),
            }
        };
        let expected = [
            (0, 1, 1000),
            (1, 1, 2000),
            (1, 2, 2001),
            (0, 2, 5000),
            (0, 3, 5000),
            (1, 3, 5000),
            (2, 1, 7000),
        ];
        assert_eq!(found, expected);
        let error = "packet 2 at offset 48: the file ends in the middle of it";
        assert_eq!(end, Some((IfaceId(2), error.to_owned())));
        assert_eq!(captures.resolution(), Resolution::Nanos);
    }
}
