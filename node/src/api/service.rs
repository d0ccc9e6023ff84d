//! Dispatches each Admin request to a local handler or to the leader, and audits changes.

use std::sync::{Arc, OnceLock};

use model::planted::{self, Bug};
use proto::admin::v1;
use proto::admin::v1::admin_service_server;
use tonic::{Request, Response, Status};
use tracing::info;
use trust::Keys;

use super::audit::Audit;
use super::lists::Pages;
use super::relay::{self, remote};
use super::renumbering::Renumbering;
use super::trace::Decisions;
use super::{
    Api, Reloader, admin_state, atms, clients, commit, config, confirmed_commit, counters, drill,
    errors, events, explain, find_active, followed_log, keys, lists, own_server, parts, report,
    rotation, servers, shared_lists, tokens, top_clients, trace, traffic,
};
use crate::cluster::rpc::access::{self, Sessions};
use crate::host::ConnectionInfo;

/// The Admin service. It refuses every request until the ATM has joined its cluster.
#[derive(Clone)]
pub(crate) struct AdminService {
    api: Arc<OnceLock<Arc<Api>>>,
    sessions: Arc<Sessions>,
    pub(crate) reloader: Arc<Reloader>,
    pub(super) renumbering: Arc<Renumbering>,
}

impl AdminService {
    pub(crate) fn new(
        sessions: Arc<Sessions>,
        reloader: Reloader,
        renumbering: Renumbering,
    ) -> Self {
        Self {
            api: Arc::default(),
            sessions,
            reloader: Arc::new(reloader),
            renumbering: Arc::new(renumbering),
        }
    }

    /// Starts accepting requests.
    pub(crate) fn start(&self, api: Arc<Api>) {
        // This is called only once per process.
        let _ = self.api.set(api);
    }

    async fn change_config(
        &self,
        mut request: Request<v1::ApplyConfigRequest>,
    ) -> Result<Response<v1::ApplyConfigResponse>, Status> {
        let own_file = match relay::is_relayed(&request) {
            true => None,
            false => {
                self.reloader
                    .check_own_file(self, request.get_mut())
                    .await?
            }
        };
        self.renumber(request.get_mut()).await?;
        let api = self.api()?;
        let here = |message| config::apply_config(api, message);
        let done = relay::at_leader(&api.node, request, remote!(apply_config), here).await?;
        if let Some(file) = own_file.filter(|_| done.get_ref().version != 0) {
            self.reloader
                .note_applied(&file, done.get_ref().version)
                .await;
        }
        Ok(done)
    }

    pub(super) fn api(&self) -> Result<&Api, Status> {
        self.api.get().map(Arc::as_ref).ok_or_else(|| {
            errors::try_again(
                "an ATM that was asked does not belong to a group yet: it waits for all ATMs to \
                 start with the same configuration, for another host to release a VIP, for its own \
                 address, or to be added to a group; its log says which",
            )
        })
    }
}

#[tonic::async_trait]
impl admin_service_server::AdminService for AdminService {
    type ListConnectionsStream = Pages<v1::ListConnectionsResponse>;
    type ListStickyClientsStream = Pages<v1::ListStickyClientsResponse>;
    type FollowConnectionsStream = Pages<v1::FollowConnectionsResponse>;
    type TraceStream = Decisions;
    type ListEventsStream = Pages<v1::ListEventsResponse>;

    async fn get_status(
        &self,
        request: Request<v1::GetStatusRequest>,
    ) -> Result<Response<v1::GetStatusResponse>, Status> {
        let status = find_active::status(self.api()?, &request).await;
        status.map(Response::new)
    }

    async fn list_connections(
        &self,
        request: Request<v1::ListConnectionsRequest>,
    ) -> Result<Response<Self::ListConnectionsStream>, Status> {
        let api = self.api()?;
        let pages = match request.get_ref().local || relay::is_relayed(&request) {
            true => lists::list_connections(&api.node, request.into_inner()).await,
            false => shared_lists::merged(api, request.into_inner()).await,
        };
        pages.map(Response::new)
    }

