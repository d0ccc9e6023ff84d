//! A scenario as a running cluster, with programs on its servers.

use std::net::{IpAddr, SocketAddr};
use std::sync::OnceLock;

use chaos_tests::cluster::{Cluster, ClusterError};
use chaos_tests::lab::{Builder, Lab, LabError, has_ipv6, require_decapsulation};

use super::configuration::configuration;
use super::life::Silent;
use super::programs::Programs;
use super::scenario::{Method, Path, Scenario};

/// A running scenario.
pub(crate) struct Rig {
    /// Declared before the cluster, so that the programs stop while their hosts still exist.
    _programs: Programs,
    cluster: Cluster,
    scenario: Scenario,
    silent: OnceLock<Result<Silent, String>>,
}

/// An error in starting a scenario.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RigError {
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error("cannot {what}: {why}")]
    Program { what: String, why: String },
}

impl From<LabError> for RigError {
    fn from(source: LabError) -> Self {
        Self::Cluster(source.into())
    }
}

impl Rig {
    /// Returns the reason why this machine cannot run `scenario`, if any.
    pub(crate) fn lacks(scenario: &Scenario) -> Option<String> {
        if scenario.has_ipv6() && !has_ipv6() {
            return Some("this kernel has no IPv6".to_owned());
        }
        let decapsulation = require_decapsulation().err();
        let reason = decapsulation.filter(|_| scenario.has(Method::Tunnel));
        reason.map(|reason| reason.to_string())
    }

    pub(crate) fn start(scenario: &Scenario) -> Result<Self, RigError> {
        Self::start_with(Lab::builder(), scenario)
    }

    /// Starts `scenario` in a lab with the settings of `builder`.
    pub(crate) fn start_with(builder: Builder, scenario: &Scenario) -> Result<Self, RigError> {
        Self::start_prepared(builder, scenario, |_| Ok(()))
    }

    /// Like [`Self::start_with`], but first calls `prepare` to modify the hosts.
    pub(crate) fn start_prepared(
        builder: Builder,
        scenario: &Scenario,
        prepare: impl FnOnce(&Lab) -> Result<(), LabError>,
    ) -> Result<Self, RigError> {
        let builder = builder.conf(configuration(scenario));
        let builder = match scenario.path {
            Path::Flat => builder,
            Path::ClientRouter => builder.client_behind_router(None),
            Path::ServerRouter => builder.servers_behind_router(None),
            Path::TwoNetworks => builder.networks(2),
        };
        let mut programs = Ok(Programs::default());
        let cluster = Cluster::start_prepared(builder, |lab| {
            prepare(lab)?;
            programs = Programs::start_checked(scenario, lab);
            Ok(())
        })?;
        let mut programs = programs?;
        programs.start_udp(scenario, cluster.lab())?;
        Ok(Self {
            _programs: programs,
            cluster,
            scenario: *scenario,
            silent: OnceLock::new(),
        })
    }

    pub(crate) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub(crate) fn scenario(&self) -> &Scenario {
        &self.scenario
    }

    pub(crate) fn targets(&self) -> Vec<IpAddr> {
        self.cluster.lab().virtual_addresses()
    }

    /// Returns each VIP paired with `port`.
    pub(crate) fn targets_at(&self, port: u16) -> Vec<SocketAddr> {
        let at = |address| SocketAddr::from((address, port));
        self.targets().into_iter().map(at).collect()
    }

    /// Returns connections that have been idle since the first call.
    pub(super) fn silent(&self) -> Result<&Silent, String> {
        let silent = self.silent.get_or_init(|| Silent::begin(self));
        silent.as_ref().map_err(Clone::clone)
    }

    /// Copies the daemons' logs to a directory that outlives the lab, and prints its path.
    pub(crate) fn keep_logs(&self) {
        let lab = self.cluster.lab();
        let to = std::env::temp_dir().join(format!("atm-failed-{}", lab.prefix()));
        for host in lab.hosts() {
            let from = host.log(chaos_tests::lab::ATMD);
            let kept = to.join(format!("{}.log", host.name()));
            // Routers and clients have no atmd log.
            let _ = std::fs::create_dir_all(&to).and_then(|()| std::fs::copy(from, kept));
        }
        eprintln!("{}: logs are kept in {}", self.scenario, to.display());
    }
}
