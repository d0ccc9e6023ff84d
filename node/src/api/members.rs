//! Filters a status by the request's selection, and lists the servers of each virtual service.
//! These lists are optional because they can be huge: 4,096 VIPs may share 1,000 servers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use model::ids::{ServerId, VirtualServiceId};
use model::state::State;
use proto::admin::v1;
use tonic::Status;

use super::convert::{self, Loads};
use super::errors;

/// Applies the request's `select` and `members_max` fields to `status`.
pub(super) fn refine(
    status: &mut v1::GetStatusResponse,
    state: &State,
    loads: &Loads,
    request: &v1::GetStatusRequest,
) -> Result<(), Status> {
    let select = request.select.as_str();
    if request.members_max > proto::MEMBERS_MAX {
        let why = format!("at most {}", proto::MEMBERS_MAX);
        return Err(errors::invalid_field("members_max", &why));
    }
    if select.is_empty() && request.members_max == 0 {
        return Ok(());
    }
    let configured = state.services().iter().filter(|(_, it)| it.configured);
    let ids: BTreeMap<(String, String), VirtualServiceId> = configured
        .map(|(id, it)| ((it.vip.to_string(), it.name.clone()), *id))
        .collect();
    let named = convert::servers_called(state, select);
    let hosts = status.virtual_hosts.iter();
    let host_name = convert::expand_name(select, hosts.map(|host| host.name.as_str()));
    let vip = select.parse::<IpAddr>().ok().map(|vip| vip.to_string());
    let mut room = request.members_max as usize;
    let mut shown = named.clone();
    status.virtual_hosts.retain_mut(|host| {
        let is_whole = select.is_empty() || host.name == host_name;
        let is_meant = |address: &String| is_whole || Some(address) == vip.as_ref();
        host.floating.retain(|it| is_meant(&it.address));
        host.services.retain_mut(|service| {
            let is_whole = is_meant(&service.vip) || service.name == select;
            let needs_members = if select.is_empty() {
                room >= service.servers_configured as usize
            } else {
                is_whole || !named.is_empty()
            };
            let id = ids.get(&(service.vip.clone(), service.name.clone()));
            let Some(id) = id.filter(|_| needs_members) else {
                return is_whole;
            };
            let is_wanted = |server: &str| is_whole || named.contains(server);
            let (names, found): (Vec<_>, Vec<_>) = members(state, loads, *id, is_wanted).unzip();
            let is_kept = is_whole || !found.is_empty();
            shown.extend(names);
            if let Some(left) = room.checked_sub(found.len()) {
                (room, service.members) = (left, found);
            }
            is_kept
        });
        host.addresses.retain(|address| {
            is_meant(address) || host.services.iter().any(|it| it.vip == *address)
        });
        is_whole || !host.addresses.is_empty()
    });
    if select.is_empty() {
        return Ok(());
    }
    status.servers.retain(|it| shown.contains(it.name.as_str()));
    if status.virtual_hosts.is_empty() && status.servers.is_empty() {
        return Err(Status::not_found(format!(
            "version {} has no VIP, service or server {select}",
            state.config_number()
        )));
    }
    Ok(())
}

/// Yields the selected servers of a virtual service, with their names.
fn members<'s>(
    state: &'s State,
    loads: &Loads,
    id: VirtualServiceId,
    is_wanted: impl Fn(&str) -> bool,
) -> impl Iterator<Item = (&'s str, v1::Member)> {
    let mut weights: BTreeMap<ServerId, Option<u16>> = BTreeMap::new();
    let own = loads.range((id, ServerId(0))..=(id, ServerId(u16::MAX)));
    let used = own.filter(|(_, load)| load.live > 0 || load.idle > 0);
    weights.extend(used.map(|((_, server), _)| (*server, None)));
    let fallbacks = state.catalog().fallbacks(id).iter();
    weights.extend(fallbacks.map(|server| (*server, Some(1))));
    let service = state.catalog().offered_as(id);
    let offered = state.catalog().offered(id).into_iter();
    let offered =
        offered.filter(|(server, _)| !state.availability().is_unselected(*server, service));
    weights.extend(offered.map(|(server, weight)| (server, Some(weight))));
    let healthy = BTreeSet::from_iter(state.availability().healthy_servers(id));
    let accepting = BTreeSet::from_iter(convert::accepting(state, id));
    weights.into_iter().filter_map(move |(server, configured)| {
        let name = state.servers().get(&server)?.name.as_str();
        if !is_wanted(name) {
            return None;
        }
        let load = loads.get(&(id, server)).copied().unwrap_or_default();
        let weight = configured.map(|it| state.health().admin_state(name, service).1.unwrap_or(it));
        let member = v1::Member {
            server: name.to_owned(),
            up: healthy.contains(&server),
            accepting: accepting.contains(&server),
            weight: weight.map_or(0, u32::from),
            connections: load.live.into(),
            idle_connections: load.idle.into(),
            removed: configured.is_none(),
            health: None,
        };
        Some((name, member))
    })
}

