//! Tests route monitoring against the real kernel, in a separate network namespace.

use std::fs::File;
use std::io::Write;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::*;

/// The timeout for observing a change, reached only if a test fails.
const LIMIT: Duration = Duration::from_secs(20);

/// A network namespace with the veth pair `e0` (10.9.0.2/24) and `p0`.
pub(crate) struct Host {
    name: String,
}

impl Host {
    /// Creates the namespace. If that is not possible, prints the reason and returns `None`.
    pub(crate) fn new(test: &str) -> Option<Self> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let host = Self {
            name: format!("rt{}x{number}", std::process::id()),
        };
        if let Err(reason) = ip(&["netns", "add", &host.name], "") {
            // Write directly to stderr, which the test harness does not capture, so that the skip
            // is visible.
            let skipped = format!("skipped: {test}: no network namespaces here: {reason}\n");
            io::stderr().write_all(skipped.as_bytes()).unwrap();
            return None;
        }
        host.ip("link set lo up\n\
                 link add e0 address 02:00:00:00:09:02 type veth peer name p0\n\
                 link set p0 up\nlink set e0 up\naddr add 10.9.0.2/24 dev e0\n");
        Some(host)
    }

    /// Runs ip(8) commands, one per line.
    pub(crate) fn ip(&self, commands: &str) {
        ip(&["-n", &self.name, "-batch", "-"], commands).unwrap();
    }

    /// Runs `work` on a new thread inside the namespace.
    pub(crate) fn on<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        thread::scope(|scope| {
            let work = || {
                let namespace = File::open(format!("/run/netns/{}", self.name)).unwrap();
                let kind = Some(LinkNameSpaceType::Network);
                move_into_link_name_space(namespace.as_fd(), kind).unwrap();
                work()
            };
            scope.spawn(work).join().unwrap()
        })
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // Ignore errors, because the namespace may never have been created.
        let _missing = ip(&["netns", "del", &self.name], "");
    }
}

fn ip(arguments: &[&str], input: &str) -> Result<(), String> {
    run("ip", arguments, input)
}

/// Runs a program in this thread's network namespace with `input` on stdin. On failure, returns its
/// stderr.
pub(crate) fn run(program: &str, arguments: &[&str], input: &str) -> Result<(), String> {
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| format!("{program}: {error}"))?;
    child
        .stdin
        .take()
        .unwrap()
        .write_all(input.as_bytes())
        .unwrap();
    let output = child.wait_with_output().unwrap();
    if output.status.success() {
        Ok(())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).trim().to_owned())
    }
}

pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(future)
}

/// Runs `test` in a new namespace, or skips it if there is none.
fn in_namespace(test: impl AsyncFnOnce(&Host) + Send) {
    if let Some(host) = Host::new(thread::current().name().unwrap_or_default()) {
        host.on(|| block_on(test(&host)));
    }
}

async fn until(monitor: &mut RouteMonitor, what: &str, seen: impl Fn(&View) -> bool) {
    let wait = async { while !seen(&monitor.next().await) {} };
    tokio::time::timeout(LIMIT, wait)
        .await
        .unwrap_or_else(|_| panic!("not seen: {what}"));
}

fn next_hop(view: &View, to: &str) -> Option<String> {
    let next_hop = view.routes.next_hop(to.parse().unwrap())?;
    Some(next_hop.address.to_string())
}

