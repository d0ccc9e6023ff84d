//! The replicated connection table, which maps each live connection to its server, and the sync
//! records that change it.
//!
//! Invariant: a connection keeps its server and its source port from `Open` to `Close`.

pub mod ecmp;
pub mod handover;
pub mod phase;
pub(crate) mod sharded;
pub mod shares;
pub mod source_ports;
pub mod sticky;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU16;

use crate::connections::ecmp::{EcmpChange, Outcome, Proposal, RefSet};
use crate::connections::phase::{Phase, Update};
use crate::connections::sharded::{Fnv, ShardKey, Sharded};
use crate::connections::sticky::StickyKey;
use crate::ids::{ServerId, VirtualServiceId};

/// Identifies a connection. The protocol and the VIP are implied by the virtual service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionKey {
    pub client: IpAddr,
    /// The client's port.
    pub port: u16,
    pub service: VirtualServiceId,
    /// The destination port on the VIP. A service may have several ports.
    pub vip_port: u16,
}

impl ConnectionKey {
    /// Returns a sort key that matches the table's iteration order, which is the same on every ATM.
    pub fn rank(self) -> impl Ord {
        (sharded::shard(&self), self)
    }
}

/// The server and source port assigned to a connection for its lifetime.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Binding {
    pub server: ServerId,
    /// The source port that the server sees. Set for full NAT (`source=`), which replaces the
    /// client's address and port, and for outbound connections.
    pub source_port: Option<NonZeroU16>,
}

impl From<ServerId> for Binding {
    fn from(server: ServerId) -> Self {
        Self {
            server,
            source_port: None,
        }
    }
}

/// A sync record: one change to the replicated connection table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionChange {
    /// Binds a connection to a server. Up to format level 2, it also makes a sticky client stick to
    /// that server, unless the service has a hash table.
    Open(ConnectionKey, Binding),
    /// Removes a connection that has expired, or was evicted.
    Close(ConnectionKey),
    /// Sets the phase of a connection. Any other change of its record makes it active again.
    Update(ConnectionKey, Update),
    /// Removes a sticky client's entry once `persist=` has elapsed since its last connection.
    Unstick(StickyKey),
    /// Binds a sticky client to a server, whether or not it has a connection.
    Stick(StickyKey, ServerId),
    /// Gives a sticky client a stored server unless it has one, or with `None` removes that server.
    /// Only release 0.2.0 writes this.
    ClientServer(StickyKey, Option<ServerId>),
    /// A change to a connection of an ECMP address (ADR-0037).
    Ecmp(ConnectionKey, EcmpChange),
    /// Says that no noted connection has a server that had left the service by this version of the
    /// hash tables. It needs format level 3.
    Settle(VirtualServiceId, u32),
}

/// Size of an encoded change in bytes. The size is fixed, so batches need no length prefix per
/// record.
pub const CHANGE_LEN: usize = 28;

/// The error for a stored record of an unknown kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("connection record with unknown kind {0}")]
pub struct BadRecord(pub u8);

const OPEN: u8 = 1;
const CLOSE: u8 = 2;
const UNSTICK: u8 = 3;
const STICK: u8 = 4;
const JOIN: u8 = 5;
const ADOPT: u8 = 6;
const ACQUIRE: u8 = 7;
const REPLACE: u8 = 8;
const RELEASE: u8 = 9;
const POSTPONE: u8 = 10;
const RECORD: u8 = 11;
const CONTEST: u8 = 12;
const GRANTED: u8 = 13;
const RETRY: u8 = 14;
const NO_RECORD: u8 = 15;
const REFUSED: u8 = 16;
const UPDATE: u8 = 17;
const ADD_CLIENT_SERVER: u8 = 18;
const REMOVE_CLIENT_SERVER: u8 = 19;
const SETTLE: u8 = 20;

impl ConnectionChange {
    /// Returns the affected connection, if the change is about one.
    pub const fn key(&self) -> Option<&ConnectionKey> {
        match self {
            Self::Open(key, _) | Self::Close(key) | Self::Update(key, _) | Self::Ecmp(key, _) => {
                Some(key)
            }
            Self::Unstick(_) | Self::Stick(..) | Self::ClientServer(..) | Self::Settle(..) => None,
        }
    }

