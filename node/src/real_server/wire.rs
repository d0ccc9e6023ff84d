//! Converts plans and server names to and from the messages of `proto/atm/server/v1/server.proto`.

use std::net::IpAddr;

use conf::Ports;
use model::ids::ConfigNumber;
use model::server::{Method, Names, NodePlan, ServerSpec, ServicePorts, VIPS_MAX};
use proto::admin::v1 as admin;
use proto::server::v1;
use v1::server_config::Method as Wire;

/// The maximum number of host names in a report. A host normally has two, its full name and its
/// short name.
const HOST_NAMES_MAX: usize = 4;

/// The maximum number of addresses in a report, more than any host has on its interfaces, including
/// VIPs.
const ADDRESSES_MAX: usize = VIPS_MAX + 4096;

/// The maximum number of source addresses accepted from an ATM. An ATM sends one per address
/// family and interface.
const SENDS_FROM_MAX: usize = 2 * conf::INTERFACES_MAX;

/// The maximum number of ATMs in a plan: the configured ones, and the members that are leaving.
const ATMS_MAX: usize = 2 * conf::ATMS_MAX;

/// An error from decoding a message of the Plan service.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvalidMessage {
    /// A field does not contain an IP address.
    #[error("{field}: {text:?} is not an IP address")]
    Address { field: &'static str, text: String },
    /// The forwarding method is unknown to this version of atmd.
    #[error("server.method: {0} is unknown to this version of atmd")]
    Method(i32),
    /// A port number exceeds 16 bits.
    #[error("{field}: {port} is not a port")]
    Port { field: &'static str, port: u32 },
    /// A list exceeds its limit.
    #[error("{field}: {count} entries exceed the limit of {max}")]
    TooMany {
        field: &'static str,
        count: usize,
        max: usize,
    },
}

/// Encodes a host's names for its first report.
pub(crate) fn names_to(names: &Names) -> v1::ServerNames {
    v1::ServerNames {
        configured: names.given.clone().unwrap_or_default(),
        host_names: names.host_names.clone(),
        addresses: names.addresses.iter().map(IpAddr::to_string).collect(),
    }
}

/// Decodes the names in a report.
pub(crate) fn names_from(names: v1::ServerNames) -> Result<Names, InvalidMessage> {
    at_most("names.host_names", names.host_names.len(), HOST_NAMES_MAX)?;
    Ok(Names {
        given: Some(names.configured).filter(|given| !given.is_empty()),
        host_names: names.host_names,
        addresses: addresses("names.addresses", &names.addresses, ADDRESSES_MAX)?,
    })
}

/// Converts the fields of a report that both the ATMs and the server show in their status.
pub(super) fn report_to_status(report: &v1::FollowRequest) -> admin::ServerReport {
    let counters = report.counters.iter();
    admin::ServerReport {
        from_file: report.config_version == 0,
        config_version: report.config_version,
        error: report.error.clone(),
        software: report.software.clone(),
        load_1m: report.load_1m,
        connections: report.connections,
        counters: counters.map(|it| (it.name.clone(), it.value)).collect(),
        ..Default::default()
    }
}

/// Encodes a plan. `sends_from` lists the source addresses of this ATM's packets.
pub(crate) fn plan_to(plan: &NodePlan, sends_from: &[IpAddr]) -> v1::FollowResponse {
    let atm = |(name, address): &(String, IpAddr)| v1::Atm {
        name: name.clone(),
        address: address.to_string(),
    };
    v1::FollowResponse {
        group: plan.group.clone().into(),
        config_version: plan.version.0,
        generation: plan.generation,
        server: plan.part.as_ref().map(part_to),
        atms: plan.atms.iter().map(atm).collect(),
        source_addresses: sends_from.iter().map(IpAddr::to_string).collect(),
        ..Default::default()
    }
}

/// Decodes the source addresses of the ATM that sent `plan`.
pub(crate) fn sends_from(plan: &v1::FollowResponse) -> Result<Vec<IpAddr>, InvalidMessage> {
    addresses("source_addresses", &plan.source_addresses, SENDS_FROM_MAX)
}

fn part_to(part: &ServerSpec) -> v1::ServerConfig {
    let method = match part.method {
        Method::Tunnel => Wire::Tunnel,
        Method::Direct => Wire::Direct,
        Method::Nat => Wire::Nat,
    };
    let gateway = part.nat_gateway.map(|gateway| gateway.to_string());
    v1::ServerConfig {
        name: part.name.clone(),
        address: part.address.to_string(),
        method: method.into(),
        vips: part.vips.iter().map(IpAddr::to_string).collect(),
        dnat_vips: part.dnat_vips.iter().map(IpAddr::to_string).collect(),
        nat_gateway: gateway.unwrap_or_default(),
        tcp_ports: ports_to(&part.ports.tcp),
        udp_ports: ports_to(&part.ports.udp),
    }
}

fn ports_to(ports: &Ports) -> Vec<v1::PortRange> {
    let ranges = ports.ranges().map(|range| v1::PortRange {
        first: (*range.start()).into(),
        last: (*range.end()).into(),
    });
    ranges.collect()
}

fn ports_from(field: &'static str, ranges: &[v1::PortRange]) -> Result<Ports, InvalidMessage> {
    at_most(field, ranges.len(), u16::MAX.into())?;
    let port = |port: u32| u16::try_from(port).map_err(|_| InvalidMessage::Port { field, port });
    let ranges = ranges.iter();
    ranges
        .map(|range| Ok(port(range.first)?..=port(range.last)?))
        .collect()
}

/// Decodes a plan received from an ATM.
pub(crate) fn plan_from(plan: v1::FollowResponse) -> Result<NodePlan, InvalidMessage> {
    at_most("atms", plan.atms.len(), ATMS_MAX)?;
    let atms = plan.atms.into_iter().map(|atm| {
        let address = address("atms.address", &atm.address)?;
        Ok((atm.name, address))
    });
    Ok(NodePlan {
        group: plan.group.to_vec(),
        version: ConfigNumber(plan.config_version),
        generation: plan.generation,
        part: plan.server.map(part_from).transpose()?,
        atms: atms.collect::<Result<_, InvalidMessage>>()?,
    })
}

fn part_from(part: v1::ServerConfig) -> Result<ServerSpec, InvalidMessage> {
    let method = match Wire::try_from(part.method) {
        Ok(Wire::Tunnel) => Method::Tunnel,
        Ok(Wire::Direct) => Method::Direct,
        Ok(Wire::Nat) => Method::Nat,
        Ok(Wire::Unspecified) | Err(_) => return Err(InvalidMessage::Method(part.method)),
    };
    let gateway = Some(part.nat_gateway).filter(|gateway| !gateway.is_empty());
    let gateway = gateway.map(|text| address("server.nat_gateway", &text));
    Ok(ServerSpec {
        name: part.name,
        address: address("server.address", &part.address)?,
        vips: addresses("server.vips", &part.vips, VIPS_MAX)?,
        dnat_vips: addresses("server.dnat_vips", &part.dnat_vips, VIPS_MAX)?,
        ports: ServicePorts {
            tcp: ports_from("server.tcp_ports", &part.tcp_ports)?,
            udp: ports_from("server.udp_ports", &part.udp_ports)?,
        },
        method,
        nat_gateway: gateway.transpose()?,
    })
}

fn addresses(
    field: &'static str,
    texts: &[String],
    max: usize,
) -> Result<Vec<IpAddr>, InvalidMessage> {
    at_most(field, texts.len(), max)?;
    texts.iter().map(|text| address(field, text)).collect()
}

fn address(field: &'static str, text: &str) -> Result<IpAddr, InvalidMessage> {
    text.parse().map_err(|_| InvalidMessage::Address {
        field,
        text: text.to_owned(),
    })
}

fn at_most(field: &'static str, count: usize, max: usize) -> Result<(), InvalidMessage> {
    if count > max {
        return Err(InvalidMessage::TooMany { field, count, max });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan() -> NodePlan {
        NodePlan {
            group: vec![1, 2, 3],
            version: ConfigNumber(7),
            generation: 9,
            part: Some(ServerSpec {
                name: "serv1".to_owned(),
                address: "2001:db8::11".parse().unwrap(),
                vips: vec![
                    "10.1.0.100".parse().unwrap(),
                    "2001:db8::100".parse().unwrap(),
                ],
                dnat_vips: vec!["10.1.0.100".parse().unwrap()],
                ports: ServicePorts {
                    tcp: [20..=21, 30_000..=30_100].into_iter().collect(),
                    udp: 53.into(),
                },
                method: Method::Direct,
                nat_gateway: "192.168.7.1".parse().ok(),
            }),
            atms: vec![("atm1".to_owned(), "10.1.0.1".parse().unwrap())],
        }
    }

    #[test]
    fn a_plan_and_names_arrive_as_they_were_sent() {
        let without = NodePlan {
            part: None,
            ..plan()
        };
        for plan in [plan(), without] {
            let from = ["10.2.0.1".parse().unwrap()];
            let sent = plan_to(&plan, &from);
            assert_eq!(sends_from(&sent), Ok(from.to_vec()));
            assert_eq!(plan_from(sent), Ok(plan));
        }
        for given in [None, Some("serv1".to_owned())] {
            let names = Names {
                given,
                host_names: vec!["serv1.example".to_owned(), "serv1".to_owned()],
                addresses: vec!["10.1.0.11".parse().unwrap()],
            };
            assert_eq!(names_from(names_to(&names)), Ok(names));
        }
    }

    #[test]
    fn the_largest_cluster_can_replace_an_atm_and_use_all_interfaces() {
        let mut sent = plan_to(&plan(), &[IpAddr::from([10, 2, 0, 1]); 512]);
        sent.atms = vec![sent.atms[0].clone(); conf::ATMS_MAX + 1];
        assert_eq!(sends_from(&sent).unwrap().len(), 512);
        assert_eq!(plan_from(sent).unwrap().atms.len(), 8);
    }

    #[test]
    fn errors_name_the_invalid_field() {
        let mut wrong = plan_to(&plan(), &[]);
        wrong.server.as_mut().unwrap().method = 9;
        assert_eq!(plan_from(wrong), Err(InvalidMessage::Method(9)));
        let mut wrong = plan_to(&plan(), &[]);
        wrong.server.as_mut().unwrap().vips[0] = "10.1.0".to_owned();
        let error = plan_from(wrong).unwrap_err().to_string();
        assert_eq!(error, "server.vips: \"10.1.0\" is not an IP address");
        let mut wrong = plan_to(&plan(), &[]);
        wrong.atms = vec![wrong.atms[0].clone(); 15];
        assert!(matches!(
            plan_from(wrong),
            Err(InvalidMessage::TooMany { count: 15, .. })
        ));
    }
}
