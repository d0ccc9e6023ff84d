//! Writes the maps with which the fast path sends segments to their hashed servers, and reads its
//! reports (ADR-0034). The core builds and interprets their contents.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{Ordering, fence};
use std::time::Duration;
use std::{io, thread};

use aya::Ebpf;
use aya::maps::lpm_trie::{Key, LpmTrie};
use aya::maps::{HashMap, Map, MapData};
use parking_lot::Mutex;

use crate::shared::{Mapping, SharedField};
use crate::{FlowEntryBytes, FlowKeyBytes, Kernel, flatten_error};

/// The bytes of a `struct report` in atm.bpf.c.
pub type ReportBytes = [u8; 40];

/// The size of the ring in bytes. It holds 21,845 reports.
pub(crate) const RING_LEN: u32 = 1 << 20;
/// The bits in a record's header (`BPF_RINGBUF_BUSY_BIT`, `BPF_RINGBUF_DISCARD_BIT`).
const BUSY: u64 = 1 << 31;
const DISCARDED: u64 = 1 << 30;
/// The size of a ring record in words, including its header.
const RECORD_WORDS: usize = 1 + size_of::<ReportBytes>() / 8;

/// See `find_client` in atm.bpf.c.
const CLIENTS: u64 = 1 << 14;

/// The prefix length and the bytes of a key of `atm_sources`.
type Network = (u32, [u8; 20]);

pub(crate) struct HashingMaps {
    keyed: Mutex<Keyed>,
    slots: Mapping,
    templates: Mapping,
    punts: Mapping,
    ring: MapData,
    /// The consumer's position. Its lock admits one reader at a time.
    consumer: Mutex<Mapping>,
    /// The producer's position.
    producer: Mapping,
    records: Mapping,
}

/// The maps that can be updated only through system calls, each with a copy of its contents.
struct Keyed {
    services: HashMap<MapData, FlowKeyBytes, u32>,
    known_services: BTreeMap<FlowKeyBytes, u32>,
    sources: LpmTrie<MapData, [u8; 20], u32>,
    known_sources: BTreeMap<Network, u32>,
    version: u64,
}

impl HashingMaps {
    /// Takes the hashing maps from an object that was loaded with these `sizes`.
    pub(crate) fn new(object: &mut Ebpf, sizes: &[(&str, u32)]) -> io::Result<Self> {
        let array = |name: &str, each: usize| {
            let size = sizes.iter().find(|(known, _)| *known == name);
            let (Some(Map::Array(map)), Some((_, len))) = (object.map(name), size) else {
                return Err(io::Error::from(io::ErrorKind::NotFound));
            };
            Mapping::new(map.fd(), 0, *len as usize * each, true)
        };
        let (slots, punts) = (array("atm_slots", 8)?, array("atm_vetoes", 8)?);
        let templates = array("atm_templates", size_of::<FlowEntryBytes>())?;
        let mut map = |name| object.take_map(name).ok_or(io::ErrorKind::NotFound);
        let Map::RingBuf(ring) = map("atm_reports")? else {
            return Err(io::ErrorKind::NotFound.into());
        };
        let page = rustix::param::page_size();
        Ok(Self {
            keyed: Mutex::new(Keyed {
                services: map("atm_services")?.try_into().map_err(flatten_error)?,
                known_services: BTreeMap::new(),
                sources: map("atm_sources")?.try_into().map_err(flatten_error)?,
                known_sources: BTreeMap::new(),
                version: 0,
            }),
            slots,
            templates,
            punts,
            consumer: Mutex::new(Mapping::new(ring.fd(), 0, page, true)?),
            producer: Mapping::new(ring.fd(), page, page, false)?,
            records: Mapping::new(ring.fd(), 2 * page, RING_LEN as usize, false)?,
            ring,
        })
    }

    /// Returns the word of the ring that lies `word` words after the byte at `position`.
    fn read(&self, position: u64, word: usize) -> u64 {
        let first = usize::try_from(position % u64::from(RING_LEN)).unwrap_or(0) / 8;
        self.records.read((first + word) % (RING_LEN as usize / 8))
    }
}