    pub const fn service(&self) -> VirtualServiceId {
        match self {
            Self::Open(key, _) | Self::Close(key) | Self::Update(key, _) | Self::Ecmp(key, _) => {
                key.service
            }
            Self::Unstick(client) | Self::Stick(client, _) | Self::ClientServer(client, _) => {
                client.service
            }
            Self::Settle(service, _) => *service,
        }
    }

    /// Encodes the change as a fixed-width record.
    ///
    /// The big-endian fields and their sizes in bytes are: kind (1), users (1), server (2), service
    /// (2), client port (2), client address (16; IPv4 is mapped as in RFC 4291 §2.5.5.2), source
    /// port (2) and VIP port (2). Unused fields are zero. A [`EcmpChange`] stores a ticket in the
    /// source port field, or an epoch across the server and source port fields. An [`Update`] has
    /// its phase in place of the users, and its idle time in place of the server. `Settle` has
    /// its version in place of an IPv4 client.
    pub fn encode(&self) -> [u8; CHANGE_LEN] {
        match self {
            Self::Open(key, binding) => fields(OPEN, *binding, key),
            Self::Close(key) => fields(CLOSE, ServerId(0).into(), key),
            Self::Update(key, update) => {
                let mut bytes = fields(UPDATE, ServerId(update.idle_seconds).into(), key);
                bytes[1] = update.phase as u8;
                bytes
            }
            Self::Unstick(key) => fields(UNSTICK, ServerId(0).into(), &portless(*key)),
            Self::Stick(key, server) => fields(STICK, (*server).into(), &portless(*key)),
            Self::ClientServer(key, Some(hashed_server)) => {
                fields(ADD_CLIENT_SERVER, (*hashed_server).into(), &portless(*key))
            }
            Self::ClientServer(key, None) => {
                fields(REMOVE_CLIENT_SERVER, ServerId(0).into(), &portless(*key))
            }
            Self::Ecmp(key, change) => encode_ecmp(key, *change),
            &Self::Settle(service, version) => {
                let client = Ipv4Addr::from_bits(version).into();
                fields(
                    SETTLE,
                    ServerId(0).into(),
                    &portless(StickyKey { service, client }),
                )
            }
        }
    }

    /// Decodes a record that was written by [`encode`](Self::encode).
    pub fn decode(bytes: &[u8; CHANGE_LEN]) -> Result<Self, BadRecord> {
        let (kind, binding, key) = parse(bytes);
        match kind {
            OPEN => Ok(Self::Open(key, binding)),
            CLOSE => Ok(Self::Close(key)),
            UPDATE => {
                let (phase, idle_seconds) = (parse_phase(bytes[1])?, binding.server.0);
                Ok(Self::Update(
                    key,
                    Update {
                        phase,
                        idle_seconds,
                    },
                ))
            }
            UNSTICK => Ok(Self::Unstick(sticky(key))),
            STICK => Ok(Self::Stick(sticky(key), binding.server)),
            ADD_CLIENT_SERVER => Ok(Self::ClientServer(sticky(key), Some(binding.server))),
            REMOVE_CLIENT_SERVER => Ok(Self::ClientServer(sticky(key), None)),
            SETTLE => match key.client {
                IpAddr::V4(version) => Ok(Self::Settle(key.service, version.to_bits())),
                IpAddr::V6(_) => Err(BadRecord(kind)),
            },
            kind => Ok(Self::Ecmp(key, decode_ecmp(kind, bytes[1], binding)?)),
        }
    }
}

fn encode_ecmp(key: &ConnectionKey, change: EcmpChange) -> [u8; CHANGE_LEN] {
    let (kind, byte, server, port) = match change {
        EcmpChange::Acquire { proposal, ticket } => match proposal {
            Proposal::Join => (JOIN, 0, 0, ticket),
            Proposal::Adopt(server) => (ADOPT, 0, server.0, ticket),
            Proposal::Open(server) => (ACQUIRE, 0, server.0, ticket),
            Proposal::Replace(server) => (REPLACE, 0, server.0, ticket),
        },
        EcmpChange::Release { users, last_epoch } => {
            let [a, b, c, d] = last_epoch.to_be_bytes();
            (
                RELEASE,
                users_byte(users),
                u16::from_be_bytes([a, b]),
                u16::from_be_bytes([c, d]),
            )
        }
        EcmpChange::Postpone => (POSTPONE, 0, 0, 0),
        EcmpChange::Record(binding, users) => return with_users(RECORD, binding, users, key),
        EcmpChange::Contest => (CONTEST, 0, 0, 0),
        EcmpChange::Reply {
            slot,
            ticket,
            outcome,
        } => match outcome {
            Outcome::Granted => (GRANTED, slot, 0, ticket),
            Outcome::Retry => (RETRY, slot, 0, ticket),
            Outcome::NoRecord => (NO_RECORD, slot, 0, ticket),
            Outcome::Refused => (REFUSED, slot, 0, ticket),
        },
    };
    let (server, source_port) = (ServerId(server), NonZeroU16::new(port));
    let mut bytes = fields(
        kind,
        Binding {
            server,
            source_port,
        },
        key,
    );
    bytes[1] = byte;
    bytes
}