    async fn follow_connections(
        &self,
        request: Request<v1::FollowConnectionsRequest>,
    ) -> Result<Response<Self::FollowConnectionsStream>, Status> {
        let api = self.api()?;
        let lines = match relay::is_relayed(&request) {
            true => followed_log::own(api, request.get_ref()),
            false => followed_log::merged(api, request.into_inner()).await,
        };
        lines.map(Response::new)
    }

    async fn list_top_clients(
        &self,
        request: Request<v1::ListTopClientsRequest>,
    ) -> Result<Response<v1::ListTopClientsResponse>, Status> {
        let api = self.api()?;
        let clients = match relay::is_relayed(&request) {
            true => top_clients::own(&api.node).await,
            false => top_clients::of_all_atms(api, request.into_inner()).await,
        };
        clients.map(Response::new)
    }

    async fn list_sticky_clients(
        &self,
        request: Request<v1::ListStickyClientsRequest>,
    ) -> Result<Response<Self::ListStickyClientsStream>, Status> {
        let pages = lists::list_sticky_clients(&self.api()?.node, request.into_inner())?;
        Ok(Response::new(pages))
    }

    async fn explain_server(
        &self,
        request: Request<v1::ExplainServerRequest>,
    ) -> Result<Response<v1::ExplainServerResponse>, Status> {
        let api = self.api()?;
        if request.get_ref().local {
            let own = explain::explain_server(api, request.into_inner()).await;
            return own.map(Response::new);
        }
        let here = |message| explain::explain_server(api, message);
        relay::at_leader(&api.node, request, remote!(explain_server), here).await
    }

    async fn switchover(
        &self,
        request: Request<v1::SwitchoverRequest>,
    ) -> Result<Response<v1::SwitchoverResponse>, Status> {
        let api = self.api()?;
        let audit = Audit::begin("Switchover", &request);
        let here = |message| atms::switchover(&api.node, &api.switchovers, message);
        audit.end(relay::at_leader(&api.node, request, remote!(switchover), here).await)
    }

    async fn start_drill(
        &self,
        request: Request<v1::StartDrillRequest>,
    ) -> Result<Response<v1::StartDrillResponse>, Status> {
        let api = self.api()?;
        let audit = Audit::begin("StartDrill", &request);
        let here = |message| drill::start(api, message);
        audit.end(relay::at_leader(&api.node, request, remote!(start_drill), here).await)
    }

    async fn get_config(
        &self,
        request: Request<v1::GetConfigRequest>,
    ) -> Result<Response<v1::GetConfigResponse>, Status> {
        let api = self.api()?;
        if request.get_ref().local || planted::is(Bug::StaleRead) {
            return config::show_config(&api.node, request.get_ref(), !request.get_ref().local)
                .map(Response::new);
        }
        let here = |message| async move {
            let is_confirmed = commit::await_linearizable(&api.node).await?;
            config::show_config(&api.node, &message, is_confirmed)
        };
        relay::at_leader(&api.node, request, remote!(get_config), here).await
    }

    async fn apply_config(
        &self,
        request: Request<v1::ApplyConfigRequest>,
    ) -> Result<Response<v1::ApplyConfigResponse>, Status> {
        // Keep the configuration text out of the audit log. The version history already stores it.
        let shown = v1::ApplyConfigRequest {
            source: format!("{} bytes", request.get_ref().source.len()),
            ..request.get_ref().clone()
        };
        let audit = Audit::begin_as("ApplyConfig", &request, &shown);
        audit.end(self.change_config(request).await)
    }

