//! Applies batches of connection sync records to the replicated state.

use crate::command::{Refusal, Response};
use crate::connections::{Binding, ConnectionChange, ConnectionKey};
use crate::holdings::AddressRole;
use crate::ids::{Epoch, ServerId};
use crate::sharing::{Proposer, SharedChange, Users};
use crate::source_ports::ServerTuple;
use crate::state::{ServerEntry, State};
use crate::sticky::StickyKey;

impl State {
    /// Applies a batch of changes in order. Refuses the whole batch unless `epoch` is current and
    /// the batch is new, and skips the changes for addresses that the proposer does not serve.
    ///
    /// A batch without a number is the active ATM's, and may change the records of any address.
    pub(crate) fn change_connections(
        &mut self,
        (epoch, batch): (Epoch, u64),
        seen: u32,
        changes: Vec<ConnectionChange>,
    ) -> Result<Response, Refusal> {
        if batch == 0 {
            self.current_ownership(epoch)?;
        } else {
            self.take_batch(epoch, batch)?;
        }
        let checks_roles = batch > 0 && self.has_node_leases();
        let mut accepted = Vec::with_capacity(changes.len());
        let mut refused = Vec::new();
        let mut not_stuck = 0_u32;
        for change in changes {
            let role = checks_roles.then(|| self.writer_role(epoch, change.service()));
            match (role, change) {
                (None | Some(Ok(AddressRole::Holder { .. })), _) => {}
                (
                    Some(Ok(AddressRole::Shared { slot, .. })),
                    ConnectionChange::Shared(key, change),
                ) => {
                    self.change_shared(Proposer { slot, seen }, key, change, &mut accepted);
                    continue;
                }
                (Some(_), ConnectionChange::Open(key, _)) => {
                    refused.push((key, Refusal::OtherRole));
                    continue;
                }
                (Some(_), _) => continue,
            }
            match change {
                ConnectionChange::Shared(key, SharedChange::Record(binding, users))
                    if batch == 0 && users != Users::NONE =>
                {
                    match self.open(key, binding) {
                        Ok(()) => {
                            self.connections.set_users(&key, users);
                            accepted.push(change);
                        }
                        Err(refusal) => refused.push((key, refusal)),
                    }
                }
                ConnectionChange::Shared(..) => {}
                ConnectionChange::Open(key, binding) => {
                    if let Err(refusal) = self.open(key, binding) {
                        refused.push((key, refusal));
                        continue;
                    }
                    accepted.push(change);
                    if let Err(client) = self.stick(key, binding) {
                        accepted.push(ConnectionChange::Unstick(client));
                        not_stuck += 1;
                    }
                }
                // Closing is idempotent, so a duplicate is not an error.
                ConnectionChange::Close(key) => {
                    self.close(&key);
                    accepted.push(change);
                }
                ConnectionChange::Unstick(client) => {
                    self.sticky.remove(&client);
                    accepted.push(change);
                }
                ConnectionChange::Stick(client, server) => {
                    let is_masked = self.sticky_key(client.service, client.client) == Some(client);
                    accepted.push(if is_masked && self.bind_client(client, server).is_ok() {
                        change
                    } else {
                        ConnectionChange::Unstick(client)
                    });
                }
            }
        }
        Ok(Response::Connections {
            accepted,
            refused,
            not_stuck,
        })
    }

    fn open(&mut self, key: ConnectionKey, binding: Binding) -> Result<(), Refusal> {
        match self.connections.get(&key) {
            Some(known) if known == binding => return Ok(()),
            Some(known) if known.server == binding.server => return Err(Refusal::OtherSourcePort),
            Some(_) => return Err(Refusal::OtherServer),
            None => {}
        }
        self.check_binding(&key, binding)?;
        if self.connections.len() >= self.connections_max() {
            return Err(Refusal::TableFull);
        }
        self.insert_connection(key, binding);
        Ok(())
    }

    /// Checks that the server, the service and its port exist, and that the source port fits.
    pub(crate) fn check_binding(
        &self,
        key: &ConnectionKey,
        binding: Binding,
    ) -> Result<(), Refusal> {
        let server = self.servers.get(&binding.server).ok_or(Refusal::Unknown)?;
        let service = self.services.get(&key.service).ok_or(Refusal::Unknown)?;
        if !service.had_port(key.vip_port) {
            return Err(Refusal::Unknown);
        }
        if !service.is_outbound() {
            self.check_source_port(server, key, binding)?;
        } else if binding.source_port.is_none() {
            return Err(Refusal::NoSourcePort);
        }
        Ok(())
    }

    /// Checks that the binding has a source port if and only if the server uses full NAT, and that
    /// the port is free.
    fn check_source_port(
        &self,
        server: &ServerEntry,
        key: &ConnectionKey,
        binding: Binding,
    ) -> Result<(), Refusal> {
        match (server.source, binding.source_port) {
            (None, None) => Ok(()),
            (None, Some(_)) => Err(Refusal::NeedlessSourcePort),
            (Some(_), None) => Err(Refusal::NoSourcePort),
            (Some(_), Some(_)) => match self.server_tuple(key, binding) {
                Some(tuple) if self.source_ports.is_taken(&tuple) => Err(Refusal::SourcePortTaken),
                Some(_) | None => Ok(()),
            },
        }
    }

    /// Inserts a connection without validating it. The key must not be in the table yet.
    pub(crate) fn insert_connection(&mut self, key: ConnectionKey, binding: Binding) {
        if let Some(tuple) = self.server_tuple(&key, binding) {
            self.source_ports.take(tuple);
        }
        self.connections.insert(key, binding);
    }

    pub(crate) fn close(&mut self, key: &ConnectionKey) {
        if let Some(binding) = self.connections.remove(key)
            && let Some(tuple) = self.server_tuple(key, binding)
        {
            self.source_ports.release(&tuple);
        }
    }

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

    /// Binds a sticky client to the server of its newest connection. Fails with the client's key if
    /// the sticky table is full or the server no longer offers the service.
    fn stick(&mut self, key: ConnectionKey, binding: Binding) -> Result<(), StickyKey> {
        let Some(client) = self.sticky_rules.key(key.service, key.client) else {
            return Ok(());
        };
        self.bind_client(client, binding.server)
    }

    fn bind_client(&mut self, client: StickyKey, server: ServerId) -> Result<(), StickyKey> {
        let has_room =
            self.sticky.get(&client).is_some() || self.sticky.len() < self.connections_max();
        if has_room && self.sticky_rules.allows(client.service, server) {
            self.sticky.set(client, server);
            Ok(())
        } else {
            self.sticky.remove(&client);
            Err(client)
        }
    }
}