fn decode_ecmp(kind: u8, byte: u8, binding: Binding) -> Result<EcmpChange, BadRecord> {
    let (server, ticket) = (
        binding.server,
        binding.source_port.map_or(0, NonZeroU16::get),
    );
    let take = |proposal| EcmpChange::Acquire { proposal, ticket };
    let reply = |outcome| EcmpChange::Reply {
        slot: byte,
        ticket,
        outcome,
    };
    Ok(match kind {
        JOIN => take(Proposal::Join),
        ADOPT => take(Proposal::Adopt(server)),
        ACQUIRE => take(Proposal::Open(server)),
        REPLACE => take(Proposal::Replace(server)),
        RELEASE => EcmpChange::Release {
            users: parse_users(byte),
            last_epoch: u32::from(server.0) << 16 | u32::from(ticket),
        },
        POSTPONE => EcmpChange::Postpone,
        RECORD => EcmpChange::Record(binding, parse_users(byte)),
        CONTEST => EcmpChange::Contest,
        GRANTED => reply(Outcome::Granted),
        RETRY => reply(Outcome::Retry),
        NO_RECORD => reply(Outcome::NoRecord),
        REFUSED => reply(Outcome::Refused),
        kind => return Err(BadRecord(kind)),
    })
}

/// Encodes the users as one byte, which is zero if the address never used ECMP.
const fn users_byte(users: RefSet) -> u8 {
    users.0 ^ RefSet::EXCLUSIVE.0
}

const fn parse_users(byte: u8) -> RefSet {
    RefSet(byte ^ RefSet::EXCLUSIVE.0)
}

fn parse_phase(byte: u8) -> Result<Phase, BadRecord> {
    let phase = Phase::ALL.get(usize::from(byte));
    phase.copied().ok_or(BadRecord(UPDATE))
}

fn with_users(kind: u8, binding: Binding, users: RefSet, key: &ConnectionKey) -> [u8; CHANGE_LEN] {
    let mut bytes = fields(kind, binding, key);
    bytes[1] = users_byte(users);
    bytes
}

/// A connection or a sticky client, as stored in a snapshot.
pub(crate) enum SnapshotRecord {
    Connection(ConnectionKey, Binding, RefSet),
    Phase(ConnectionKey, Phase),
    Sticky(StickyKey, ServerId),
    ClientServer(StickyKey, ServerId),
}

impl SnapshotRecord {
    pub(crate) fn encode(&self) -> [u8; CHANGE_LEN] {
        match self {
            Self::Connection(key, binding, users) => with_users(OPEN, *binding, *users, key),
            Self::Phase(key, phase) => ConnectionChange::Update(*key, (*phase).into()).encode(),
            Self::ClientServer(key, hashed_server) => {
                ConnectionChange::ClientServer(*key, Some(*hashed_server)).encode()
            }
            Self::Sticky(key, server) => fields(STICK, (*server).into(), &portless(*key)),
        }
    }

    pub(crate) fn decode(bytes: &[u8; CHANGE_LEN]) -> Result<Self, BadRecord> {
        let (kind, binding, key) = parse(bytes);
        match kind {
            OPEN => Ok(Self::Connection(key, binding, parse_users(bytes[1]))),
            UPDATE => Ok(Self::Phase(key, parse_phase(bytes[1])?)),
            STICK => Ok(Self::Sticky(sticky(key), binding.server)),
            ADD_CLIENT_SERVER => Ok(Self::ClientServer(sticky(key), binding.server)),
            kind => Err(BadRecord(kind)),
        }
    }
}

