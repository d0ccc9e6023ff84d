//! Writes the maps of the fast path, whose contents the core decides (ADR-0065).

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering, fence};

use aya::Ebpf;
use aya::maps::{ArrayOfMaps, HashMap, IterableMap as _, Map, MapData, PerCpuArray};
use dataplane_maps::{
    Binding, COUNTERS_MAX, CYCLES_MAX, Clients, Egress, Key, Maps, NETWORKS_MAX, Note, Noting,
    PATHS_MAX, Path, PathKey, Report, Rule, TABLES_MAX, VOTERS_MAX, Voter,
};
use parking_lot::Mutex;
use zerocopy::FromBytes as _;

use crate::raw_map::RawMap;
use crate::reports::Ring;
use crate::shared::{SharedPage, TICKETS, field};
use crate::{flatten_error, take_map};

/// The slots in one value of `atm_slots`. With the kernel's header, it fills a page of memory.
pub(crate) const PAGE_SLOTS: usize = 2000;
const PAGES: u16 = 33;
/// The sizes of the rings in bytes. They hold 16,383 reports and 6,553 notes.
const RING_LEN: u32 = 1 << 20;
const NOTES_LEN: u32 = 1 << 19;

/// The name and the number of entries of each map. As many networks may be out of date as are in
/// effect.
pub(crate) const SIZES: [(&str, u32); 7] = [
    ("atm_counters", COUNTERS_MAX as u32),
    ("atm_paths", PATHS_MAX),
    ("atm_rules", 2 * NETWORKS_MAX),
    ("atm_routes", 2 * NETWORKS_MAX),
    (
        "atm_slots",
        TABLES_MAX as u32 * PAGES as u32 + CYCLES_MAX as u32,
    ),
    ("atm_reports", RING_LEN),
    ("atm_notes", NOTES_LEN),
];

/// `BPF_F_NO_PREALLOC`, as in the definition of `atm_bindings`.
const NO_PREALLOC: u32 = 1;
/// The bindings that one call removes, which takes about 200 µs.
const CLEAR_SLICE: u32 = 1024;

type BindingMap = HashMap<MapData, [u8; size_of::<Key>()], [u8; size_of::<Binding>()]>;

/// The maps by which the kernel forwards.
pub struct FastPath {
    shared: Arc<SharedPage>,
    /// The array in which the programs find the current map of bindings.
    current: Mutex<ArrayOfMaps<MapData, BindingMap>>,
    bindings: Mutex<Bindings>,
    paths: RawMap<PathKey, Path>,
    rules: RawMap<Clients, Rule>,
    routes: RawMap<Clients, Egress>,
    /// Keyed by a table and a page.
    slots: RawMap<[u16; 2], [u16; PAGE_SLOTS]>,
    counters: PerCpuArray<MapData, [u64; 3]>,
    ring: Ring,
    notes: Ring,
    /// See [`Kernel`](crate::Kernel).
    ahead: i64,
}

struct Bindings {
    map: RawMap<Key, Binding>,
    max: u32,
    /// Set from the start of a replacement, and from its end, until the core knows of it.
    is_replacing: bool,
    is_replaced: bool,
    /// The bucket at which clearing continues.
    cursor: u32,
    /// The last value of `version` that was not 0.
    version: u64,
}

impl FastPath {
    /// Takes the maps from an object that was loaded with [`SIZES`].
    pub(crate) fn new(object: &mut Ebpf, shared: Arc<SharedPage>, ahead: i64) -> io::Result<Self> {
        let rings = ["atm_reports", "atm_notes"].map(|name| object.take_map(name));
        let [Some(Map::RingBuf(ring)), Some(Map::RingBuf(notes))] = rings else {
            return Err(io::ErrorKind::NotFound.into());
        };
        let random = || getrandom::u64().map_err(|error| io::Error::other(error.to_string()));
        shared.store_all(field!(key), &[random()?, random()?]);
        // These stay in the object, because its programs refer to their descriptors.
        let data = |name| match object.map(name) {
            Some(Map::HashMap(map) | Map::LpmTrie(map)) => Ok(map),
            _ => Err(io::Error::from(io::ErrorKind::NotFound)),
        };
        let unused = BindingMap::create(1, NO_PREALLOC).map_err(flatten_error)?;
        let maps = Self {
            bindings: Mutex::new(Bindings {
                map: RawMap::new(unused.map())?,
                max: 0,
                is_replacing: false,
                is_replaced: false,
                cursor: 0,
                version: 0,
            }),
            paths: RawMap::new(data("atm_paths")?)?,
            rules: RawMap::new(data("atm_rules")?)?,
            routes: RawMap::new(data("atm_routes")?)?,
            slots: RawMap::new(data("atm_slots")?)?,
            ring: Ring::new(ring, RING_LEN)?,
            notes: Ring::new(notes, NOTES_LEN)?,
            current: Mutex::new(take_map(object, "atm_bindings")?),
            counters: take_map(object, "atm_counters")?,
            shared,
            ahead,
        };
        maps.enable(None);
        Ok(maps)
    }