    async fn preview_config(
        &self,
        request: Request<v1::PreviewConfigRequest>,
    ) -> Result<Response<v1::PreviewConfigResponse>, Status> {
        let is_relayed = relay::is_relayed(&request);
        let (metadata, extensions, message) = request.into_parts();
        let mut change = v1::ApplyConfigRequest {
            dry_run: true,
            ..message.change.unwrap_or_default()
        };
        if !is_relayed {
            self.reloader.check_own_file(self, &mut change).await?;
        }
        self.renumber(&mut change).await?;
        let api = self.api()?;
        let here = |message: v1::PreviewConfigRequest| async move {
            let result = config::apply_config(api, message.change.unwrap_or_default()).await?;
            let result = Some(result);
            Ok(v1::PreviewConfigResponse { result })
        };
        let change = Some(change);
        let request =
            Request::from_parts(metadata, extensions, v1::PreviewConfigRequest { change });
        relay::at_leader(&api.node, request, remote!(preview_config), here).await
    }

    async fn add_server(
        &self,
        request: Request<v1::AddServerRequest>,
    ) -> Result<Response<v1::AddServerResponse>, Status> {
        let api = self.api()?;
        let audit = Audit::begin("AddServer", &request);
        let here = |message| servers::add(api, message);
        audit.end(relay::at_leader(&api.node, request, remote!(add_server), here).await)
    }

    async fn remove_server(
        &self,
        request: Request<v1::RemoveServerRequest>,
    ) -> Result<Response<v1::RemoveServerResponse>, Status> {
        let api = self.api()?;
        let audit = Audit::begin("RemoveServer", &request);
        let here = |message| servers::remove(api, message);
        audit.end(relay::at_leader(&api.node, request, remote!(remove_server), here).await)
    }

    async fn reload_config(
        &self,
        _request: Request<v1::ReloadConfigRequest>,
    ) -> Result<Response<v1::ReloadConfigResponse>, Status> {
        // The change is audited as a call of `apply_config`.
        self.reloader.reload(self).await.map(Response::new)
    }

    async fn confirm_config(
        &self,
        request: Request<v1::ConfirmConfigRequest>,
    ) -> Result<Response<v1::ConfirmConfigResponse>, Status> {
        let api = self.api()?;
        let audit = Audit::begin("ConfirmConfig", &request);
        let here = |message| confirmed_commit::confirm_config(&api.node, message);
        audit.end(relay::at_leader(&api.node, request, remote!(confirm_config), here).await)
    }

    async fn get_part(
        &self,
        request: Request<v1::GetPartRequest>,
    ) -> Result<Response<v1::GetPartResponse>, Status> {
        let api = self.api()?;
        let here = |message| parts::get_part(api, message);
        relay::at_leader(&api.node, request, remote!(get_part), here).await
    }

    async fn change_part(
        &self,
        request: Request<v1::ChangePartRequest>,
    ) -> Result<Response<v1::ChangePartResponse>, Status> {
        let node = &self.api()?.node;
        let audit = Audit::begin_as("ChangePart", &request, &parts::summarize(request.get_ref()));
        let here = |message| parts::change_part(node, message);
        audit.end(relay::at_leader(node, request, remote!(change_part), here).await)
    }

    async fn get_traffic(
        &self,
        request: Request<v1::GetTrafficRequest>,
    ) -> Result<Response<v1::GetTrafficResponse>, Status> {
        let forwarders = &self.api()?.forwarders;
        Ok(traffic::after(forwarders, request.get_ref().after_unix_ms).into())
    }

    async fn get_report(
        &self,
        request: Request<v1::GetReportRequest>,
    ) -> Result<Response<v1::GetReportResponse>, Status> {
        let api = self.api()?;
        let mut atms = vec![report::own_report(api).await];
        if !relay::is_relayed(&request) {
            atms.extend(report::reports_of_others(&api.node, &api.forwarders.fan_out).await);
        }
        Ok(v1::GetReportResponse { atms }.into())
    }

    async fn open_console(
        &self,
        request: Request<v1::OpenConsoleRequest>,
    ) -> Result<Response<v1::OpenConsoleResponse>, Status> {
        let caller = ConnectionInfo::find(request.extensions())?.caller.clone();
        self.api()?;
        let token = request.get_ref().token;
        let response = self.sessions.invite(caller, token)?;
        if token {
            info!(target: "audit", who = access::who(), "created an API token");
        }
        Ok(response.into())
    }

