//! Records the next hops that the router of a routed lab has for each VIP.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::history::{Op, Recorder};
use crate::lab::{Lab, LabError};

/// The next hops that were last recorded.
#[derive(Debug, Default)]
pub(crate) struct Routes(BTreeMap<IpAddr, Vec<String>>);

impl Routes {
    /// Reads the routes to `addresses`, and records those that have changed.
    pub(crate) fn follow(
        &mut self,
        lab: &Lab,
        addresses: impl IntoIterator<Item = IpAddr>,
        recorder: &Recorder,
    ) -> Result<(), LabError> {
        for address in addresses {
            let hops = lab.next_hops(address)?;
            if self.0.insert(address, hops.clone()).as_ref() != Some(&hops) {
                recorder.fact(Op::Route { address, hops });
            }
        }
        Ok(())
    }
}