fn fields(kind: u8, binding: Binding, key: &ConnectionKey) -> [u8; CHANGE_LEN] {
    let mut bytes = [0; CHANGE_LEN];
    bytes[0] = kind;
    bytes[2..4].copy_from_slice(&binding.server.0.to_be_bytes());
    bytes[4..6].copy_from_slice(&key.service.0.to_be_bytes());
    bytes[6..8].copy_from_slice(&key.port.to_be_bytes());
    bytes[8..24].copy_from_slice(&to_ipv6_bytes(key.client));
    let port = binding.source_port.map_or(0, NonZeroU16::get);
    bytes[24..26].copy_from_slice(&port.to_be_bytes());
    bytes[26..28].copy_from_slice(&key.vip_port.to_be_bytes());
    bytes
}

fn parse(bytes: &[u8; CHANGE_LEN]) -> (u8, Binding, ConnectionKey) {
    let word = |at: usize| u16::from_be_bytes([bytes[at], bytes[at + 1]]);
    let mut address = [0; 16];
    address.copy_from_slice(&bytes[8..24]);
    let binding = Binding {
        server: ServerId(word(2)),
        source_port: NonZeroU16::new(word(24)),
    };
    let key = ConnectionKey {
        client: Ipv6Addr::from(address).to_canonical(),
        port: word(6),
        service: VirtualServiceId(word(4)),
        vip_port: word(26),
    };
    (bytes[0], binding, key)
}

pub(crate) const fn portless(key: StickyKey) -> ConnectionKey {
    ConnectionKey {
        client: key.client,
        port: 0,
        service: key.service,
        vip_port: 0,
    }
}

pub(crate) const fn sticky(key: ConnectionKey) -> StickyKey {
    StickyKey {
        service: key.service,
        client: key.client,
    }
}

/// Converts an address to the 16-byte form used in records and hashes. IPv4 addresses are mapped to
/// IPv6.
pub(crate) const fn to_ipv6_bytes(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(v4) => v4.to_ipv6_mapped().octets(),
        IpAddr::V6(v6) => v6.octets(),
    }
}

/// The replicated connection table. Cloning is cheap, because shards are copied on write.
#[derive(Clone, Debug, Default)]
pub struct ConnectionTable {
    /// Connections of IPv4 clients, stored separately because their entries are half the size.
    bindings4: Sharded<Key4, Record>,
    bindings6: Sharded<ConnectionKey, Record>,
    /// Number of live connections per service and server. Entries are removed when they reach zero.
    counts: BTreeMap<(VirtualServiceId, ServerId), u64>,
    /// Number of live connections that have a source port, per service and server. Entries are
    /// removed when they reach zero.
    with_source_port: BTreeMap<(VirtualServiceId, ServerId), u64>,
}

/// The replicated state of one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record {
    pub binding: Binding,
    /// The leases that use the connection (ADR-0037).
    pub users: RefSet,
    pub phase: Phase,
}

const _: () = assert!(size_of::<(Key4, Record)>() == 16, "four in a cache line");

impl ConnectionTable {
    /// Returns a copy that has the connection counts but not the connections themselves.
    pub(crate) fn counts_only(&self) -> Self {
        Self {
            counts: self.counts.clone(),
            with_source_port: self.with_source_port.clone(),
            ..Self::default()
        }
    }

    pub fn len(&self) -> usize {
        self.bindings4.len() + self.bindings6.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn get(&self, key: &ConnectionKey) -> Option<Binding> {
        self.find(key).map(|it| it.binding)
    }

    /// Returns a connection's binding, and the leases that use it (ADR-0037).
    pub fn record(&self, key: &ConnectionKey) -> Option<(Binding, RefSet)> {
        self.find(key).map(|it| (it.binding, it.users))
    }

    /// Returns a connection's phase, or `Active` if it is not in the table.
    pub fn phase(&self, key: &ConnectionKey) -> Phase {
        self.find(key).map_or(Phase::Active, |it| it.phase)
    }

    /// Sets the phase of a connection, if it is in the table.
    pub(crate) fn set_phase(&mut self, key: &ConnectionKey, phase: Phase) {
        self.change(key, |record| Record { phase, ..record });
    }

    /// Replaces the users of a connection, if it is in the table, and makes it active.
    pub(crate) fn set_users(&mut self, key: &ConnectionKey, users: RefSet) {
        self.change(key, |record| Record {
            users,
            phase: Phase::Active,
            ..record
        });
    }

    /// Writes only a record that differs, because a write copies a leaf that a clone shares.
    fn change(&mut self, key: &ConnectionKey, change: impl Fn(Record) -> Record) {
        if let Some(before) = self.find(key)
            && change(before) != before
        {
            self.put(*key, change(before));
        }
    }

    fn find(&self, key: &ConnectionKey) -> Option<Record> {
        match Key4::new(key) {
            Some(key) => self.bindings4.get(&key),
            None => self.bindings6.get(key),
        }
    }

    fn put(&mut self, key: ConnectionKey, record: Record) -> Option<Record> {
        match Key4::new(&key) {
            Some(key) => self.bindings4.insert(key, record),
            None => self.bindings6.insert(key, record),
        }
    }

    /// Iterates over all connections. The order depends only on their keys.
    pub fn iter(&self) -> impl Iterator<Item = (ConnectionKey, Binding)> + '_ {
        self.bindings4
            .shards()
            .zip(self.bindings6.shards())
            .flat_map(merge)
            .map(|(key, record)| (key, record.binding))
    }