    /// Returns the key with which this kernel accepts and echoes notes. It ends with the process,
    /// as the notes do.
    pub fn echo_key(&self) -> [u64; 2] {
        [0, 1].map(|at| self.shared.load(field!(key) + at))
    }

    fn ticket(&self, ticket: u64) -> &AtomicU64 {
        let at = usize::try_from(ticket % u64::from(TICKETS)).unwrap_or(0);
        self.shared.word(field!(tickets) + at)
    }

    fn turn(&self, table: u16) -> &AtomicU64 {
        let at = usize::from(table % CYCLES_MAX);
        self.shared.word(field!(turns) + at)
    }

    pub fn bindings_max(&self) -> u32 {
        self.bindings.lock().max
    }

    /// Replaces the map of bindings with an empty one of capacity `max`.
    ///
    /// This blocks for tens of milliseconds, but does not delay other calls. On an error, the old
    /// map stays in use.
    pub fn resize(&self, max: u32) -> io::Result<()> {
        let mut current = self.current.lock();
        let map = BindingMap::create(max.max(1), NO_PREALLOC).map_err(flatten_error)?;
        let raw = RawMap::new(map.map())?;
        // The kernel would take every connection that the new map lacks for a new one.
        self.bindings.lock().is_replacing = true;
        self.set_reporting(false);
        // The system call waits until the old map is no longer in use.
        let switched = current.set(0, &map, 0).map_err(flatten_error);
        let bindings = &mut *self.bindings.lock();
        (bindings.is_replacing, bindings.is_replaced) = (false, true);
        switched?;
        let _old = std::mem::replace(&mut bindings.map, raw);
        (bindings.max, bindings.cursor) = (max, 0);
        Ok(())
    }

    /// Returns when the kernel last forwarded a packet of a quiet binding, if ever.
    pub fn last_use(&self, key: &Key) -> Option<u64> {
        let machine: u64 = self.bindings.lock().map.read(key)?;
        (machine != 0).then(|| machine.saturating_add_signed(self.ahead))
    }

    /// Returns the frames, IP packets and bytes that the paths with this counter have carried.
    pub fn forwarded(&self, counter: u16) -> [u64; 3] {
        let by_cpu = self.counters.get(&counter.into(), 0);
        by_cpu.map_or([0; 3], |by_cpu| {
            [0, 1, 2].map(|at| by_cpu.iter().map(|counts| counts[at]).sum())
        })
    }

    /// Returns the ring of reports, which is readable when it is not empty.
    pub fn reports(&self) -> BorrowedFd<'_> {
        self.ring.fd()
    }

    /// Asks for one wake-up through [`reports`](Self::reports): at the next report if `at_once` is
    /// set, and otherwise when the ring is half full.
    pub fn request_wake_up(&self, at_once: bool) {
        let bytes = if at_once { 1 } else { RING_LEN / 2 };
        self.shared.store(field!(wake_at), bytes.into());
        fence(Ordering::SeqCst);
    }

    /// Empties all maps, for the next test. Returns how many bindings there were.
    pub fn reset(&self) -> usize {
        self.enable(None);
        self.set_reporting(false);
        self.set_noting(None);
        self.read_reports(|_, noting| noting.into_iter().for_each(|it| _ = self.cancel(it.ticket)));
        self.read_notes(|_| ());
        self.take_unreported();
        self.paths.clear();
        self.rules.clear();
        self.routes.clear();
        self.slots.clear();
        self.bindings.lock().map.clear()
    }
}

impl Maps for FastPath {
    fn enable(&self, epoch: Option<u64>) {
        let epoch = epoch.unwrap_or(u64::MAX);
        self.shared.store(field!(bindings_epoch), epoch);
    }

    fn set_reporting(&self, is_on: bool) {
        let bindings = &mut *self.bindings.lock();
        bindings.version += 1;
        let is_on = is_on && !bindings.is_replacing && !bindings.is_replaced;
        let version = if is_on { bindings.version } else { 0 };
        self.shared.store(field!(version), version);
        fence(Ordering::SeqCst);
    }

    fn set_scopes(&self, rules: u32, routes: u32) {
        self.shared.store(field!(rules_scope), rules.into());
        self.shared.store(field!(routes_scope), routes.into());
    }

