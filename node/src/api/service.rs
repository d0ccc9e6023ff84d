//! The Admin service itself: what this ATM answers, what it passes to the leader, and what it refuses.

use std::sync::{Arc, OnceLock};

use futures_util::StreamExt;
use model::planted::{self, Bug};
use proto::admin::v1;
use proto::admin::v1::admin_service_server;
use tonic::{Request, Response, Status};

use super::audit::Audit;
use super::cluster::Cluster;
use super::errors;
use super::lists::Pages;
use super::orders::EventPages;
use super::relay::{self, ASK_TIMEOUT, Client, Leadership};
use super::trace::Decisions;
use crate::host::Visit;

/// The Admin service. Until the ATM takes part in consensus every request is refused, with the reason.
#[derive(Clone, Default)]
pub(crate) struct AdminService {
    cluster: Arc<OnceLock<Arc<Cluster>>>,
}

impl AdminService {
    /// From now on requests are answered.
    pub(crate) fn start(&self, cluster: Arc<Cluster>) {
        // There is one start in the life of a process.
        let _ = self.cluster.set(cluster);
    }

    pub(crate) fn cluster(&self) -> Result<&Arc<Cluster>, Status> {
        self.cluster.get().ok_or_else(|| {
            errors::try_again("an ATM that was asked does not belong to a group yet: it waits for a majority of ATMs with the same configuration, or to be let in; its log says for whom")
        })
    }
}

#[tonic::async_trait]
impl admin_service_server::AdminService for AdminService {
    type ListConnectionsStream = Pages<v1::ListConnectionsResponse>;
    type ListStickyClientsStream = Pages<v1::ListStickyClientsResponse>;
    type TraceStream = Decisions;
    type ListEventsStream = EventPages;

    async fn get_status(
        &self,
        request: Request<v1::GetStatusRequest>,
    ) -> Result<Response<v1::GetStatusResponse>, Status> {
        let cluster = self.cluster()?;
        let hindrance = match relay::leadership(cluster) {
            Leadership::Other(leader) if !relay::is_relayed(&request) => {
                let call = leader.relay(
                    request.into_inner(),
                    ASK_TIMEOUT,
                    |mut client, request| async move { client.get_status(request).await },
                );
                match call.await {
                    Ok(reply) => return Ok(reply),
                    Err(status) => Some(format!(
                        "the leader could not be asked: {}",
                        status.message()
                    )),
                }
            }
            Leadership::Nobody => Some("the ATMs have no leader".into()),
            Leadership::Other(_) | Leadership::Mine => None,
        };
        Ok(Response::new(cluster.status(hindrance).await))
    }

    async fn list_connections(
        &self,
        request: Request<v1::ListConnectionsRequest>,
    ) -> Result<Response<Self::ListConnectionsStream>, Status> {
        let cluster = self.cluster()?;
        // Only the active ATM knows how far they are.
        if let Leadership::Other(leader) = relay::leadership(cluster)
            && !relay::is_relayed(&request)
            && !request.get_ref().local
        {
            let there = |mut client: Client, request| async move {
                let pages = client.list_connections(request).await?;
                Ok(pages.map(StreamExt::boxed))
            };
            let asked = leader.relay(request.get_ref().clone(), ASK_TIMEOUT, there);
            if let Ok(pages) = asked.await {
                return Ok(pages);
            }
        }
        let pages = Arc::clone(cluster).list_connections(request.into_inner())?;
        Ok(Response::new(pages))
    }

    async fn list_sticky_clients(
        &self,
        request: Request<v1::ListStickyClientsRequest>,
    ) -> Result<Response<Self::ListStickyClientsStream>, Status> {
        let pages = self.cluster()?.list_sticky_clients(request.into_inner())?;
        Ok(Response::new(pages))
    }

