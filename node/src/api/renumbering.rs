//! Lets `config apply` reach a cluster whose hosts all have new addresses (ADR-0019).
//!
//! Invariant: only the addresses that are dialled change before the commit. Each ATM stays the same
//! member, so the version is committed by the usual majority.

use std::net::IpAddr;
use std::sync::Arc;

use conf::Document;
use proto::admin::v1;
use tonic::Status;

use super::relay::CHANGE_TIMEOUT;
use super::{AdminService, Api};
use crate::cluster::peer::local_node::LocalNode;
use crate::cluster_file::{ClusterFile, KnownHosts};
use crate::host::Host;
use crate::timing::poll_until;

/// The parts of an ATM that exist while it still waits for its address.
pub(crate) struct Renumbering {
    pub(crate) host: Arc<dyn Host>,
    pub(crate) local: Arc<LocalNode>,
    /// The version with which this process has started.
    pub(crate) file: ClusterFile,
}

impl AdminService {
    /// Does nothing unless this host lacks the configured address of its ATM, and the request's
    /// file gives it one that it has. Then adds the ATMs' names to that file, makes them dial each
    /// other at its addresses, and waits for a majority.
    pub(super) async fn renumber(
        &self,
        request: &mut v1::ApplyConfigRequest,
    ) -> Result<(), Status> {
        let Some((before, file)) = self.plan_renumbering(&request.source).await else {
            return self.refuse_while_waiting();
        };
        request.source.clone_from(&file.source);
        if request.dry_run {
            return Ok(());
        }
        self.renumbering
            .local
            .new_addresses
            .announce(&before, &file.atms());
        self.await_majority().await
    }

    /// Returns the current addresses of the ATMs, and `source` with their names.
    async fn plan_renumbering(&self, source: &str) -> Option<(Vec<(String, IpAddr)>, ClusterFile)> {
        let Renumbering { host, local, file } = &*self.renumbering;
        let current = self
            .api()
            .ok()
            .and_then(|api| api.node.read(|state| state.current().cloned()));
        let before = current.as_ref().map_or(file.resolved(), |it| it.resolved());
        let own = host.addresses();
        let is_here = |(name, address): &(String, _)| *name == local.name && own.contains(address);
        if before.atms().iter().any(is_here) {
            return None;
        }
        let source =
            Document::parse(source, [].into())?.keep_atm_names(&before.config.atm_pool.atms, true);
        let known = KnownHosts::fallback(before.hosts.clone());
        let new = ClusterFile::parse("source", source, &known)
            .await
            .ok()?
            .file;
        new.atms().iter().any(is_here).then(|| (before.atms(), new))
    }

    /// Fails if this ATM waits for its address, and the file cannot end that.
    fn refuse_while_waiting(&self) -> Result<(), Status> {
        let Renumbering { host, local, file } = &*self.renumbering;
        let (own, mut atms) = (host.addresses(), file.atms().into_iter());
        match atms.find(|(name, address)| *name == local.name && !own.contains(address)) {
            Some((name, address)) if self.api().is_err() => {
                Err(Status::failed_precondition(format!(
                    "this host does not have {address}, and the file gives its ATM none of its \
                     addresses: if it has moved, write `AddAtm NEW-ADDRESS name={name}`"
                )))
            }
            Some(_) | None => Ok(()),
        }
    }

    async fn await_majority(&self) -> Result<(), Status> {
        let has_majority = |api: &Api| api.node.local.is_registered() && !api.node.serves_alone();
        if poll_until(CHANGE_TIMEOUT, || self.api().is_ok_and(has_majority)).await {
            return Ok(());
        }
        Err(Status::failed_precondition(
            "this ATM now uses the new addresses, but has found no majority there, so the file is \
             not applied yet: start the other ATMs, keep the `AddAtm` lines in their order and, in \
             a cluster without certificates, run this command on each ATM",
        ))
    }
}