#[cfg(test)]
mod tests {
    use model::command::{Command, Control};

    use super::*;
    use crate::health::HealthDetails;

    const FILE: &str = "\
        Services\n Service web tcp:80 none\n Service ftp tcp:21 none\nEndServices\n\
        Servers\n Server a.my.org 10.0.0.11 tunnel\n Server b 10.0.0.12 tunnel\n\
        Server c1 10.0.0.13 nat port=81 source=10.0.0.9\n\
        Server c2 10.0.0.13 nat port=82 source=10.0.0.9\nEndServers\n\
        ServerPool p\n AddServer a.my.org web/3 ftp/1\n AddServer b web/1\nEndServerPool\n\
        ServerPool q\n AddServer b web/7\n AddServer c1 web\n AddServer c2 web\nEndServerPool\n\
        AtmPool atms\n AddAtm 10.0.0.1\nEndAtmPool\n\
        VirtualHost 10.0.0.100\n AddAtmPool atms\n AddServerPool p\nEndVirtualHost\n\
        VirtualHost 10.0.0.101\n AddAtmPool atms\n AddServerPool q\nEndVirtualHost\n";

    fn state() -> State {
        let mut state = State::default();
        let config = Control::apply_text(FILE, BTreeMap::new(), None, "root").unwrap();
        let _applied = state.apply(Command::Control(config));
        state
    }

    /// Returns each selected service as `SERVICE@LAST-OCTET MEMBER/WEIGHT...`, sorted.
    fn tree(select: &str, members_max: u32) -> Result<Vec<String>, Status> {
        let (state, loads) = (state(), Loads::new());
        let mut status = v1::GetStatusResponse {
            virtual_hosts: convert::virtual_hosts(&state, &loads, |_| None),
            servers: convert::servers(&state, &loads, &HealthDetails::default(), 0),
            ..Default::default()
        };
        let request = v1::GetStatusRequest {
            members_max,
            select: select.to_owned(),
            history: false,
        };
        refine(&mut status, &state, &loads, &request)?;
        let services = status.virtual_hosts.iter().flat_map(|host| &host.services);
        let lines = services.map(|service| {
            let members = service.members.iter();
            let members = members.map(|it| format!(" {}/{}", it.server, it.weight));
            let members = String::from_iter(BTreeSet::from_iter(members));
            format!("{}@{}{members}", service.name, &service.vip[7..])
        });
        Ok(Vec::from_iter(BTreeSet::from_iter(lines)))
    }

    #[test]
    fn a_selection_names_a_vip_a_service_or_a_server() {
        for (select, expected) in [
            ("10.0.0.101", &["web@101 b/7 c1/1 c2/1"][..]),
            ("ftp", &["ftp@100 a.my.org/1"]),
            ("b", &["web@100 b/1", "web@101 b/7"]),
            ("a", &["ftp@100 a.my.org/1", "web@100 a.my.org/3"]),
            ("10.0.0.13", &["web@101 c1/1 c2/1"]),
            ("10.0.0.13:82", &["web@101 c2/1"]),
        ] {
            assert_eq!(tree(select, 100).unwrap(), expected, "{select}");
        }
        assert_eq!(tree("d", 100).unwrap_err().code(), tonic::Code::NotFound);
    }

    #[test]
    fn a_service_lists_all_its_members_or_none() {
        let expected = ["ftp@100 a.my.org/1", "web@100 a.my.org/3 b/1", "web@101"];
        assert_eq!(tree("", 5).unwrap(), expected);
        assert_eq!(tree("", 0).unwrap(), ["ftp@100", "web@100", "web@101"]);
    }

    #[test]
    fn an_address_names_a_server_unless_several_have_it() {
        let state = state();
        assert_eq!(convert::server_name(&state, "10.0.0.12"), "b");
        assert_eq!(convert::server_name(&state, "10.0.0.13:81"), "c1");
        let refusal = convert::known_server(&state, "10.0.0.13").unwrap_err();
        assert!(refusal.message().contains("c1, c2"), "{refusal}");
    }
}
