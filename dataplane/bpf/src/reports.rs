//! Reads the ring buffer in which the kernel reports packets. aya's reader stops at a record that
//! is still being written, whereas this one waits for it.

use std::os::fd::{AsFd as _, BorrowedFd};
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{io, thread};

use aya::maps::MapData;
use dataplane_maps::Report;
use parking_lot::Mutex;

use crate::shared::Mapping;

/// The size of the ring in bytes. It holds 18,724 reports.
pub(crate) const RING_LEN: u32 = 1 << 20;
/// The bits in a record's header (`BPF_RINGBUF_BUSY_BIT`, `BPF_RINGBUF_DISCARD_BIT`).
const BUSY: u64 = 1 << 31;
const DISCARDED: u64 = 1 << 30;
const REPORT_WORDS: usize = size_of::<Report>() / 8;

pub(crate) struct Ring {
    map: MapData,
    /// The consumer's position. Its lock admits one reader at a time.
    consumer: Mutex<Mapping>,
    /// The producer's position.
    producer: Mapping,
    records: Mapping,
}

impl Ring {
    pub(crate) fn new(map: MapData) -> io::Result<Self> {
        let page = rustix::param::page_size();
        Ok(Self {
            consumer: Mutex::new(Mapping::new(map.fd(), 0, page, true)?),
            producer: Mapping::new(map.fd(), page, page, false)?,
            records: Mapping::new(map.fd(), 2 * page, RING_LEN as usize, false)?,
            map,
        })
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.map.fd().as_fd()
    }

    pub(crate) fn read(&self, mut each: impl FnMut(&Report)) -> usize {
        let consumer = self.consumer.lock();
        let (mut position, end) = (consumer.read(0), self.producer.read(0));
        let mut count = 0;
        while position < end {
            let header = self.word(position, 0);
            if header & BUSY != 0 {
                // Yield the CPU to the BPF program. The verifier guarantees that it terminates.
                thread::sleep(Duration::from_micros(1));
                continue;
            }
            let words: [u64; REPORT_WORDS] = std::array::from_fn(|at| self.word(position, 1 + at));
            position += 8 * (1 + REPORT_WORDS) as u64;
            consumer.word(0).store(position, Ordering::Release);
            if header & DISCARDED == 0 {
                each(&zerocopy::transmute!(words));
                count += 1;
            }
        }
        count
    }

    /// Returns the word that lies `word` words after the byte at `position`.
    fn word(&self, position: u64, word: usize) -> u64 {
        let first = usize::try_from(position % u64::from(RING_LEN)).unwrap_or(0) / 8;
        self.records.read((first + word) % (RING_LEN as usize / 8))
    }
}