    /// Iterates in the same order as [`iter`](Self::iter), freeing each shard once it has been
    /// read.
    pub fn into_records(self) -> impl Iterator<Item = (ConnectionKey, Record)> {
        self.bindings4
            .into_shards()
            .zip(self.bindings6.into_shards())
            .flat_map(merge)
    }

    /// Returns the keys that are in only one of the tables, or have different records.
    pub(crate) fn changed_keys(&self, other: &Self) -> impl Iterator<Item = ConnectionKey> {
        let four = self.bindings4.changed_keys(&other.bindings4);
        let six = self.bindings6.changed_keys(&other.bindings6);
        four.into_iter().map(Key4::widen).chain(six)
    }

    /// Returns the number of live connections per service and server.
    pub fn counts(&self) -> &BTreeMap<(VirtualServiceId, ServerId), u64> {
        &self.counts
    }

    /// Returns the number of live connections that have a source port, per service and server.
    pub(crate) fn with_source_port(&self) -> &BTreeMap<(VirtualServiceId, ServerId), u64> {
        &self.with_source_port
    }

    /// Inserts a connection. The key must not be in the table yet.
    pub(crate) fn insert(&mut self, key: ConnectionKey, binding: Binding) {
        let record = Record {
            binding,
            users: RefSet::EXCLUSIVE,
            phase: Phase::Active,
        };
        let old = self.put(key, record);
        debug_assert_eq!(old, None, "a connection keeps its server");
        let pair = (key.service, binding.server);
        *self.counts.entry(pair).or_default() += 1;
        if binding.source_port.is_some() {
            *self.with_source_port.entry(pair).or_default() += 1;
        }
    }

    /// Removes a connection and returns its binding, if it was in the table.
    pub(crate) fn remove(&mut self, key: &ConnectionKey) -> Option<Binding> {
        let Record { binding, .. } = match Key4::new(key) {
            Some(key) => self.bindings4.remove(&key)?,
            None => self.bindings6.remove(key)?,
        };
        let pair = (key.service, binding.server);
        count_down(&mut self.counts, pair);
        if binding.source_port.is_some() {
            count_down(&mut self.with_source_port, pair);
        }
        Some(binding)
    }
}

impl FromIterator<(ConnectionKey, Binding)> for ConnectionTable {
    /// Keeps the first binding if a key occurs more than once.
    fn from_iter<I: IntoIterator<Item = (ConnectionKey, Binding)>>(bindings: I) -> Self {
        let mut table = Self::default();
        for (key, binding) in bindings {
            if table.get(&key).is_none() {
                table.insert(key, binding);
            }
        }
        table
    }
}

impl PartialEq for ConnectionTable {
    fn eq(&self, other: &Self) -> bool {
        self.bindings4 == other.bindings4 && self.bindings6 == other.bindings6
    }
}

/// Decrements the count for `pair`, and removes the entry when it reaches zero.
pub(crate) fn count_down(
    counts: &mut BTreeMap<(VirtualServiceId, ServerId), u64>,
    pair: (VirtualServiceId, ServerId),
) {
    if let Some(count) = counts.get_mut(&pair) {
        *count -= 1;
        if *count == 0 {
            counts.remove(&pair);
        }
    }
}

/// A compact [`ConnectionKey`] for IPv4 clients. It sorts and shards like the full key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Key4(Ipv4Addr, u16, VirtualServiceId, u16);

