//! A lab without daemons, for tests that run one part of `atmd` inside the test process.

use std::net::Ipv4Addr;
use std::process::Command;

use chaos_tests::lab::{Lab, in_namespace, ready, tool_path};

/// The address of the host `atm1`.
pub(crate) const ATM: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 1);
/// The address of the host `serv1`.
pub(crate) const SERVER: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 11);
/// The address of the host `client`.
pub(crate) const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 200);
pub(crate) const VIP: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 100);

/// The hosts `atm1`, `serv1` and `client`, each with an `eth0` on one bridge. The bridge is in
/// the namespace `switch`, where its ports are named `p-HOST`.
pub(crate) struct BareLab(pub(crate) Lab);

impl BareLab {
    /// Returns `None` if the test cannot run here; see [`ready`].
    pub(crate) fn start() -> Option<Self> {
        let builder = Lab::builder().atms(1).servers(1).client();
        ready().then(|| Self(builder.without_daemons().start().unwrap()))
    }

    pub(crate) fn namespace(&self, host: &str) -> String {
        match host {
            "switch" => self.0.record().switch(),
            _ => self.0.host(host).unwrap().namespace().to_owned(),
        }
    }

    /// Runs `work` in a host. Sockets, threads and processes that it creates stay in that host.
    pub(crate) fn on<T: Send>(&self, host: &str, work: impl FnOnce() -> T + Send) -> T {
        in_namespace(&self.namespace(host), work).unwrap()
    }

    /// Runs a program in a host and returns its output. Panics if the program fails.
    pub(crate) fn exec(&self, host: &str, argv: &[&str]) -> String {
        let program = tool_path(argv[0]).expect(argv[0]);
        let output = self.on(host, || Command::new(program).args(&argv[1..]).output());
        let output = output.unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{argv:?} on {host}: {stderr}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Like [`Self::exec`], for a command line whose arguments contain no spaces.
    pub(crate) fn run(&self, host: &str, command: &str) -> String {
        self.exec(host, &command.split(' ').collect::<Vec<_>>())
    }

    /// Sets a file below `/proc/sys/net` in a host.
    pub(crate) fn sysctl(&self, host: &str, key: &str, value: &str) {
        let path = format!("/proc/sys/net/{key}");
        self.on(host, || std::fs::write(path, value).unwrap());
    }
}

pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().build().unwrap().block_on(future)
}
