//! A cluster whose part has thousands of VIPs on 100 nodes, as under Kubernetes (ADR-0041).
//!
//! Two nodes are hosts that run `atmd` and use `tunnel`. The other nodes are extra addresses on the
//! second host, and use `direct`.

use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use proto::admin::v1;
use proto::admin::v1::admin_service_client::AdminServiceClient;
use tokio::runtime::{Builder, Runtime};
use tonic::transport::{Channel, Endpoint};

use crate::cluster::{
    Cluster, ClusterError, Status, on_every_address, only_lines, patient_configuration, wait_until,
};
use crate::lab::{ATMD, LINES_PORT, Lab};
use crate::services::HttpServer;

/// The number of nodes in the pool.
pub const NODES: u8 = 100;

/// Every n-th service has its own health check port, as with the Kubernetes traffic policy `Local`.
pub const OWN_CHECK_EVERY: u16 = 400;

const PART: &str = "
Part k8s
  Addresses 10.64.0.0/20
  ServerNetwork 10.1.0.0/24
  ServerNetwork 10.66.0.0/24
  NumServices 4000
EndPart
";

const HOSTS: [&str; 2] = ["serv1", "serv2"];

/// kube-proxy's health port. Per-service check ports follow it.
const CHECK_PORT: u16 = 10_256;
const CHECK_PORTS: u16 = 6;

/// Time limit for an API call, and for all nodes' health checks to agree. It allows for a debug
/// build.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// The cluster, and a connection to the ATM that was active when the cluster started.
pub struct Scale {
    _checked: Vec<HttpServer>,
    client: AdminServiceClient<Channel>,
    runtime: Runtime,
    pub cluster: Cluster,
    pub active: String,
    vips: u16,
}

impl Scale {
    /// Starts three ATMs with a part that has the server pool but no VIPs yet.
    pub fn start() -> Result<Self, ClusterError> {
        let text = only_lines(&patient_configuration(3, HOSTS.len())?)? + PART;
        let cluster = Cluster::start_prepared(Lab::builder().conf(text), |lab| {
            for host in lab.hosts() {
                host.capture_stdout(["ip", "route", "add", "10.64.0.0/14", "dev", "eth0"])?;
            }
            let add = (2..NODES).map(|node| format!("ip address add {} dev eth0\n", address(node)));
            let script = add.collect::<String>();
            lab.host(HOSTS[1])?
                .capture_stdout(["sh", "-ec", &script])
                .map(drop)
        })?;
        let mut checked = Vec::new();
        for host in HOSTS {
            for port in CHECK_PORT..CHECK_PORT + CHECK_PORTS {
                let start = || HttpServer::start(on_every_address(port), host);
                checked.push(
                    cluster
                        .lab()
                        .in_netns(host, start)?
                        .map_err(failed("serve checks"))?,
                );
            }
        }
        let active = cluster.active()?.0;
        let socket = cluster.lab().host(&active)?.admin_socket();
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build();
        let runtime = runtime.map_err(failed("start a runtime"))?;
        let endpoint = Endpoint::from_shared(format!("unix:{}", socket.display()));
        let endpoint = endpoint
            .map_err(failed("name the admin socket"))?
            .timeout(WAIT_MAX);
        let channel = runtime
            .block_on(endpoint.connect())
            .map_err(failed("connect"))?;
        let client = AdminServiceClient::new(channel);
        let scale = Self {
            _checked: checked,
            client,
            runtime,
            cluster,
            active,
            vips: 0,
        };
        scale.change(v1::ChangePartRequest {
            put_pools: vec![pool((0..NODES).map(|node| server(node, false)))],
            ..Default::default()
        })?;
        Ok(scale)
    }

    /// Returns the VIP with this number. `number` must be below 4,000.
    pub fn vip(number: u16) -> IpAddr {
        Ipv4Addr::from_bits(Ipv4Addr::new(10, 64, 0, 1).to_bits() + u32::from(number)).into()
    }

    /// Adds VIPs in one change until there are `vips`, at most 2,000.
    pub fn grow_to(&mut self, vips: u16) -> Result<(), ClusterError> {
        let put_virtual_hosts = (self.vips..vips).map(virtual_host).collect();
        self.vips = vips;
        self.change(v1::ChangePartRequest {
            put_virtual_hosts,
            ..Default::default()
        })
    }

    /// Adds an extra VIP if `step` is even, and deletes it if `step` is odd. Returns that VIP.
    pub fn add_or_delete(&self, step: u16) -> Result<IpAddr, ClusterError> {
        let number = self.vips + step / 2 % (OWN_CHECK_EVERY / 4);
        let (mut change, host) = (v1::ChangePartRequest::default(), virtual_host(number));
        match step % 2 {
            0 => change.put_virtual_hosts.push(host),
            _ => change.delete_virtual_hosts.push(host.name),
        }
        self.change(change).map(|()| Self::vip(number))
    }

