//! Path MTU discovery through a router with MTUs of 1400 and 1280 bytes. ICMP errors from the
//! router and the ATM must let bulk transfers finish in both directions and update the client's
//! route.

use crate::common::{slow_tests, tests};
use crate::forwarding::scenarios::{Method, Path, Scenario, content_passes_path_mtu, run};

fn behind_router(path: Path, method: Method) {
    let is_wanted = |row: &Scenario| row.path == path && row.servers == [method, method];
    run(is_wanted, content_passes_path_mtu);
}

tests! {
    tunnel_learns_the_path_mtu_of_clients: behind_router(Path::ClientRouter, Method::Tunnel);
    clients_learn_the_path_mtu_of_tunnel_servers_behind_a_router:
        behind_router(Path::ServerRouter, Method::Tunnel);
}

slow_tests! {
    direct_learns_the_path_mtu_of_clients: behind_router(Path::ClientRouter, Method::Direct);
    nat_learns_the_path_mtu_of_clients: behind_router(Path::ClientRouter, Method::Nat);
    full_nat_learns_the_path_mtu_of_clients: behind_router(Path::ClientRouter, Method::NatSource);
    clients_learn_the_path_mtu_of_full_nat_servers_behind_a_router:
        behind_router(Path::ServerRouter, Method::NatSource);
}
