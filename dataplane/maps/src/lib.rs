//! The interface between the core, which fills the maps of the fast path, and the kernel, which
//! forwards by them (ADR-0065).

mod layout;

pub use layout::{
    Action, Address, Binding, Choice, Clients, Egress, Flow, Key, Mode, Path, PathKey, Port,
    Report, Right, Rule, address,
};

/// The most paths, counters, tables of slots, and networks with a rule or a route.
pub const PATHS_MAX: u32 = 1 << 16;
pub const COUNTERS_MAX: u16 = 1 << 15;
pub const TABLES_MAX: u16 = 1900;
pub const NETWORKS_MAX: u32 = 1 << 16;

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

    /// Writes the server of each slot of a hash table, or removes the table.
    fn set_slots(&self, table: u16, servers: Option<&[u16]>) -> bool;

    /// Passes all pending reports to `each`, in order, and returns their count. Waits for those
    /// that are still being written on another CPU.
    fn read_reports(&self, each: impl FnMut(&Report)) -> usize;

    /// Returns the services that have had a first packet without a report since the last call.
    fn take_unreported(&self) -> Vec<u16>;
}
