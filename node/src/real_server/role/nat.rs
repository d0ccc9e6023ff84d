//! Checks the default route of a NAT server. The role only warns and never changes that route.

use std::net::IpAddr;

use dataplane::network::default_routers;
use tracing::{info, warn};

/// Logs a warning if this host's replies would not pass through `gateway`.
pub(super) async fn check_default_route(gateway: IpAddr) {
    let found = tokio::task::spawn_blocking(move || default_routers(gateway.is_ipv6())).await;
    match found.unwrap_or_else(|error| Err(error.into())) {
        Ok(found) => match warning(&found, gateway) {
            Some(warning) => warn!("{warning}"),
            None => info!(%gateway, "the default route is the Gateway of nat"),
        },
        Err(error) => {
            warn!(%error, %gateway, "cannot see whether the default route is the Gateway of nat");
        }
    }
}

/// Returns a warning with the remedy, unless `gateway` is the only default router.
fn warning(found: &[IpAddr], gateway: IpAddr) -> Option<String> {
    if !found.is_empty() && found.iter().all(|router| *router == gateway) {
        return None;
    }
    let others: Vec<String> = found.iter().map(IpAddr::to_string).collect();
    let is = if others.is_empty() {
        "has no router in its default route".to_owned()
    } else {
        format!("has the default route via {}", others.join(", "))
    };
    let ip = if gateway.is_ipv6() { "ip -6" } else { "ip" };
    Some(format!(
        "services reach this server by nat, and this host {is}: replies that do not pass through the Gateway \
         {gateway} never reach the client (`{ip} route replace default via {gateway}`)"
    ))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const GATEWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 168, 7, 1));
    const OTHER: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 168, 7, 254));

    #[test]
    fn only_a_default_route_through_the_gateway_alone_is_good() {
        assert_eq!(warning(&[GATEWAY], GATEWAY), None);
        assert_eq!(warning(&[GATEWAY, GATEWAY], GATEWAY), None);
        for (found, words) in [
            (&[OTHER][..], "has the default route via 192.168.7.254"),
            (
                &[GATEWAY, OTHER],
                "has the default route via 192.168.7.1, 192.168.7.254",
            ),
            (&[], "has no router in its default route"),
        ] {
            let output = warning(found, GATEWAY).unwrap();
            assert!(output.contains(words), "{output}");
            assert!(
                output.contains("ip route replace default via 192.168.7.1"),
                "{output}"
            );
        }
        let gateway6: IpAddr = "fd00::1".parse().unwrap();
        assert_eq!(warning(&[gateway6], gateway6), None);
        let output = warning(&[], gateway6).unwrap();
        assert!(
            output.contains("ip -6 route replace default via fd00::1"),
            "{output}"
        );
    }
}