    /// Starts or stops draining a node.
    pub fn drain(&self, node: u8, is_drained: bool) -> Result<(), ClusterError> {
        let put_servers = vec![pool([server(node, is_drained)].into_iter())];
        self.change(v1::ChangePartRequest {
            put_servers,
            ..Default::default()
        })
    }

    /// Takes the last node off the network, or brings it back.
    pub fn set_last_node(&self, is_up: bool) -> Result<(), ClusterError> {
        let (verb, node) = (if is_up { "add" } else { "del" }, address(NODES - 1));
        let host = self.cluster.lab().host(HOSTS[1])?;
        host.capture_stdout(["ip", "address", verb, &format!("{node}/32"), "dev", "eth0"])?;
        Ok(())
    }

    pub fn status(&self) -> Result<Status, ClusterError> {
        let mut client = self.client.clone();
        let status = client.get_status(v1::GetStatusRequest::default());
        let status = self
            .runtime
            .block_on(status)
            .map_err(failed("get the status"))?;
        Ok(status.into_inner())
    }

    /// Waits until `count` nodes are in rotation for every service of the part.
    pub fn wait_for_nodes(&self, count: u8) -> Result<Status, ClusterError> {
        wait_until(&format!("{count} nodes for each service"), WAIT_MAX, || {
            let status = self.status().map_err(|error| error.to_string())?;
            let services = status.virtual_hosts.iter().flat_map(|host| &host.services);
            let mut own = services.filter(|service| service.name.starts_with("k8s/"));
            match own.find(|service| service.servers_accepting != u32::from(count)) {
                Some(other) => Err(format!("{other:?}")),
                None => Ok(status),
            }
        })
    }

    /// Returns the number of TCP connections that all nodes have accepted.
    pub fn accepted(&self) -> Result<u64, ClusterError> {
        let mut sum = 0;
        for host in HOSTS {
            let listed = self.cluster.lab().host(host)?;
            let listed = listed.capture_stdout(["nstat", "-asz", "TcpPassiveOpens"])?;
            let count = listed
                .split_whitespace()
                .find_map(|word| word.parse::<u64>().ok());
            sum += count.ok_or(listed).map_err(failed("read nstat"))?;
        }
        Ok(sum)
    }

    /// Returns the CPU time of the `atmd` on `host`, including its child processes.
    pub fn cpu_time(&self, host: &str) -> Result<Duration, ClusterError> {
        let pid = self
            .cluster
            .lab()
            .record()
            .process(host, ATMD)?
            .identity
            .pid;
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).map_err(failed("read /proc"))?;
        // The fields from `utime` to `cstime` of proc_pid_stat(5), in hundredths of a second.
        let ticks = stat.split_whitespace().skip(13).take(4);
        let ticks: u64 = ticks.filter_map(|it| it.parse::<u64>().ok()).sum();
        Ok(Duration::from_millis(10 * ticks))
    }

    fn change(&self, mut request: v1::ChangePartRequest) -> Result<(), ClusterError> {
        "k8s".clone_into(&mut request.part);
        let mut client = self.client.clone();
        let changed = self.runtime.block_on(client.change_part(request));
        changed.map(drop).map_err(failed("change the part"))
    }
}

fn address(node: u8) -> Ipv4Addr {
    match node {
        0 | 1 => Ipv4Addr::new(10, 1, 0, 11 + node),
        _ => Ipv4Addr::new(10, 66, 0, node),
    }
}

fn server(node: u8, drained: bool) -> v1::PartServer {
    let is_host = usize::from(node) < HOSTS.len();
    v1::PartServer {
        name: format!("node{node}"),
        addresses: vec![address(node).to_string()],
        method: if is_host { "tunnel" } else { "direct" }.to_owned(),
        weight: None,
        drained,
    }
}

fn pool(servers: impl Iterator<Item = v1::PartServer>) -> v1::PartPool {
    v1::PartPool {
        name: "nodes".to_owned(),
        servers: servers.collect(),
    }
}

fn virtual_host(number: u16) -> v1::PartVirtualHost {
    let own_check = match number % OWN_CHECK_EVERY == OWN_CHECK_EVERY - 1 {
        true => 1 + number / OWN_CHECK_EVERY,
        false => 0,
    };
    let service = v1::PartService {
        name: "lines".to_owned(),
        protocol: "tcp".to_owned(),
        port: LINES_PORT.into(),
        pool: "nodes".to_owned(),
        check: Some(v1::PartCheck {
            kind: "http".to_owned(),
            port: (CHECK_PORT + own_check).into(),
            path: "/name".to_owned(),
            selective: own_check != 0,
        }),
        ..Default::default()
    };
    v1::PartVirtualHost {
        name: format!("service{number}"),
        addresses: vec![Scale::vip(number).to_string()],
        owner: String::new(),
        services: vec![service],
    }
}

fn failed<E: ToString>(what: &'static str) -> impl FnOnce(E) -> ClusterError {
    move |error| ClusterError::Workload {
        what: what.to_owned(),
        source: io::Error::other(error.to_string()),
    }
}