    async fn explain_server(
        &self,
        request: Request<v1::ExplainServerRequest>,
    ) -> Result<Response<v1::ExplainServerResponse>, Status> {
        let cluster = self.cluster()?;
        let there =
            |mut client: Client, request| async move { client.explain_server(request).await };
        relay::at_leader(cluster, request, there, |message| {
            cluster.explain_server(message)
        })
        .await
    }

    async fn failover(
        &self,
        request: Request<v1::FailoverRequest>,
    ) -> Result<Response<v1::FailoverResponse>, Status> {
        let cluster = self.cluster()?;
        let there = |mut client: Client, request| async move { client.failover(request).await };
        let audit = Audit::begin(&request);
        let here = |message| cluster.failover(message);
        audit.end(relay::at_leader(cluster, request, there, here).await)
    }

    async fn get_config(
        &self,
        request: Request<v1::GetConfigRequest>,
    ) -> Result<Response<v1::GetConfigResponse>, Status> {
        let cluster = self.cluster()?;
        if request.get_ref().local || planted::is(Bug::StaleRead) {
            return cluster
                .show_config(&request.into_inner())
                .map(Response::new);
        }
        let there = |mut client: Client, request| async move { client.get_config(request).await };
        relay::at_leader(cluster, request, there, |message| async move {
            cluster.up_to_date().await?;
            cluster.show_config(&message)
        })
        .await
    }

    async fn apply_config(
        &self,
        request: Request<v1::ApplyConfigRequest>,
    ) -> Result<Response<v1::ApplyConfigResponse>, Status> {
        let cluster = self.cluster()?;
        let there = |mut client: Client, request| async move { client.apply_config(request).await };
        // The history of versions has the text.
        let shown = v1::ApplyConfigRequest {
            source: format!("{} bytes", request.get_ref().source.len()),
            ..request.get_ref().clone()
        };
        let audit = Audit::begin_as(&request, &shown);
        let here = |message| cluster.apply_config(message);
        audit.end(relay::at_leader(cluster, request, there, here).await)
    }

    async fn confirm_config(
        &self,
        request: Request<v1::ConfirmConfigRequest>,
    ) -> Result<Response<v1::ConfirmConfigResponse>, Status> {
        let cluster = self.cluster()?;
        let there =
            |mut client: Client, request| async move { client.confirm_config(request).await };
        let audit = Audit::begin(&request);
        let here = |message| cluster.confirm_config(message);
        audit.end(relay::at_leader(cluster, request, there, here).await)
    }

    async fn get_traffic(
        &self,
        request: Request<v1::GetTrafficRequest>,
    ) -> Result<Response<v1::GetTrafficResponse>, Status> {
        Ok(self
            .cluster()?
            .traffic_after(request.get_ref().after_unix_ms)
            .into())
    }

    async fn get_report(
        &self,
        request: Request<v1::GetReportRequest>,
    ) -> Result<Response<v1::GetReportResponse>, Status> {
        let cluster = self.cluster()?;
        let mut atms = vec![cluster.own_report().await];
        if !relay::is_relayed(&request) {
            atms.extend(cluster.reports_of_others().await);
        }
        Ok(v1::GetReportResponse { atms }.into())
    }

    async fn open_console(
        &self,
        request: Request<v1::OpenConsoleRequest>,
    ) -> Result<Response<v1::OpenConsoleResponse>, Status> {
        let caller = Visit::find(request.extensions())?.caller.clone();
        let (link, fingerprint) = self.cluster()?.sessions.link(caller)?;
        Ok(v1::OpenConsoleResponse { link, fingerprint }.into())
    }

    async fn forget_atm(
        &self,
        request: Request<v1::ForgetAtmRequest>,
    ) -> Result<Response<v1::ForgetAtmResponse>, Status> {
        let cluster = self.cluster()?;
        let there = |mut client: Client, request| async move { client.forget_atm(request).await };
        let audit = Audit::begin(&request);
        let here = |message| cluster.forget_atm(message);
        audit.end(relay::at_leader(cluster, request, there, here).await)
    }

