//! A NAT server changes nothing on its host, and warns about a wrong default route.

use std::io::Write;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use node::real_server::role::{Decapsulation, Method, Plan, start};

use super::hosts::{CLIENT, CLIENT6, Hosts, VIP};
use super::plan;

/// Collects log output.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Starts and stops a NAT role, checks that the host is unchanged, and returns the log.
fn nat_report(lab: &Hosts, gateway: IpAddr) -> String {
    let before = lab.snapshot();
    let log = Log::default();
    let writer = log.clone();
    lab.on_server(async || {
        let subscriber = tracing_subscriber::fmt()
            .with_writer(move || writer.clone())
            .with_ansi(false)
            .finish();
        let _guard = tracing::subscriber::set_default(subscriber);
        let mut role = start(Plan {
            method: Method::Nat,
            vips: vec![],
            nat_gateway: Some(gateway),
            ..plan(lab)
        })
        .await
        .unwrap();
        assert_eq!(role.decapsulation(), Decapsulation::None);
        lab.assert_unchanged(&before, "in the role");
        role.update(Plan {
            vips: vec![VIP],
            ..plan(lab)
        })
        .await
        .unwrap();
        lab.assert_unchanged(&before, "with a VIP that is not for this host");
        role.undo().await.unwrap();
    });
    lab.assert_unchanged(&before, "at the end");
    let text = log.0.lock().unwrap().clone();
    String::from_utf8(text).unwrap()
}

#[test]
fn a_nat_server_keeps_its_host_as_it_is_and_warns_of_another_default_route() {
    let Some(lab) = Hosts::start() else { return };
    let none = nat_report(&lab, CLIENT);
    assert!(
        none.contains("WARN") && none.contains("has no router in its default route"),
        "{none}"
    );
    lab.server("ip route add default via 10.1.0.99");
    let other = nat_report(&lab, CLIENT);
    assert!(
        other.contains("has the default route via 10.1.0.99")
            && other.contains("ip route replace default via 10.1.0.200"),
        "{other}"
    );
    // The default route with the lower metric wins.
    lab.server("ip route del default");
    lab.server("ip route add default via 10.1.0.99 metric 9");
    lab.server("ip route add default via 10.1.0.200 metric 5");
    let good = nat_report(&lab, CLIENT);
    assert!(!good.contains("WARN"), "{good}");
    assert!(good.contains("the default route is the Gateway"), "{good}");

    // IPv6 has its own default route.
    let none = nat_report(&lab, CLIENT6);
    assert!(
        none.contains("has no router in its default route")
            && none.contains("ip -6 route replace default via fd00:10:1::200"),
        "{none}"
    );
    lab.server("ip -6 route add default via fd00:10:1::200");
    let good = nat_report(&lab, CLIENT6);
    assert!(!good.contains("WARN"), "{good}");
    assert!(good.contains("the default route is the Gateway"), "{good}");
}
