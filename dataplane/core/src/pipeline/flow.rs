//! Which connection a packet belongs to, also when the port has changed hands since.

use std::net::IpAddr;

use conf::Protocol;

use super::Forwarder;
use crate::DropReason;
use crate::conntrack::Flow;

impl Forwarder {
    /// The connection from a client's port to a port of a VIP, known or not. `opens`: the packet asks for a new one.
    // `super` says why.
    #[inline(always)]
    pub(super) fn flow_between(
        &mut self,
        client: (IpAddr, u16),
        vip: (IpAddr, u16),
        protocol: Protocol,
        opens: bool,
    ) -> Result<Flow, DropReason> {
        let service = self.routes.at(vip.0, protocol, vip.1);
        let service = service.and_then(|at| self.routes.service(at));
        let mut flow = service.map(|service| Flow::new(client.0, client.1, service.id, vip.1));
        if self.routes.has_former_ports() && !opens {
            flow = self.former_flow(client, vip, protocol, flow);
        }
        let flow = flow?;
        self.labels.service = Some(flow.service());
        Ok(flow)
    }

    /// A connection keeps the service that had the port when it began.
    #[cold]
    fn former_flow(
        &self,
        client: (IpAddr, u16),
        vip: (IpAddr, u16),
        protocol: Protocol,
        now: Result<Flow, DropReason>,
    ) -> Result<Flow, DropReason> {
        let is_known = |flow: &Flow| self.connections.find(*flow).is_some();
        if now.as_ref().is_ok_and(is_known) {
            return now;
        }
        let services = self.routes.formerly_at(vip.0, protocol, vip.1);
        let mut flows = services.map(|service| Flow::new(client.0, client.1, service, vip.1));
        flows.find(is_known).map_or(now, Ok)
    }
}