    async fn revoke_key(
        &self,
        request: Request<v1::RevokeKeyRequest>,
    ) -> Result<Response<v1::RevokeKeyResponse>, Status> {
        let cluster = self.cluster()?;
        let there = |mut client: Client, request| async move { client.revoke_key(request).await };
        let audit = Audit::begin(&request);
        let here = |message| cluster.revoke_key(message);
        audit.end(relay::at_leader(cluster, request, there, here).await)
    }

    async fn set_atm_state(
        &self,
        request: Request<v1::SetAtmStateRequest>,
    ) -> Result<Response<v1::SetAtmStateResponse>, Status> {
        let cluster = self.cluster()?;
        let there =
            |mut client: Client, request| async move { client.set_atm_state(request).await };
        let audit = Audit::begin(&request);
        let here = |message| cluster.set_atm_state(message);
        audit.end(relay::at_leader(cluster, request, there, here).await)
    }

    async fn set_server_state(
        &self,
        request: Request<v1::SetServerStateRequest>,
    ) -> Result<Response<v1::SetServerStateResponse>, Status> {
        let cluster = self.cluster()?;
        let there =
            |mut client: Client, request| async move { client.set_server_state(request).await };
        let audit = Audit::begin(&request);
        let here = |message| cluster.set_server_state(message);
        audit.end(relay::at_leader(cluster, request, there, here).await)
    }

    async fn block_clients(
        &self,
        request: Request<v1::BlockClientsRequest>,
    ) -> Result<Response<v1::BlockClientsResponse>, Status> {
        let cluster = self.cluster()?;
        let there =
            |mut client: Client, request| async move { client.block_clients(request).await };
        let audit = Audit::begin(&request);
        let here = |message| cluster.block_clients(message);
        audit.end(relay::at_leader(cluster, request, there, here).await)
    }

    async fn forget_clients(
        &self,
        request: Request<v1::ForgetClientsRequest>,
    ) -> Result<Response<v1::ForgetClientsResponse>, Status> {
        let cluster = self.cluster()?;
        let there =
            |mut client: Client, request| async move { client.forget_clients(request).await };
        let audit = Audit::begin(&request);
        let here = |message| cluster.forget_clients(message);
        audit.end(relay::at_leader(cluster, request, there, here).await)
    }

    async fn list_events(
        &self,
        request: Request<v1::ListEventsRequest>,
    ) -> Result<Response<Self::ListEventsStream>, Status> {
        let cluster = Arc::clone(self.cluster()?);
        cluster.events(request.get_ref()).map(Response::new)
    }

    async fn get_counters(
        &self,
        request: Request<v1::GetCountersRequest>,
    ) -> Result<Response<v1::GetCountersResponse>, Status> {
        let cluster = self.cluster()?;
        cluster.counters(request.get_ref()).await.map(Response::new)
    }

    async fn get_digest(
        &self,
        _request: Request<v1::GetDigestRequest>,
    ) -> Result<Response<v1::GetDigestResponse>, Status> {
        let cluster = self.cluster()?;
        cluster.digest().await.map(Response::new)
    }

    async fn trace(
        &self,
        request: Request<v1::TraceRequest>,
    ) -> Result<Response<Self::TraceStream>, Status> {
        let cluster = self.cluster()?;
        if request.get_ref().local {
            let decisions = Arc::clone(cluster).trace(&request.into_inner()).await?;
            return Ok(Response::new(decisions));
        }
        // The deadline of the relay is for the beginning: a stream that has begun has none.
        let there = |mut client: Client, request| async move {
            let decisions = client.trace(request).await?;
            Ok(decisions.map(StreamExt::boxed))
        };
        relay::at_leader(cluster, request, there, |message| async move {
            Arc::clone(cluster).trace(&message).await
        })
        .await
    }
}