impl Key4 {
    const fn new(key: &ConnectionKey) -> Option<Self> {
        match key.client {
            IpAddr::V4(client) => Some(Self(client, key.port, key.service, key.vip_port)),
            IpAddr::V6(_) => None,
        }
    }

    const fn widen(self) -> ConnectionKey {
        let Self(client, port, service, vip_port) = self;
        ConnectionKey {
            client: IpAddr::V4(client),
            port,
            service,
            vip_port,
        }
    }
}

/// Merges the IPv4 and IPv6 connections of one shard, in key order.
fn merge<V>(
    (four, six): (
        impl IntoIterator<Item = (Key4, V)>,
        impl IntoIterator<Item = (ConnectionKey, V)>,
    ),
) -> impl Iterator<Item = (ConnectionKey, V)> {
    four.into_iter()
        .map(|(key, record)| (key.widen(), record))
        .chain(six)
}

impl ShardKey for Key4 {
    fn feed(&self, hash: Fnv) -> Fnv {
        self.widen().feed(hash)
    }
}

impl ShardKey for ConnectionKey {
    fn feed(&self, hash: Fnv) -> Fnv {
        hash.bytes(&self.service.0.to_be_bytes())
            .bytes(&self.port.to_be_bytes())
            .bytes(&self.vip_port.to_be_bytes())
            .bytes(&to_ipv6_bytes(self.client))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(port: u16) -> ConnectionKey {
        ConnectionKey {
            client: "192.0.2.7".parse().unwrap(),
            port,
            service: VirtualServiceId(1),
            vip_port: 0x5678,
        }
    }

    #[test]
    fn a_clone_does_not_see_later_changes() {
        let mut table = ConnectionTable::default();
        let ported = Binding {
            server: ServerId(2),
            source_port: NonZeroU16::new(7),
        };
        table.insert(key(1), ServerId(1).into());
        let snapshot = table.clone();
        table.insert(key(2), ported);
        assert_eq!(table.remove(&key(1)), Some(ServerId(1).into()));
        assert_eq!(table.remove(&key(1)), None);
        assert_eq!(
            snapshot.iter().collect::<Vec<_>>(),
            [(key(1), ServerId(1).into())]
        );
        assert_eq!((table.len(), table.get(&key(2))), (1, Some(ported)));
        let counts = BTreeMap::from([((VirtualServiceId(1), ServerId(2)), 1)]);
        assert_eq!(table.counts(), &counts);
        assert_eq!(table.with_source_port(), &counts);
        table.remove(&key(2));
        assert!(table.counts().is_empty() && table.with_source_port().is_empty());
    }

    #[test]
    fn records_have_their_bytes() {
        let binding = Binding {
            server: ServerId(0x0102),
            source_port: NonZeroU16::new(0x0304),
        };
        let opened = ConnectionChange::Open(key(0x9c40), binding).encode();
        let mut expected = [0; CHANGE_LEN];
        expected[..8].copy_from_slice(&[1, 0, 1, 2, 0, 1, 0x9c, 0x40]);
        expected[18..].copy_from_slice(&[0xff, 0xff, 192, 0, 2, 7, 3, 4, 0x56, 0x78]);
        assert_eq!(opened, expected);
        let unstuck = ConnectionChange::Unstick(StickyKey {
            service: VirtualServiceId(5),
            client: "2001:db8::".parse().unwrap(),
        });
        let mut expected = [0; CHANGE_LEN];
        expected[..12].copy_from_slice(&[3, 0, 0, 0, 0, 5, 0, 0, 0x20, 1, 0x0d, 0xb8]);
        assert_eq!(unstuck.encode(), expected);
        assert_eq!(ConnectionChange::decode(&expected), Ok(unstuck));
    }

    #[test]
    fn both_have_sticky_records_but_only_logs_have_ends() {
        let stuck = SnapshotRecord::Sticky(sticky(key(0)), ServerId(1)).encode();
        let stick = ConnectionChange::Stick(sticky(key(0)), ServerId(1));
        assert_eq!(
            (ConnectionChange::decode(&stuck), stick.encode()),
            (Ok(stick), stuck)
        );
        let closed = ConnectionChange::Close(key(1)).encode();
        assert_eq!(
            SnapshotRecord::decode(&closed).err(),
            Some(BadRecord(CLOSE))
        );
    }
}
