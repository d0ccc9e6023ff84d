//! Selects which frames a trace includes.

use std::net::IpAddr;

use dataplane_core::FlowLabels;
use model::Prefix;
use model::ids::VirtualServiceId;

/// Matches frames from or to a VIP, and frames that belong to one of its services.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceFilter {
    pub vip: IpAddr,
    /// If set, only frames from or to this network match.
    pub client: Option<Prefix>,
    /// The VIP's services. Their frames match even if neither address is the VIP, as in a NAT
    /// server's replies.
    pub services: Vec<VirtualServiceId>,
    /// If set, only frames of `services` match. That excludes frames dropped before their service
    /// was known.
    pub only_services: bool,
}

impl TraceFilter {
    /// Returns whether a frame with these addresses and labels matches.
    pub(super) fn passes(&self, ends: Option<(IpAddr, IpAddr)>, labels: FlowLabels) -> bool {
        let either =
            |wanted: &dyn Fn(IpAddr) -> bool| ends.is_some_and(|(a, b)| wanted(a) || wanted(b));
        let of_service = labels
            .service
            .is_some_and(|service| self.services.contains(&service));
        let concerns = of_service || (!self.only_services && either(&|end| end == self.vip));
        concerns
            && self
                .client
                .is_none_or(|client| either(&|end| client.contains(end)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn frames_of_the_vip_and_of_its_services_pass() {
        let (vip, client, server) = (ip("10.0.0.100"), ip("192.0.2.7"), ip("10.0.0.11"));
        let all = TraceFilter {
            vip,
            client: None,
            services: vec![VirtualServiceId(1), VirtualServiceId(2)],
            only_services: false,
        };
        let near = TraceFilter {
            client: Some("192.0.2.0/24".parse().unwrap()),
            ..all.clone()
        };
        let web = TraceFilter {
            services: vec![VirtualServiceId(1)],
            only_services: true,
            ..all.clone()
        };
        let labels = |service: u16| FlowLabels {
            service: Some(VirtualServiceId(service)),
            server: None,
        };
        let none = FlowLabels::default();
        for (ends, labels, expected) in [
            (Some((client, vip)), none, [true, true, false]),
            (Some((client, vip)), labels(1), [true, true, true]),
            (Some((client, vip)), labels(2), [true, true, false]),
            (
                Some((ip("198.51.100.1"), vip)),
                labels(1),
                [true, false, true],
            ),
            (Some((server, client)), labels(1), [true, true, true]),
            (Some((server, client)), labels(9), [false, false, false]),
            (Some((server, client)), none, [false, false, false]),
            (Some((vip, client)), none, [true, true, false]),
            (None, none, [false, false, false]),
            (None, labels(1), [true, false, true]),
        ] {
            let passes = [&all, &near, &web].map(|filter| filter.passes(ends, labels));
            assert_eq!(passes, expected, "{ends:?} {labels:?}");
        }
    }
}
