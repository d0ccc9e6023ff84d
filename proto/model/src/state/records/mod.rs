//! Applies batches of connection sync records to the replicated state.

mod ecmp;
mod handover;

use crate::command::{Refusal, Response};
use crate::config::catalog::Catalog;
use crate::connections::ecmp::{EcmpChange, RefSet};
use crate::connections::phase::{Phase, Update};
use crate::connections::shares;
use crate::connections::source_ports::{ServerTuple, SourcePorts};
use crate::connections::sticky::{StickyKey, StickyTable};
use crate::connections::{Binding, ConnectionChange, ConnectionKey, ConnectionTable};
use crate::ha::node_leases::LeaseTable;
use crate::ha::ownership::AddressRole;
use crate::hashing::HashingTable;
use crate::health::Availability;
use crate::ids::{Epoch, ServerId};
use crate::level::Level;
use crate::planted::{self, Bug};
use crate::state::State;
use crate::state::records::ecmp::Proposer;

/// The records of connections and sticky clients.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Records {
    pub(crate) connections: ConnectionTable,
    /// The five-tuples that full NAT uses. This index is derived from `connections` and is not
    /// stored in snapshots.
    pub(crate) source_ports: SourcePorts,
    pub(crate) sticky: StickyTable,
    /// See [`State::client_servers`].
    pub(crate) client_servers: StickyTable,
}

/// Edits the records, validating each change against the other tables.
pub(crate) struct RecordEditor<'a> {
    pub(crate) records: &'a mut Records,
    pub(crate) catalog: &'a Catalog,
    pub(crate) leases: &'a LeaseTable,
    pub(crate) hashing: &'a HashingTable,
    pub(crate) availability: Availability<'a>,
    /// See [`State::records_max`].
    pub(crate) records_max: usize,
    pub(crate) level: Level,
}

impl State {
    /// Applies a batch of changes in order. Refuses the whole batch if `epoch` is stale or the
    /// batch is not new. Skips changes for addresses that the proposer does not serve.
    ///
    /// Batch number 0 is reserved for the active ATM, and such a batch may change the records of
    /// any address.
    pub(crate) fn change_connections(
        &mut self,
        (epoch, batch): (Epoch, u64),
        seen: u32,
        changes: Vec<ConnectionChange>,
    ) -> Result<Response, Refusal> {
        if batch == 0 {
            self.leases.current_ownership(epoch)?;
        } else {
            self.leases.take_batch(epoch, batch)?;
        }
        let mut response = self.edit_records().apply(epoch, batch, seen, changes);
        if let Response::Connections { accepted, .. } = &mut response {
            accepted.retain(|change| {
                !matches!(*change, ConnectionChange::Settle(id, seen) if !self.settle(id, seen))
            });
        }
        Ok(response)
    }

    pub(super) fn edit_records(&mut self) -> RecordEditor<'_> {
        RecordEditor {
            records_max: self.records_max(),
            level: self.level(),
            records: &mut self.records,
            catalog: &self.catalog,
            leases: &self.leases,
            hashing: &self.hashing,
            availability: self.health.availability(&self.catalog),
        }
    }
}