    fn set_mac(&self, iface: u8, [a, b, c, d, e, f]: [u8; 6]) {
        let mac = u64::from_ne_bytes([a, b, c, d, e, f, 0, 0]);
        self.shared.store(field!(macs) + usize::from(iface), mac);
    }

    fn write_bindings(&self, keys: &[Key], bindings: &[Binding]) -> Vec<usize> {
        self.bindings.lock().map.write(keys, bindings)
    }

    fn remove_bindings(&self, keys: &[Key]) {
        self.bindings.lock().map.remove(keys);
    }

    fn clear_some_bindings(&self) -> bool {
        let bindings = &mut *self.bindings.lock();
        let next = bindings.map.clear_some(bindings.cursor, CLEAR_SLICE);
        bindings.cursor = next.unwrap_or(0);
        next.is_none()
    }

    fn take_replaced(&self) -> bool {
        std::mem::take(&mut self.bindings.lock().is_replaced)
    }

    fn set_path(&self, key: &PathKey, path: Option<&Path>) -> bool {
        self.paths.set(key, path)
    }

    fn set_rule(&self, key: &Clients, rule: Option<&Rule>) -> bool {
        self.rules.set(key, rule)
    }

    fn set_route(&self, key: &Clients, route: Option<&Egress>) -> bool {
        self.routes.set(key, route)
    }

    fn set_slots(&self, table: u16, servers: Option<&[u16]>) -> bool {
        let keys = Vec::from_iter((0..PAGES).map(|page| [table, page]));
        if let Some(servers) = servers {
            if table >= TABLES_MAX {
                self.turn(table).store(0, Ordering::Relaxed);
            }
            let mut pages = vec![[0; PAGE_SLOTS]; servers.len().div_ceil(PAGE_SLOTS)];
            pages.as_flattened_mut()[..servers.len()].copy_from_slice(servers);
            if self.slots.write(&keys[..pages.len()], &pages).is_empty() {
                return true;
            }
        }
        self.slots.remove(&keys);
        servers.is_none()
    }

    fn skip_turn(&self, table: u16) {
        self.turn(table).fetch_add(1, Ordering::Relaxed);
    }

    fn set_load(&self, at: u16, server: u16, weight: u16, connections: u32) {
        let load = u64::from(connections) << 32 | u64::from(server) << 16 | u64::from(weight);
        self.shared.store(field!(loads) + usize::from(at), load);
    }

    fn set_voters(&self, voters: &[Voter]) {
        let all: [Voter; VOTERS_MAX] =
            std::array::from_fn(|at| voters.get(at).copied().unwrap_or_default());
        let words: [u64; VOTERS_MAX * size_of::<Voter>() / 8] = zerocopy::transmute!(all);
        self.shared.store_all(field!(voters), &words);
    }

    fn set_noting(&self, voters: Option<usize>) {
        let hops = voters.map_or(0, |count| count as u64 + 1);
        if self.shared.load(field!(hops)) != hops {
            self.shared.store(field!(hops), hops);
        }
    }

    fn set_stamp(&self, stamp: [u64; 3]) {
        self.shared.store_all(field!(stamp), &stamp);
        fence(Ordering::SeqCst);
    }

    fn is_waiting(&self, ticket: u64) -> bool {
        self.ticket(ticket).load(Ordering::SeqCst) == ticket
    }

    fn cancel(&self, ticket: u64) -> bool {
        let order = Ordering::SeqCst;
        let cleared = self
            .ticket(ticket)
            .compare_exchange(ticket, 0, order, order);
        cleared.is_ok()
    }

    fn read_notes(&self, mut each: impl FnMut(&Note)) {
        self.notes
            .read(|bytes| Note::read_from_bytes(bytes).iter().for_each(&mut each));
    }

    fn read_reports(&self, mut each: impl FnMut(&Report, Option<&Noting>)) -> usize {
        self.ring.read(|bytes| {
            if let Ok((report, rest)) = Report::read_from_prefix(bytes) {
                each(&report, Noting::read_from_bytes(rest).ok().as_ref());
            }
        })
    }

    fn take_unreported(&self) -> Vec<u16> {
        let take = |at: usize| match self.shared.word(at).load(Ordering::SeqCst) {
            0 => 0,
            _ => self.shared.word(at).swap(0, Ordering::SeqCst),
        };
        if take(field!(has_unreported)) == 0 {
            return Vec::new();
        }
        let words = (0..=u16::MAX / 64).map(|at| (at, take(field!(unreported) + usize::from(at))));
        let services = words.filter(|(_, bits)| *bits != 0).flat_map(|(at, bits)| {
            let set = (0..64).filter(move |bit| bits >> bit & 1 == 1);
            set.map(move |bit| at * 64 + bit)
        });
        services.collect()
    }
}
