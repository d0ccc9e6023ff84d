//! The network and the engine of a witness, which votes and stores the log but never handles
//! packets.

use std::sync::Arc;
use std::time::Duration;

use dataplane::network::RouteTable;
use dataplane::{Clock, EngineConfig, Handle, LeaseCell, Port, StartError, SyncEvents};
use dataplane_core::{Interface, MacAddr};

use super::{IfaceView, StaticNetwork, View};

struct NullPort;

impl Port for NullPort {
    fn receive(&self) -> Option<(Vec<u8>, Duration)> {
        None
    }

    fn send(&self, _: &[u8]) {}
}

/// Returns a network state with no routes or addresses.
pub(crate) fn empty_network() -> StaticNetwork {
    StaticNetwork(View {
        ifaces: vec![IfaceView::default()],
        routes: Arc::new(RouteTable::default()),
        own: Vec::new(),
    })
}

/// Starts an engine that keeps the tables and the connections, but opens no interface.
pub(crate) fn start_engine(
    mut config: EngineConfig,
    clock: Arc<dyn Clock>,
    lease: Arc<LeaseCell>,
) -> Result<(Handle, SyncEvents), StartError> {
    let interface = Interface {
        mac: MacAddr([0; 6]),
        address: None,
        prefix_len: 32,
        address6: None,
        link_local: None,
        mtu: 1500,
    };
    config.ifaces = vec!["".into()];
    let port: Arc<dyn Port> = Arc::new(NullPort);
    let (handle, events, mut stepper) =
        dataplane::start_stepped(config, &[(interface, port)], clock, lease)?;
    tokio::spawn(async move {
        loop {
            // Each step applies only some of the pending sync records.
            while stepper.is_due() {
                if !stepper.step() {
                    return;
                }
                tokio::task::yield_now().await;
            }
            let _is_due = tokio::time::timeout(stepper.next_timer(), stepper.woken()).await;
        }
    });
    Ok((handle, events))
}

#[cfg(test)]
mod tests {
    use dataplane::{OffloadMode, PortKind};
    use dataplane_core::Limits;
    use model::connections::{ConnectionChange, ConnectionKey};
    use model::ids::{ServerId, VirtualServiceId};
    use tokio::time::Instant;

    use super::*;
    use crate::host::{Host, Linux};

    #[tokio::test(start_paused = true)]
    async fn a_witness_takes_records_as_fast_as_they_come() {
        let config = EngineConfig {
            ifaces: Vec::new(),
            port: PortKind::Ring,
            offload: OffloadMode::Off,
            has_services: true,
            limits: Limits { pending_max: 1 },
        };
        let (engine, _events) = start_engine(config, Linux.clock(), Arc::default()).unwrap();
        let open = |port| {
            let key = ConnectionKey {
                client: std::net::Ipv4Addr::LOCALHOST.into(),
                port,
                service: VirtualServiceId(1),
                vip_port: 80,
            };
            ConnectionChange::Open(key, ServerId(1).into())
        };
        let begun = Instant::now();
        engine
            .commit((0..50_000).map(open).collect())
            .await
            .unwrap();
        assert_eq!(engine.connections().await, Ok(50_000));
        assert_eq!(begun.elapsed(), Duration::ZERO);
    }
}
