//! Converts commands and state to and from their stored protobuf form. Only this module uses
//! `atm/store/v1`, so the model's types can change without changing the stored bytes.

mod command;
mod config;
mod floating;
mod hashing;
mod node_leases;
mod parts;
mod state;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::time::Duration;

use prost::Message;

use crate::access::joining::HostRole;
use crate::health::{EventKind, Role, Standing};
use conf::{
    CheckTls, ForwardingMethod, NotifyState, OnDown, Ports, Protocol, Replication, RouteKind,
    RouteScope, Scheduler,
};

/// An error from decoding a stored message.
#[derive(Debug, thiserror::Error)]
pub enum MalformedRecord {
    #[error("not a valid protobuf message of the expected type")]
    Buffer(#[from] prost::DecodeError),
    /// Re-encoding the decoded value does not reproduce the input.
    #[error("it has a field that this version does not know, or is damaged")]
    Other,
    /// A field is missing or has an invalid value.
    #[error("the field {0} is missing or wrong")]
    Field(&'static str),
}

/// A model type that has a stored protobuf form.
pub(crate) trait Stored: Sized {
    type Form: Message + Default;
    fn to_form(&self) -> Self::Form;
    fn from_form(form: Self::Form) -> Result<Self, MalformedRecord>;

    fn to_bytes(&self) -> Vec<u8> {
        self.to_form().encode_to_vec()
    }

    /// Decodes a value, and accepts it only if [`to_bytes`](Self::to_bytes) reproduces the input.
    /// Otherwise an unknown field would be dropped silently, and ATMs on different versions would
    /// diverge (P4).
    fn from_bytes(bytes: &[u8]) -> Result<Self, MalformedRecord> {
        let value = Self::from_form(Self::Form::decode(bytes)?)?;
        if value.to_bytes() == bytes {
            Ok(value)
        } else {
            Err(MalformedRecord::Other)
        }
    }
}

fn forms<T: Stored>(all: &[T]) -> Vec<T::Form> {
    all.iter().map(T::to_form).collect()
}

fn from_forms<T: Stored>(forms: Vec<T::Form>) -> Result<Vec<T>, MalformedRecord> {
    forms.into_iter().map(T::from_form).collect()
}

/// Converts a required submessage, and fails if it is missing.
fn required<T: Stored>(form: Option<T::Form>, field: &'static str) -> Result<T, MalformedRecord> {
    T::from_form(form.ok_or(MalformedRecord::Field(field))?)
}

/// Converts a stored `u32` to a narrower integer type, and fails if it is out of range.
fn narrow<T: TryFrom<u32>>(value: u32, field: &'static str) -> Result<T, MalformedRecord> {
    T::try_from(value).map_err(|_| MalformedRecord::Field(field))
}

fn port_ranges(ports: &Ports) -> Vec<store::PortRange> {
    let range = |range: RangeInclusive<u16>| store::PortRange {
        first: (*range.start()).into(),
        last: (*range.end()).into(),
    };
    ports.ranges().map(range).collect()
}

fn ports(ranges: Vec<store::PortRange>) -> Result<Ports, MalformedRecord> {
    let range = |range: store::PortRange| {
        Ok(narrow(range.first, "first port")?..=narrow(range.last, "last port")?)
    };
    ranges.into_iter().map(range).collect()
}

fn to_bytes(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(v4) => v4.octets().to_vec(),
        IpAddr::V6(v6) => v6.octets().to_vec(),
    }
}

fn address(bytes: &[u8]) -> Result<IpAddr, MalformedRecord> {
    address4(bytes)
        .map(IpAddr::V4)
        .or_else(|_| address6(bytes).map(IpAddr::V6))
}

fn address4(bytes: &[u8]) -> Result<Ipv4Addr, MalformedRecord> {
    <[u8; 4]>::try_from(bytes)
        .map(Ipv4Addr::from)
        .map_err(|_| MalformedRecord::Field("address"))
}

fn address6(bytes: &[u8]) -> Result<Ipv6Addr, MalformedRecord> {
    <[u8; 16]>::try_from(bytes)
        .map(Ipv6Addr::from)
        .map_err(|_| MalformedRecord::Field("address"))
}

/// Converts a duration to milliseconds. Durations in a configuration are whole milliseconds, so no
/// precision is lost.
fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// An enum whose variants have the same names in the model and in the stored form.
trait Named: Sized {
    fn to_number(self) -> i32;
    fn from_number(number: i32) -> Result<Self, MalformedRecord>;
}

macro_rules! named {
    ($($model:ident = $($name:ident)*;)*) => {
        $(impl Named for $model {
            fn to_number(self) -> i32 {
                match self {
                    $(Self::$name => store::$model::$name.into(),)*
                }
            }

            fn from_number(number: i32) -> Result<Self, MalformedRecord> {
                match store::$model::try_from(number) {
                    $(Ok(store::$model::$name) => Ok(Self::$name),)*
                    Ok(store::$model::Unspecified) | Err(_) => Err(MalformedRecord::Field(stringify!($model))),
                }
            }
        })*
    };
}

named! {
    Protocol = Tcp Udp;
    Scheduler = Auto Wrr Wlc Maglev Sh;
    Replication = Quorum Async None;
    OnDown = Keep Reset;
    CheckTls = None Implicit StartTls;
    ForwardingMethod = Direct Tunnel Nat;
    NotifyState = Master Backup Fault Stop;
    RouteKind = Unicast Blackhole Unreachable Prohibit;
    RouteScope = Global Link Host;
    EventKind = LeaseRevoked ServerDown ServerUp ServiceDown ServiceUp AdminStateSet AdminStateCleared ScriptStarted ScriptEnded ScriptRestarted
        ScriptRefused Active ClientsBlocked ClientsUnblocked ConfigApplied Switchover AtmForgotten
        AtmJoined AtmLeft AtmStateSet KeyRevoked ClientsForgotten ConfigConfirmed ConfigReverted
        RoleChanged WriterChanged TrackDown TrackUp RouteAnnounced RouteWithdrawn
        TokenCreated TokenRevoked TokenUsed BgpDown BgpUp AddressesMoved Drill Outage Status;
    HostRole = Atm Witness Server;
    Role = Primary Standby;
    Standing = Writer Waiting Replaced Standby;
}
