//! Requests certificate renewals from the ATMs, for a host without the CA (ADR-0038).

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use proto::join::v1::join_service_client::JoinServiceClient;
use proto::join::v1::{RenewAtmKeyRequest, RenewServerKeyRequest};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};
use tracing::info;
use trust::{Keys, Role};

use super::channels::Channels;

/// The interval between certificate checks, and therefore between renewal attempts.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause after a renewal for a rotation, which any ATM can ask for.
const PAUSE: Duration = Duration::from_secs(1);

/// Renews the certificate whenever half of its lifetime has passed, or a rotation of the CA needs
/// it. Never returns. If no ATM renews the certificate, the keyring warns before it expires.
pub(crate) async fn keep_renewed(channels: &Channels, atms: impl Fn() -> Vec<SocketAddr>) {
    let (mut logged, mut is_behind) = (Vec::new(), false);
    loop {
        sleep(PAUSE).await;
        let learned = timeout(CHECK_INTERVAL, channels.keyring().behind()).await;
        is_behind |= learned.is_ok();
        let is_due = |keys: &Keys| {
            keys.authority().is_none() && (is_behind || keys.own.is_past_half(SystemTime::now()))
        };
        let Some(keys) = channels.keyring().now().filter(|keys| is_due(keys)) else {
            continue;
        };
        let (mut refusals, mut is_unanswered) = (Vec::new(), false);
        for atm in atms() {
            let Err(status) = renew(channels, &keys, atm).await else {
                info!(%atm, "certificate renewed");
                refusals.clear();
                is_behind = false;
                break;
            };
            is_unanswered |= status.code() != Code::FailedPrecondition;
            refusals.push(format!("{}: {}", atm.ip(), status.message()));
        }
        is_behind &= is_unanswered;
        if refusals != logged && !refusals.is_empty() {
            info!(why = refusals.join("; "), "no ATM renews the certificate");
        }
        logged = refusals;
    }
}

async fn renew(channels: &Channels, keys: &Keys, atm: SocketAddr) -> Result<(), Status> {
    let channel = channels.to_atm(&atm.to_string(), None);
    let channel = channel.map_err(|error| Status::invalid_argument(error.to_string()))?;
    let mut client = JoinServiceClient::new(channel);
    let (certificate, stage) = (keys.certificate().into(), keys.stage().0);
    let is_atm = keys.own.identity.as_ref().map(|who| who.role) == Some(Role::Peer);
    let call = async {
        if is_atm {
            let renewed = client.renew_atm_key(RenewAtmKeyRequest { certificate, stage });
            renewed.await.map(|it| it.into_inner().certificate)
        } else {
            let renewed = client.renew_server_key(RenewServerKeyRequest { certificate, stage });
            renewed.await.map(|it| it.into_inner().certificate)
        }
    };
    let renewed = timeout(CALL_TIMEOUT, call).await;
    let renewed = renewed.map_err(|_| Status::deadline_exceeded("no response"))??;
    match channels.keyring().extend(&renewed) {
        true => Ok(()),
        false => Err(Status::data_loss("its certificate does not fit this key")),
    }
}
