//! Passes a local `ChangeOwnServer` call on to an ATM, with this server's certificate.

use std::error::Error as _;
use std::net::IpAddr;
use std::sync::Arc;

use proto::admin::v1::{ChangeOwnServerRequest, ChangeOwnServerResponse};
use tonic::{Response, Status};

use crate::cluster::rpc::channels::{self, Channels};
use crate::cluster_file::peer_address;
use crate::host::{Host, Keyring};

#[derive(Clone)]
pub(super) struct Relay {
    pub(super) host: Arc<dyn Host>,
    pub(super) keyring: Keyring,
    /// The peer port, which is the same on all ATMs.
    pub(super) port: u16,
}

impl Relay {
    /// Tries the `atms` in turn. Each action may be repeated, so a broken call is tried again.
    pub(super) async fn change_own_server(
        self,
        atms: Vec<IpAddr>,
        request: ChangeOwnServerRequest,
    ) -> Result<Response<ChangeOwnServerResponse>, Status> {
        if self.keyring.now().is_none() {
            return Err(Status::failed_precondition(
                "this server has no certificate: name it on an ATM, as in `atmctl server drain NAME`",
            ));
        }
        let channels = Channels::new(self.host, self.keyring);
        let mut failure = Status::unavailable("this server has no connection to an ATM");
        for atm in atms {
            let channel = channels.to_atm(&peer_address(atm, self.port), None);
            let channel = channel.map_err(|error| Status::internal(error.to_string()))?;
            let mut client = channels::admin_client(channel);
            match client.change_own_server(request.clone()).await {
                // Only a transport error has a source.
                Err(broken) if broken.source().is_some() => {
                    failure = Status::unavailable(format!("{atm}: {}", broken.message()));
                }
                reply => return reply,
            }
        }
        Err(failure)
    }
}