    async fn forget_atm(
        &self,
        request: Request<v1::ForgetAtmRequest>,
    ) -> Result<Response<v1::ForgetAtmResponse>, Status> {
        let api = self.api()?;
        let audit = Audit::begin("ForgetAtm", &request);
        let here = |message| atms::forget_atm(&api.node, message);
        audit.end(relay::at_leader(&api.node, request, remote!(forget_atm), here).await)
    }

    async fn revoke_key(
        &self,
        request: Request<v1::RevokeKeyRequest>,
    ) -> Result<Response<v1::RevokeKeyResponse>, Status> {
        let api = self.api()?;
        let audit = Audit::begin("RevokeKey", &request);
        let here = |message| keys::revoke_key(&api.node, message);
        audit.end(relay::at_leader(&api.node, request, remote!(revoke_key), here).await)
    }

    async fn rotate_authority(
        &self,
        request: Request<v1::RotateAuthorityRequest>,
    ) -> Result<Response<v1::RotateAuthorityResponse>, Status> {
        let rotated = rotation::rotate(self.api()?, request.into_inner()).await;
        rotated.map(Response::new)
    }

    async fn create_token(
        &self,
        request: Request<v1::CreateTokenRequest>,
    ) -> Result<Response<v1::CreateTokenResponse>, Status> {
        let node = &self.api()?.node;
        // Never return the token's secret on a relayed call. Otherwise a witness could relay a
        // request and use the token to obtain the CA.
        let keys = (!relay::is_relayed(&request)).then(|| tokens::issuing_keys(node));
        let keys = keys.transpose()?;
        let audit = Audit::begin("CreateToken", &request);
        let here = |message| tokens::create_token(node, message);
        let created = relay::at_leader(node, request, remote!(create_token), here).await;
        let mut created = audit.end(created)?;
        if let Some(authority) = keys.as_deref().and_then(Keys::authority) {
            tokens::add_secret(node, authority, created.get_mut());
        }
        Ok(created)
    }

    async fn list_tokens(
        &self,
        request: Request<v1::ListTokensRequest>,
    ) -> Result<Response<v1::ListTokensResponse>, Status> {
        let node = &self.api()?.node;
        let here = |_| tokens::list_tokens(node);
        relay::at_leader(node, request, remote!(list_tokens), here).await
    }

    async fn revoke_token(
        &self,
        request: Request<v1::RevokeTokenRequest>,
    ) -> Result<Response<v1::RevokeTokenResponse>, Status> {
        let node = &self.api()?.node;
        // Validate before auditing, so that a whole token sent as the ID is never logged.
        tokens::check_id(&request.get_ref().id)?;
        let audit = Audit::begin("RevokeToken", &request);
        let here = |message| tokens::revoke_token(node, message);
        audit.end(relay::at_leader(node, request, remote!(revoke_token), here).await)
    }

    async fn admit_host(
        &self,
        request: Request<v1::AdmitHostRequest>,
    ) -> Result<Response<v1::AdmitHostResponse>, Status> {
        let api = self.api()?;
        let audit = (!request.get_ref().dry_run).then(|| Audit::begin("AdmitHost", &request));
        let here = |message| tokens::admit_host(api, message);
        let admitted = relay::at_leader(&api.node, request, remote!(admit_host), here).await;
        if let Some(audit) = audit {
            // Keep the configuration text out of the audit log.
            let name = admitted.as_ref().map(|it| it.get_ref().name.clone().into());
            audit.end::<String>(name.map_err(Status::clone))?;
        }
        admitted
    }