impl Kernel {
    /// Returns the report ring, which is readable when it is not empty. Returns `None` if the
    /// programs were loaded without hashing maps.
    pub fn reports(&self) -> Option<BorrowedFd<'_>> {
        Some(self.hashing.as_ref()?.ring.fd().as_fd())
    }

    /// Sets or clears a bit of the punt bitmap.
    pub fn set_punt(&self, bit: u32, is_set: bool) {
        if let Some(maps) = &self.hashing {
            let (word, mask) = (maps.punts.word(bit as usize / 64), 1 << (bit % 64));
            if is_set {
                word.fetch_or(mask, Ordering::Release);
            } else {
                word.fetch_and(!mask, Ordering::Release);
            }
        }
    }

    /// Stores words of `atm_slots` that cache sticky clients. Returns true if that has replaced
    /// any. The next [`read_reports`](Self::read_reports) then returns all reports that relied on
    /// those.
    pub fn set_clients(&self, words: &[(usize, u64)]) -> bool {
        let Some(maps) = &self.hashing else {
            return false;
        };
        let mut has_replaced = false;
        for &(at, word) in words {
            let (slot, has_template) = (maps.slots.word(at), word % CLIENTS != 0);
            let old = slot.load(Ordering::Relaxed);
            // A client without a template must not displace another one: it may be forged.
            if old != word && (has_template || old / CLIENTS == word / CLIENTS) {
                slot.store(word, Ordering::SeqCst);
                has_replaced |= old % CLIENTS != 0;
            }
        }
        let published = self.shared.field(SharedField::HashingVersion);
        if has_replaced && published.load(Ordering::Relaxed) != 0 {
            let version = &mut maps.keyed.lock().version;
            *version += 1;
            published.store(*version, Ordering::SeqCst);
            fence(Ordering::SeqCst);
        }
        has_replaced
    }

    /// Stops sending segments to their hashed servers. The next
    /// [`read_reports`](Self::read_reports) returns all remaining reports.
    pub fn withdraw_hashing_maps(&self) {
        self.store(SharedField::HashingVersion, 0);
        fence(Ordering::SeqCst);
    }

    /// Fills the hashing maps, which must have been withdrawn, and enables them. They stay
    /// withdrawn on an error, which means that the kernel has no memory.
    ///
    /// # Panics
    /// If `slots` or `templates` is longer than its map.
    pub fn publish_hashing_maps(
        &self,
        services: &BTreeMap<FlowKeyBytes, u32>,
        slots: &[u64],
        templates: &[FlowEntryBytes],
        sources: &BTreeMap<(u32, [u8; 20]), u32>,
    ) -> io::Result<()> {
        let maps = self.hashing.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        let keyed = &mut *maps.keyed.lock();
        update(&mut keyed.known_services, services, |key, value| {
            match value {
                Some(value) => keyed.services.insert(key, value, 0),
                None => keyed.services.remove(key),
            }
            .map_err(flatten_error)
        })?;
        update(&mut keyed.known_sources, sources, |(bits, bytes), value| {
            let key = Key::new(*bits, *bytes);
            match value {
                Some(value) => keyed.sources.insert(&key, value, 0),
                None => keyed.sources.remove(&key),
            }
            .map_err(flatten_error)
        })?;
        for (at, word) in slots.iter().enumerate() {
            maps.slots.word(at).store(*word, Ordering::Relaxed);
        }
        for (at, word) in templates.as_flattened().as_chunks().0.iter().enumerate() {
            let word = u64::from_ne_bytes(*word);
            maps.templates.word(at).store(word, Ordering::Relaxed);
        }
        keyed.version += 1;
        self.store(SharedField::HashingVersion, keyed.version);
        Ok(())
    }

    /// Returns a bit for each service whose segments were sent without a report since the last
    /// call.
    pub fn take_unreported(&self) -> u64 {
        let bits = self.shared.field(SharedField::Unreported);
        match bits.load(Ordering::SeqCst) {
            0 => 0,
            _ => bits.swap(0, Ordering::SeqCst),
        }
    }

    /// Passes all pending reports to `each`, in order, and returns their count. Waits for reports
    /// that are still being written on another CPU.
    pub fn read_reports(&self, mut each: impl FnMut(&ReportBytes)) -> usize {
        let Some(maps) = &self.hashing else {
            return 0;
        };
        let consumer = maps.consumer.lock();
        let (mut position, end) = (consumer.read(0), maps.producer.read(0));
        let mut count = 0;
        while position < end {
            let header = maps.read(position, 0);
            if header & BUSY != 0 {
                // Yield the CPU to the BPF program. The verifier guarantees that it terminates.
                thread::sleep(Duration::from_micros(1));
                continue;
            }
            let mut report = [0; size_of::<ReportBytes>()];
            for (word, bytes) in (1..).zip(report.as_chunks_mut().0) {
                *bytes = maps.read(position, word).to_ne_bytes();
            }
            position += 8 * RECORD_WORDS as u64;
            consumer.word(0).store(position, Ordering::Release);
            if header & DISCARDED == 0 {
                each(&report);
                count += 1;
            }
        }
        count
    }

    /// Asks for one wake-up through [`reports`](Self::reports): at the next report if `at_once` is
    /// set, and otherwise when the ring is half full.
    pub fn request_wake_up(&self, at_once: bool) {
        let bytes = if at_once { 1 } else { RING_LEN / 2 };
        self.store(SharedField::WakeAt, bytes.into());
        fence(Ordering::SeqCst);
    }
}

/// Changes a map's contents from `known` to `wanted`, calling `set` to write or remove each entry.
pub(crate) fn update<K: Copy + Ord>(
    known: &mut BTreeMap<K, u32>,
    wanted: &BTreeMap<K, u32>,
    mut set: impl FnMut(&K, Option<u32>) -> io::Result<()>,
) -> io::Result<()> {
    let keys = known.keys().copied();
    let stale: Vec<_> = keys.filter(|key| !wanted.contains_key(key)).collect();
    for key in stale {
        set(&key, None)?;
        known.remove(&key);
    }
    for (key, value) in wanted {
        if known.get(key) != Some(value) {
            set(key, Some(*value))?;
            known.insert(*key, *value);
        }
    }
    Ok(())
}
