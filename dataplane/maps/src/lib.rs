//! The interface between the core, which fills the maps of the fast path, and the kernel, which
//! forwards by them (ADR-0065).

mod layout;

pub use layout::{
    Action, Address, Binding, Choice, Clients, Egress, Flow, Key, Mode, Note, Noting, Path,
    PathKey, Port, Report, Right, Rule, Voter, address,
};

/// The most paths, counters, tables of slots, and networks with a rule or a route.
pub const PATHS_MAX: u32 = 1 << 16;
pub const COUNTERS_MAX: u16 = 1 << 15;
pub const TABLES_MAX: u16 = 1900;
pub const NETWORKS_MAX: u32 = 1 << 16;
/// The most cycles of turns, whose tables follow the others, and the most turns in each.
pub const CYCLES_MAX: u16 = 1024;
pub const TURNS_MAX: u16 = 2000;
/// The most loads in all, and in one rule.
pub const LOADS_MAX: u16 = 2048;
pub const RULE_LOADS_MAX: u16 = 64;
pub const VOTERS_MAX: usize = 4;

/// The kernel's maps. A method that writes returns `false` if the kernel has no room or memory. It
/// has then removed the key.
pub trait Maps {
    /// Lets the kernel forward while the lease has this epoch, or not at all.
    fn enable(&self, epoch: Option<u64>);

    /// Says whether the kernel may forward packets that it must report, and so open connections.
    /// Either way, the next [`read_reports`](Self::read_reports) has all that were decided so far.
    fn set_reporting(&self, is_on: bool);

    /// Sets the [`Clients::scope`] of the rules and of the routes that are in effect.
    fn set_scopes(&self, rules: u32, routes: u32);

    fn set_mac(&self, iface: u8, mac: [u8; 6]);

    /// Writes one binding for each key, in order. Returns the keys for which that has failed.
    fn write_bindings(&self, keys: &[Key], bindings: &[Binding]) -> Vec<usize>;

    fn remove_bindings(&self, keys: &[Key]);

    /// Removes the next slice of all bindings. Returns true after the last one.
    fn clear_some_bindings(&self) -> bool;

    /// Returns whether the map of bindings has been replaced by an empty one since the last call.
    /// Reporting is off from the replacement until this has said so.
    fn take_replaced(&self) -> bool;

    fn set_path(&self, key: &PathKey, path: Option<&Path>) -> bool;

    fn set_rule(&self, key: &Clients, rule: Option<&Rule>) -> bool;

    fn set_route(&self, key: &Clients, route: Option<&Egress>) -> bool;

    /// Writes the server of each slot of a hash table or a cycle, or removes the table. A cycle
    /// begins with its first turn.
    fn set_slots(&self, table: u16, servers: Option<&[u16]>) -> bool;

    /// Skips a turn of a cycle, which user space has taken.
    fn skip_turn(&self, table: u16);

    fn set_load(&self, at: u16, server: u16, weight: u16, connections: u32);

    /// Sets the voters that must echo a note. No note may be under way.
    fn set_voters(&self, voters: &[Voter]);

    /// Lets the kernel write notes for this many of the voters, or not at all.
    fn set_noting(&self, voters: Option<usize>);

    /// Sets the stamp of new notes. The next [`read_reports`](Self::read_reports) has all those
    /// with an earlier one.
    fn set_stamp(&self, stamp: [u64; 3]);

    /// Returns whether the packet with this ticket still waits for its echo.
    fn is_waiting(&self, ticket: u64) -> bool;

    /// Ends a packet's wait for its echo. Returns false if the kernel has sent the packet.
    fn cancel(&self, ticket: u64) -> bool;

    /// Passes the notes that the kernel has kept since the last call to `each`, in order.
    fn read_notes(&self, each: impl FnMut(&Note));

    /// Passes all pending reports to `each`, in order, and returns their count. Waits for those
    /// that are still being written on another CPU.
    fn read_reports(&self, each: impl FnMut(&Report, Option<&Noting>)) -> usize;

    /// Returns the services that have had a first packet without a report since the last call.
    fn take_unreported(&self) -> Vec<u16>;
}
