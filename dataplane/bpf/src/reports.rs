//! Reads a ring buffer of the kernel's reports or notes. aya's reader stops at a record that is
//! still being written, whereas this one waits for it.

use std::os::fd::{AsFd as _, BorrowedFd};
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{io, thread};

use aya::maps::MapData;
use parking_lot::Mutex;
use zerocopy::IntoBytes as _;

use crate::shared::Mapping;

/// The bits in a record's header (`BPF_RINGBUF_BUSY_BIT`, `BPF_RINGBUF_DISCARD_BIT`).
const BUSY: u64 = 1 << 31;
const DISCARDED: u64 = 1 << 30;
/// The longest record, in words.
const WORDS_MAX: usize = 25;

pub(crate) struct Ring {
    map: MapData,
    /// The consumer's position. Its lock admits one reader at a time.
    consumer: Mutex<Mapping>,
    /// The producer's position.
    producer: Mapping,
    records: Mapping,
    /// The size in bytes, a power of two.
    len: u32,
}

impl Ring {
    pub(crate) fn new(map: MapData, len: u32) -> io::Result<Self> {
        let page = rustix::param::page_size();
        Ok(Self {
            consumer: Mutex::new(Mapping::new(map.fd(), 0, page, true)?),
            producer: Mapping::new(map.fd(), page, page, false)?,
            records: Mapping::new(map.fd(), 2 * page, len as usize, false)?,
            len,
            map,
        })
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.map.fd().as_fd()
    }

    pub(crate) fn read(&self, mut each: impl FnMut(&[u8])) -> usize {
        let consumer = self.consumer.lock();
        let (mut position, end) = (consumer.read(0), self.producer.read(0));
        let (mut count, mut buffer) = (0, [0; WORDS_MAX]);
        while position < end {
            let header = self.word(position, 0);
            if header & BUSY != 0 {
                // Yield the CPU to the BPF program. The verifier guarantees that it terminates.
                thread::sleep(Duration::from_micros(1));
                continue;
            }
            let count_of_words = usize::from(header.to_le_bytes()[0]) / 8;
            let words = &mut buffer[..count_of_words];
            (1..)
                .zip(&mut *words)
                .for_each(|(at, word)| *word = self.word(position, at));
            position += 8 * (1 + count_of_words) as u64;
            consumer.word(0).store(position, Ordering::Release);
            if header & DISCARDED == 0 {
                each(words.as_bytes());
                count += 1;
            }
        }
        count
    }

    /// Returns the word that lies `word` words after the byte at `position`.
    fn word(&self, position: u64, word: usize) -> u64 {
        let first = usize::try_from(position & u64::from(self.len - 1)).unwrap_or(0) / 8;
        self.records
            .read((first + word) & (self.len as usize / 8 - 1))
    }
}