impl RecordEditor<'_> {
    fn apply(
        &mut self,
        epoch: Epoch,
        batch: u64,
        seen: u32,
        changes: Vec<ConnectionChange>,
    ) -> Response {
        let checks_roles = batch > 0 && self.leases.node_lease(epoch).is_some();
        // A merge restores clients that a fork has accepted, and in another order.
        let has_shares = batch > 0 && self.level >= Level::SECOND;
        let mut accepted = Vec::with_capacity(changes.len());
        let mut refused = Vec::new();
        let mut not_stuck = 0_u32;
        for change in changes {
            let role = checks_roles.then(|| {
                self.leases
                    .writer_role(self.catalog, epoch, change.service())
            });
            match (role, change) {
                (None | Some(Ok(AddressRole::Owner { .. })), _) => {}
                (Some(Ok(AddressRole::Ecmp { slot, .. })), ConnectionChange::Ecmp(key, change)) => {
                    self.change_ecmp(Proposer { slot, seen }, key, change, &mut accepted);
                    continue;
                }
                // An ATM that shares a record sees only some of the connection's packets.
                (Some(Ok(AddressRole::Ecmp { slot, .. })), ConnectionChange::Update(key, _))
                    if self
                        .records
                        .connections
                        .record(&key)
                        .is_some_and(|(_, users)| users == RefSet::only(slot)) => {}
                (
                    Some(Ok(AddressRole::Ecmp { is_owner: true, .. })),
                    ConnectionChange::Settle(..),
                ) => {}
                (Some(_), ConnectionChange::Open(key, _)) => {
                    refused.push((key, Refusal::OtherRole));
                    continue;
                }
                (Some(_), _) => continue,
            }
            match change {
                ConnectionChange::Ecmp(key, EcmpChange::Record(binding, users))
                    if batch == 0 && users != RefSet::NONE =>
                {
                    match self.open(key, binding) {
                        Ok(()) => {
                            self.records.connections.set_users(&key, users);
                            accepted.push(change);
                        }
                        Err(refusal) => refused.push((key, refusal)),
                    }
                }
                ConnectionChange::Ecmp(..) => {}
                ConnectionChange::Open(key, binding) => {
                    if let Err(refusal) = self.open(key, binding) {
                        refused.push((key, refusal));
                        continue;
                    }
                    accepted.push(change);
                    let rules = &self.catalog.sticky_rules;
                    if let Some(client) = rules.key_to_bind(key.service, key.client, binding.server)
                        && !self.hashing.has_client_servers(key.service)
                        && (self.level < Level::THIRD || planted::is(Bug::LateRecordBinds))
                    {
                        let is_bound = self.bind_client(client, binding.server, has_shares);
                        not_stuck += u32::from(!is_bound);
                        accepted.push(match is_bound {
                            true => ConnectionChange::Stick(client, binding.server),
                            false => ConnectionChange::Unstick(client),
                        });
                    }
                }
                ConnectionChange::Settle(..) => accepted.push(change),
                // Closing is idempotent, so a duplicate is not an error.
                ConnectionChange::Close(key) => {
                    self.records.close(self.catalog, &key);
                    accepted.push(change);
                }
                ConnectionChange::Update(key, update) => accepted.extend(self.update(key, update)),
                ConnectionChange::Unstick(client) => {
                    self.records.sticky.remove(&client);
                    accepted.push(change);
                }
                ConnectionChange::Stick(client, server) => {
                    let is_masked = self.catalog.sticky_rules.key(client.service, client.client)
                        == Some(client);
                    accepted.push(
                        if is_masked && self.bind_client(client, server, has_shares) {
                            change
                        } else {
                            not_stuck += 1;
                            ConnectionChange::Unstick(client)
                        },
                    );
                }
                ConnectionChange::ClientServer(client, Some(hashed_server)) => {
                    accepted.extend(
                        self.add_client_server(client, hashed_server)
                            .then_some(change),
                    );
                }
                ConnectionChange::ClientServer(client, None) => {
                    self.records.client_servers.remove(&client);
                    accepted.push(change);
                }
            }
        }
        Response::Connections {
            accepted,
            refused,
            not_stuck,
        }
    }

    pub(super) fn open(&mut self, key: ConnectionKey, binding: Binding) -> Result<(), Refusal> {
        match self.records.connections.get(&key) {
            Some(known) if known == binding => {
                self.records.connections.set_phase(&key, Phase::Active);
                return Ok(());
            }
            Some(known) if known.server == binding.server => return Err(Refusal::OtherSourcePort),
            Some(_) => return Err(Refusal::OtherServer),
            None => {}
        }
        self.records.check_binding(self.catalog, &key, binding)?;
        if self.records.connections.len() >= self.records_max {
            return Err(Refusal::TableFull);
        }
        self.records.insert_connection(self.catalog, key, binding);
        Ok(())
    }

    /// Applies an update, and returns it for the engines. Ignores it if there is no such record.
    pub(super) fn update(
        &mut self,
        key: ConnectionKey,
        update: Update,
    ) -> Option<ConnectionChange> {
        let connections = &mut self.records.connections;
        connections
            .get(&key)
            .filter(|_| self.level >= Level::SECOND)?;
        connections.set_phase(&key, update.phase);
        Some(ConnectionChange::Update(key, update))
    }

    /// Returns false if the table is full, or if the client has a stored server. That server stays,
    /// because connections may rely on it.
    fn add_client_server(&mut self, client: StickyKey, hashed_server: ServerId) -> bool {
        let table = &mut self.records.client_servers;
        let is_added = self.hashing.has_client_servers(client.service)
            && table.get(&client).is_none()
            && table.len() < self.catalog.connections_max();
        if is_added {
            table.set(client, hashed_server);
        }
        is_added
    }

    /// Binds a sticky client to the server of its newest connection. Forgets the client and returns
    /// false if the sticky table is full for its service, or the server no longer offers that.
    fn bind_client(&mut self, client: StickyKey, server: ServerId, has_shares: bool) -> bool {
        let (table, rules) = (&self.records.sticky, &self.catalog.sticky_rules);
        let services = if has_shares { rules.services() } else { 1 };
        let (capacity, own) = (self.catalog.connections_max(), table.len_of(client.service));
        let has_room =
            table.get(&client).is_some() || table.len() < shares::limit(capacity, own, services);
        if has_room && self.catalog.sticky_rules.allows(client.service, server) {
            self.records.sticky.set(client, server);
            true
        } else {
            self.records.sticky.remove(&client);
            false
        }
    }
}

