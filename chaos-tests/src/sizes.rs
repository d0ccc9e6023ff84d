//! A small cluster that grows to ten times the usual size, in one respect at a time.

use std::fmt::Write as _;
use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use crate::cluster::{Cluster, ClusterError, Status, on_every_address};
use crate::lab::{Lab, LabError, format_mac};
use crate::services::HttpServer;

/// The host that has the addresses of all checked servers.
const SERVER: &str = "serv1";

/// Time limit for a change to take effect. It allows for a debug build.
const WAIT_MAX: Duration = Duration::from_secs(90);

/// Heartbeats are as by default, with more patience, so that a busy machine causes no failover.
const CONF: &str = "
Services
  Service web tcp:80 connect
EndServices
Servers
  Server serv1 10.1.0.11 direct
EndServers
ServerPool Web
  AddServer serv1 web
EndServerPool
AtmPool
  HeartBeatDelay 200ms
  MaxLostHeartbeats 15
  NumServers 2000
  NumServices 4000
EndAtmPool
VirtualHost 10.1.0.100 verify=possible
  AddServerPool Web
EndVirtualHost
";

/// The cluster, and the host of the ATM that was active when it started.
pub struct Growing {
    _web: HttpServer,
    pub cluster: Cluster,
    pub active: String,
    text: String,
}

impl Growing {
    /// Starts `atms` ATMs with keys, and one web server.
    pub fn start(atms: u8) -> Result<Self, ClusterError> {
        let lines = lines(1..=atms, |n| format!("AddAtm 10.1.0.{n}"));
        let text = insert(CONF, "EndAtmPool", &lines);
        let lab = Lab::builder().conf(text.clone());
        let cluster = Cluster::start_prepared(lab, Lab::give_new_keys)?.unchecked();
        let serve = || HttpServer::start(on_every_address(80), SERVER);
        let web = cluster.lab().in_netns(SERVER, serve)?;
        Ok(Self {
            _web: web.map_err(LabError::io("serve checks"))?,
            active: cluster.active()?.0,
            cluster,
            text,
        })
    }

    /// Applies `count` versions of a file of 0.9 MB.
    pub fn apply_versions(&self, count: u8) -> Result<(), ClusterError> {
        let padding = lines(0..900, |_| "#".repeat(999));
        (0..count).try_for_each(|n| self.apply(&format!("# {n}\n{}{padding}", self.text)))
    }

    /// Returns the address of a checked server.
    pub fn server(number: u16) -> Ipv4Addr {
        address([10, 66], number)
    }

    /// Adds `count` servers that get pings and TCP checks, and waits until all have passed. Every
    /// host can reach them.
    pub fn add_checked_servers(&self, count: u16) -> Result<(), ClusterError> {
        let (lab, all) = (self.cluster.lab(), || (0..count).map(Self::server));
        let mac = format_mac(lab.host(SERVER)?.mac());
        let addresses = lines(all(), |it| format!("address add {it} dev eth0"));
        // All namespaces share the kernel's limit of 1,024 learned neighbours.
        let neighbours = lines(all(), |it| format!("neigh add {it} lladdr {mac} dev eth0"))
            + "route add 10.66.0.0/16 dev eth0\n";
        for host in lab.hosts() {
            let batch = host.dir().join("batch");
            let commands = if host.is_server() {
                &addresses
            } else {
                &neighbours
            };
            fs::write(&batch, commands).map_err(LabError::io("write a batch"))?;
            host.capture_stdout(["ip", "-batch", &batch.to_string_lossy()])?;
        }
        let servers = lines(0..count, |n| {
            format!("Server s{n} {} direct", Self::server(n))
        });
        let offers = lines(0..count, |n| format!("AddServer s{n} web"));
        let text = insert(&self.text, "EndServers", &servers);
        self.apply(&insert(&text, "EndServerPool", &offers))?;
        let accept = |status: &Status| {
            let mut services = status.virtual_hosts.iter().flat_map(|it| &it.services);
            services.any(|it| it.servers_accepting > count.into())
        };
        let (what, hosts) = ("every server to pass", [&self.active]);
        self.cluster
            .wait_for(what, &hosts, WAIT_MAX, accept)
            .map(drop)
    }

    /// Adds `count` services without checks, and ten servers that offer each of them.
    pub fn add_services(&self, count: u16) -> Result<(), ClusterError> {
        let services = lines(0..count, |n| format!("Service v{n} tcp:{} none", 1000 + n));
        let servers = lines(20..30, |n| format!("Server s{n} 10.1.0.{n} direct noping"));
        let names = Vec::from_iter((0..count).map(|n| format!("v{n}")));
        let offers = lines(20..30, |n| {
            lines(names.chunks(50), |it| {
                format!("AddServer s{n} {}", it.join(" "))
            })
        });
        let text = insert(&self.text, "EndServices", &services);
        let text = insert(&text, "EndServers", &servers);
        self.apply(&insert(&text, "EndServerPool", &offers))
    }

    /// Adds `count` floating addresses in one network, and returns them.
    pub fn add_floating(&self, count: u16) -> Result<Vec<Ipv4Addr>, ClusterError> {
        let all = Vec::from_iter((0..count).map(|n| address([10, 7], n)));
        let hosts = lines(&all, |it| {
            format!("VirtualHost {it}/16 verify=possible\nEndVirtualHost")
        });
        self.apply(&(self.text.clone() + &hosts)).map(|()| all)
    }

    /// Returns the response of the ATM on `host` to a request for `/metrics`.
    pub fn scrape(&self, host: &str) -> Result<String, ClusterError> {
        let scrape = || -> io::Result<String> {
            let (mut stream, mut response) = (TcpStream::connect("127.0.0.1:9410")?, String::new());
            stream.set_read_timeout(Some(WAIT_MAX))?;
            stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
            stream.read_to_string(&mut response).map(|_| response)
        };
        let response = self.cluster.lab().in_netns(host, scrape)?;
        Ok(response.map_err(LabError::io("read the metrics"))?)
    }

    fn apply(&self, text: &str) -> Result<(), ClusterError> {
        let applied = self.cluster.apply(&self.active, text, &["--timeout", "30"]);
        applied?.json::<serde_json::Value>().map(drop)
    }
}

fn address([first, second]: [u8; 2], number: u16) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(first, second, 0, 1).to_bits() + u32::from(number))
}

fn lines<T>(items: impl IntoIterator<Item = T>, line: impl Fn(T) -> String) -> String {
    items.into_iter().fold(String::new(), |mut text, item| {
        let _never_fails = writeln!(text, "{}", line(item));
        text
    })
}

/// Inserts `lines` before the line `end`.
fn insert(text: &str, end: &str, lines: &str) -> String {
    text.replace(&format!("\n{end}\n"), &format!("\n{lines}{end}\n"))
}