#[test]
fn the_kernels_routes_and_addresses_are_followed() {
    in_namespace(async |host| {
        let preferred = "fd00:9::2".parse().unwrap();
        let mut monitor = RouteMonitor::open(&["e0".to_owned()], Some(preferred)).unwrap();
        let first = monitor.read_view().unwrap();
        assert_eq!(next_hop(&first, "10.9.0.77").unwrap(), "10.9.0.77");
        assert_eq!(next_hop(&first, "10.50.0.1"), None);
        assert_eq!(first.own.first().unwrap(), &IpAddr::from([10, 9, 0, 2]));

        for (commands, to, expected) in [
            (
                "route add default via 10.9.0.254",
                "10.50.0.1",
                Some("10.9.0.254"),
            ),
            (
                "route add 10.50.0.0/24 via 10.9.0.253",
                "10.50.0.1",
                Some("10.9.0.253"),
            ),
            (
                "route replace 10.50.0.0/24 via 10.9.0.252",
                "10.50.0.1",
                Some("10.9.0.252"),
            ),
            (
                "route add 10.50.0.0/24 via 10.9.0.251 metric 7",
                "10.50.0.1",
                Some("10.9.0.252"),
            ),
            (
                "route del 10.50.0.0/24 via 10.9.0.252",
                "10.50.0.1",
                Some("10.9.0.251"),
            ),
            ("route add blackhole 10.50.0.1/32", "10.50.0.1", None),
            ("route replace unreachable 10.50.0.0/28", "10.50.0.2", None),
            (
                "route add 10.51.0.0/24 nexthop via 10.9.0.9 nexthop via 10.9.0.8",
                "10.51.0.1",
                Some("10.9.0.9"),
            ),
            (
                "addr add fd00:9::1/64 dev e0 nodad",
                "fd00:9::7",
                Some("fd00:9::7"),
            ),
            (
                "route add 2001:db8::/32 via fd00:9::fe dev e0",
                "2001:db8::1",
                Some("fd00:9::fe"),
            ),
            (
                "route replace 2001:db8::/32 via fe80::fe dev e0",
                "2001:db8::1",
                Some("fe80::fe"),
            ),
            (
                "route add ::/0 via fe80::1 dev e0",
                "2001:db9::1",
                Some("fe80::1"),
            ),
            ("route del default", "10.52.0.1", None),
        ] {
            // Changes to another interface trigger a read but must not affect the result.
            host.ip(&format!(
                "{commands}\naddr add 10.60.0.2/24 dev p0\naddr del 10.60.0.2/24 dev p0\n"
            ));
            until(&mut monitor, commands, |view| {
                next_hop(view, to).as_deref() == expected
            })
            .await;
        }

        host.ip("addr add fd00:9::2/64 dev e0 nodad\n");
        until(&mut monitor, "the preferred address", |view| {
            view.ifaces[0].link.ours6.address == Some(preferred)
        })
        .await;
        // The kernel sends no notification for IPv4 routes that are removed with a link.
        host.ip("link set e0 down\n");
        until(&mut monitor, "the link that went", |view| {
            next_hop(view, "10.9.0.77").is_none()
        })
        .await;
        host.ip("link set e0 up\n");
        until(&mut monitor, "the link that came", |view| {
            next_hop(view, "10.9.0.77").is_some() && next_hop(view, "10.51.0.1").is_none()
        })
        .await;
    });
}

/// Overflows the socket's buffer. Notifications are lost, but the final routes must be correct.
#[test]
fn lost_messages_lose_no_route() {
    in_namespace(async |host| {
        let mut monitor = RouteMonitor::open(&["e0".to_owned()], None).unwrap();
        let mut commands = String::new();
        for number in 0..3000 {
            let (high, low) = (number / 250, number % 250);
            commands += &format!("route add 10.50.{high}.{low}/32 via 10.9.0.254\n");
        }
        host.ip(&commands);
        // The buffer holds only the oldest notifications, so the last route needs a full read.
        until(&mut monitor, "the last of many", |view| {
            next_hop(view, "10.50.11.249").as_deref() == Some("10.9.0.254")
        })
        .await;
        host.ip("route replace 10.50.11.249/32 via 10.9.0.253\n");
        until(&mut monitor, "what came after them", |view| {
            next_hop(view, "10.50.11.249").as_deref() == Some("10.9.0.253")
        })
        .await;
    });
}

#[test]
#[ignore = "slow: make test-full"]
fn among_too_many_routes_those_to_the_servers_are_followed() {
    in_namespace(async |host| {
        let mut monitor = RouteMonitor::open(&["e0".to_owned()], None).unwrap();
        let (destinations, followed) = watch::channel(BTreeSet::new());
        monitor.follow_destinations(followed);
        let route = |number: u32| {
            let to = std::net::Ipv4Addr::from_bits(0x0b00_0000 + (number << 8));
            format!("route add {to}/24 via 10.9.0.253\n")
        };
        host.ip(&String::from_iter((0..70_000).map(route)));
        host.ip("route add default via 10.9.0.254\n");
        until(&mut monitor, "the new gateway", |view| {
            next_hop(view, "11.0.5.1").as_deref() == Some("10.9.0.254")
        })
        .await;
        destinations.send_replace([[11, 0, 5, 1].into()].into());
        until(&mut monitor, "the route to a new server", |view| {
            next_hop(view, "11.0.5.1").as_deref() == Some("10.9.0.253")
        })
        .await;
    });
}

/// When an interface disappears, the last view stays in use until the interface reappears with a
/// new index.
#[test]
fn an_interface_that_comes_back_is_followed_again() {
    in_namespace(async |host| {
        let mut monitor = RouteMonitor::open(&["e0".to_owned()], None).unwrap();
        monitor.read_view().unwrap();
        host.ip("link del e0\n");
        let none = tokio::time::timeout(2 * RETRY, monitor.next()).await;
        assert!(none.is_err(), "{none:?}");
        host.ip(
            "link add e0 type veth peer name p0\nlink set p0 up\nlink set e0 up\n\
             addr add 10.9.0.2/24 dev e0\nroute add 10.50.0.0/24 via 10.9.0.1\n",
        );
        until(&mut monitor, "the interface that came back", |view| {
            next_hop(view, "10.50.0.1").as_deref() == Some("10.9.0.1")
        })
        .await;
    });
}