impl Records {
    /// Checks that the server, the service and its port exist. The binding must have a source port
    /// if and only if the connection needs one, and that port must be free.
    pub(crate) fn check_binding(
        &self,
        catalog: &Catalog,
        key: &ConnectionKey,
        binding: Binding,
    ) -> Result<(), Refusal> {
        let server = catalog
            .servers
            .get(&binding.server)
            .ok_or(Refusal::Unknown)?;
        let service = catalog.services.get(&key.service).ok_or(Refusal::Unknown)?;
        if !service.had_port(key.vip_port) {
            return Err(Refusal::Unknown);
        }
        let has_port = service.is_outbound() || server.source.is_some();
        match (has_port, binding.source_port) {
            (false, None) => Ok(()),
            (false, Some(_)) => Err(Refusal::NeedlessSourcePort),
            (true, None) => Err(Refusal::NoSourcePort),
            (true, Some(_)) => match catalog.server_tuple(key, binding) {
                Some(tuple) if self.source_ports.is_taken(&tuple) => Err(Refusal::SourcePortTaken),
                Some(_) | None => Ok(()),
            },
        }
    }

    /// Inserts a connection without validating it. The key must not be in the table yet.
    pub(crate) fn insert_connection(
        &mut self,
        catalog: &Catalog,
        key: ConnectionKey,
        binding: Binding,
    ) {
        if let Some(tuple) = catalog.server_tuple(&key, binding) {
            self.source_ports.take(tuple);
        }
        self.connections.insert(key, binding);
    }

    pub(crate) fn close(&mut self, catalog: &Catalog, key: &ConnectionKey) {
        if let Some(binding) = self.connections.remove(key)
            && let Some(tuple) = catalog.server_tuple(key, binding)
        {
            self.source_ports.release(&tuple);
        }
    }

    /// Returns the change that copies the record of `key` to an engine, or `Close` if the key has
    /// no record.
    pub(crate) fn record_of(&self, key: ConnectionKey) -> ConnectionChange {
        match self.connections.record(&key) {
            Some((binding, users)) => {
                ConnectionChange::Ecmp(key, EcmpChange::Record(binding, users))
            }
            None => ConnectionChange::Close(key),
        }
    }
}

impl Catalog {
    /// Returns the five-tuple that the server sees for a full-NAT connection.
    ///
    /// Returns `None` without full NAT, and for outbound connections, whose allocated port is part
    /// of their key. The result is stable for the life of the connection, because server and
    /// service IDs are not reused while connections refer to them.
    fn server_tuple(&self, key: &ConnectionKey, binding: Binding) -> Option<ServerTuple> {
        let server = self.servers.get(&binding.server)?;
        let service = self.services.get(&key.service)?;
        if service.is_outbound() {
            return None;
        }
        let (address, port) = server.endpoint(service.server_port.unwrap_or(key.vip_port));
        Some(ServerTuple {
            source: server.source?,
            source_port: binding.source_port?,
            server: address,
            protocol: service.protocol,
            port,
        })
    }
}