    async fn set_atm_state(
        &self,
        request: Request<v1::SetAtmStateRequest>,
    ) -> Result<Response<v1::SetAtmStateResponse>, Status> {
        let api = self.api()?;
        let audit = Audit::begin("SetAtmState", &request);
        let here = |message| atms::set_atm_state(&api.node, &api.switchovers, message);
        audit.end(
            match atms::take_over_to_enable(&api.node, request.get_ref()).await {
                Ok(()) => relay::at_leader(&api.node, request, remote!(set_atm_state), here).await,
                Err(status) => Err(status),
            },
        )
    }

    async fn set_server_state(
        &self,
        request: Request<v1::SetServerStateRequest>,
    ) -> Result<Response<v1::SetServerStateResponse>, Status> {
        let api = self.api()?;
        let audit = Audit::begin("SetServerState", &request);
        let here = |message| admin_state::set_server_state(api, message);
        audit.end(relay::at_leader(&api.node, request, remote!(set_server_state), here).await)
    }

    async fn change_own_server(
        &self,
        request: Request<v1::ChangeOwnServerRequest>,
    ) -> Result<Response<v1::ChangeOwnServerResponse>, Status> {
        let api = self.api()?;
        let is_change = request.get_ref().action != 0;
        let audit = is_change.then(|| Audit::begin("ChangeOwnServer", &request));
        let here = |message| own_server::change(api, message);
        let done = relay::at_leader(&api.node, request, remote!(change_own_server), here).await;
        match audit {
            Some(audit) => audit.end(done),
            None => done,
        }
    }

    async fn block_clients(
        &self,
        request: Request<v1::BlockClientsRequest>,
    ) -> Result<Response<v1::BlockClientsResponse>, Status> {
        let api = self.api()?;
        let audit = Audit::begin("BlockClients", &request);
        let here = |message| clients::block_clients(api, message);
        audit.end(relay::at_leader(&api.node, request, remote!(block_clients), here).await)
    }

    async fn lift_ban(
        &self,
        request: Request<v1::LiftBanRequest>,
    ) -> Result<Response<v1::LiftBanResponse>, Status> {
        let api = self.api()?;
        let audit = Audit::begin("LiftBan", &request);
        let here = |message| clients::lift_ban(api, message);
        audit.end(relay::at_leader(&api.node, request, remote!(lift_ban), here).await)
    }

    async fn forget_clients(
        &self,
        request: Request<v1::ForgetClientsRequest>,
    ) -> Result<Response<v1::ForgetClientsResponse>, Status> {
        let api = self.api()?;
        let audit = Audit::begin("ForgetClients", &request);
        let here = |message| clients::forget_clients(&api.node, message);
        audit.end(relay::at_leader(&api.node, request, remote!(forget_clients), here).await)
    }

    async fn list_events(
        &self,
        request: Request<v1::ListEventsRequest>,
    ) -> Result<Response<Self::ListEventsStream>, Status> {
        let api = self.api()?;
        events::events(&api.node, &api.event_followers, request.get_ref()).map(Response::new)
    }

    async fn get_counters(
        &self,
        request: Request<v1::GetCountersRequest>,
    ) -> Result<Response<v1::GetCountersResponse>, Status> {
        let api = self.api()?;
        let counters = match request.get_ref().all_atms && !relay::is_relayed(&request) {
            true => counters::of_all_atms(api, request.get_ref()).await,
            false => counters::of_this_atm(api, request.get_ref()).await,
        };
        counters.map(Response::new)
    }

    async fn get_digest(
        &self,
        _request: Request<v1::GetDigestRequest>,
    ) -> Result<Response<v1::GetDigestResponse>, Status> {
        let api = self.api()?;
        report::digest(&api.node).await.map(Response::new)
    }

    async fn trace(
        &self,
        request: Request<v1::TraceRequest>,
    ) -> Result<Response<Self::TraceStream>, Status> {
        let api = self.api()?;
        let decisions = match request.get_ref().local || relay::is_relayed(&request) {
            true => trace::trace(&api.node, request.get_ref()).await,
            false => trace::trace_all(api, request.get_ref()).await,
        };
        decisions.map(Response::new)
    }
}
