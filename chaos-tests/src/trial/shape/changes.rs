//! The changes that an operator makes to a shape.

use conf::{HostAddr, TieBreaker};

use super::{Shape, ShapeError};

impl Shape {
    /// Returns the shape with one more ATM, whose host comes last.
    pub(in crate::trial) fn with_further_atm(&self, is_witness: bool) -> Result<Self, ShapeError> {
        let mut config = self.config.clone();
        let mut further = config.atm_pool.atms[0].clone();
        (further.host, further.witness) = (HostAddr::Name("further".to_owned()), is_witness);
        config.atm_pool.atms.push(further);
        Self::read(&self.name, &conf::print(&config))
    }

    /// Returns the shape without the ATM or the server on `host`, such as `atm2` or `serv1`.
    pub(in crate::trial) fn without(&self, host: &str) -> Self {
        let mut shape = self.clone();
        let config = &mut shape.config;
        let index = |kind| {
            host.strip_prefix(kind)?
                .parse::<usize>()
                .ok()?
                .checked_sub(1)
        };
        if let Some(at) = index("atm") {
            let name = config.atm_pool.atms.remove(at).name();
            for host in &mut config.virtual_hosts {
                host.prefer.retain(|it| *it != name);
            }
            if config.atm_pool.atms.len() == 1 {
                config.atm_pool.tie_breaker = TieBreaker::None;
            }
        } else if let Some(at) = index("serv") {
            let name = config.servers.remove(at).name;
            for pool in &mut config.server_pools {
                pool.servers.retain(|it| it.server != name);
            }
        }
        shape
    }

    /// Returns the shape with a greater weight for the first server of each pool.
    pub(in crate::trial) fn reweighted(&self) -> Self {
        let mut shape = self.clone();
        let pools = shape.config.server_pools.iter_mut();
        for first in pools.filter_map(|pool| pool.servers.first_mut()) {
            first.offers.iter_mut().for_each(|it| it.weight += 1);
        }
        shape
    }
}
