//! Applies batches of connection sync records to the replicated state.

use crate::command::{Refusal, Response};
use crate::connections::{Binding, ConnectionChange, ConnectionKey};
use crate::ids::{Epoch, ServerId};
use crate::source_ports::ServerTuple;
use crate::state::{ServerEntry, State};
use crate::sticky::StickyKey;

impl State {
    /// Applies a batch of changes in order. Refuses the whole batch unless `epoch` is current.
    pub(crate) fn change_connections(
        &mut self,
        (epoch, batch): (Epoch, u64),
        _seen: u32,
        changes: Vec<ConnectionChange>,
    ) -> Result<Response, Refusal> {
        self.take_batch(epoch, batch)?;
        let mut accepted = Vec::with_capacity(changes.len());
        let mut refused = Vec::new();
        let mut not_stuck = 0_u32;
        for change in changes {
            match change {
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
        let server = self.servers.get(&binding.server).ok_or(Refusal::Unknown)?;
        let service = self.services.get(&key.service).ok_or(Refusal::Unknown)?;
        if !service.had_port(key.vip_port) {
            return Err(Refusal::Unknown);
        }
        if !service.is_outbound() {
            self.check_source_port(server, &key, binding)?;
        } else if binding.source_port.is_none() {
            return Err(Refusal::NoSourcePort);
        }
        if self.connections.len() >= self.connections_max() {
            return Err(Refusal::TableFull);
        }
        self.insert_connection(key, binding);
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

    fn close(&mut self, key: &ConnectionKey) {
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
        let (address, port) = server.endpoint(key.vip_port);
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
