"""Two ATMs on networks other than a plain switch: OVN, EVPN, and a cloud provider's router."""

import contextlib
import http.server
import json
import os
import re
import socket
import socketserver
import subprocess
import threading
import time
import urllib.request
from pathlib import Path

from lab import PROGRAMS, ROOT, TARGET, Lab, run, wait_for

VIP = "10.1.0.100"
ROUTER = "10.1.0.252"
PAIR = ("atm1", "atm2")
ETH_P_ALL, ETH_P_ARP = 0x0003, 0x0806
QUIET = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
# The Makefile installs moto and the AWS CLI here.
AWS_TOOLS = Path(os.environ.get("ATM_AWS_TOOLS", TARGET / "tools" / "aws")) / "bin"


class Site(Lab):
    """atm1 and atm2 run HAProxy, which answers with the host's name. No atmd runs yet."""

    def __init__(self, *options):
        pool = "".join(f"AddAtm 10.1.0.{number}\n" for number in (1, 2, 3))
        conf = f"AtmPool\n{pool}EndAtmPool\nVirtualHost {VIP}/24\nEndVirtualHost\n"
        super().__init__(conf, "--gateway", "--no-daemons", *options)
        switch = self.namespace("atm1").removesuffix("atm1") + "sw"
        self.hosts["switch"] = {"namespace": switch}
        self.bridge = self.sh("switch", "ip -o link show p-atm1").split(" master ")[1].split()[0]
        self.sh("switch", "nft flush ruleset")
        self.daemons = {}
        self.vip = VIP
        for host in PAIR:
            proxy = self.dir / host / "haproxy.cfg"
            proxy.write_text(
                "defaults\n mode http\n timeout client 1m\nfrontend front\n bind :::80\n"
                f" http-request return status 200 content-type text/plain string {host}\n")
            self.spawn(host, "haproxy", "-db", "-n", "100", "-f", proxy)

    def namespace(self, host):
        return self.hosts[host]["namespace"]

    def sh(self, host, script, **options):
        with self.inside(host):
            return run("sh", "-ec", script, **options).stdout

    def spawn(self, host, *argv, **options):
        with self.inside(host):
            child = subprocess.Popen(argv, start_new_session=True, **{**QUIET, **options})
        self._children.append(child)
        return child

    def start_atms(self, virtual_hosts, witness=False, interfaces=None):
        """Starts atmd with default settings, and waits for a cluster that is OK."""
        third = "AddAtm 10.1.0.3 witness\n" if witness else ""
        conf = f"AtmPool\nAddAtm 10.1.0.1\nAddAtm 10.1.0.2\n{third}EndAtmPool\n{virtual_hosts}\n"
        for host in PAIR + ("atm3",) * witness:
            (self.dir / host / "clusterserver.conf").write_text(conf)
            settings = self.dir / host / "atmd.toml"
            text = re.sub(r"(?m)^(peer_listen|programs|interfaces|name) .*\n", "",
                          settings.read_text())
            if interfaces:
                text = f"interfaces = {json.dumps(interfaces)}\n{text}"
            settings.write_text(f'programs = ["{self.dir}"]\n{text}')
            self.boot(host)
        self.wait_until_ok()

    def boot(self, host):
        self.sh(host, "nft add table inet off; nft delete table inet off;"
                      "nft add table arp off; nft delete table arp off")
        with open(self.dir / host / "atmd.log", "a") as log:
            self.daemons[host] = self.start(
                host, PROGRAMS / "atmd", "--config", self.dir / host / "atmd.toml", stderr=log)

    def crash(self, host):
        """Silences a host as a power failure would. Its link stays up."""
        drop = "off { chain out { type filter hook output priority -500; policy drop; }; }"
        self.sh(host, f"nft 'table inet {drop}; table arp {drop}'")
        self.stop(self.daemons[host])
        self.sh(host, f"ip address flush to {self.vip}")

    def wait_until_ok(self, host="atm1"):
        return wait_for("the status OK", lambda: self.atmctl(host, "status", "--check"), 90)

    def ask(self, host="client", address=None):
        """Returns the name of the host that answers at the address, or an empty string."""
        return self.sh(host, f"curl -s -m 1 --noproxy '*' {address or self.vip}", check=False)

    def wait_for_server(self, name, asking="client"):
        wait_for(f"an answer from {name}", lambda: self.ask(asking) == name)

    def owner_and_backup(self):
        owner = wait_for("an answer", self.ask)
        return owner, PAIR[1 - PAIR.index(owner)]

    def owners(self):
        return [host for host in PAIR if self.sh(host, f"ip -o address show to {self.vip}")]

    def put_client_behind_router(self):
        self.sh("client", "ip address flush eth0; ip address add 10.2.0.9/24 dev eth0;"
                          "ip route replace default via 10.2.0.1")

    def add_second_network(self, numbered=PAIR):
        """Connects eth1 of the ATMs to the gateway at 10.9.0.252."""
        self.sh("switch", "ip link add second up type bridge")
        for host, number in (("atm1", 1), ("atm2", 2), ("gateway", 252)):
            self.sh("switch", f"ip link add s-{host} up master second type veth "
                              f"peer name eth1 netns {self.namespace(host)}")
            self.sh(host, "sysctl -qw net.ipv6.conf.eth1.disable_ipv6=1; ip link set eth1 up")
            if host in (*numbered, "gateway"):
                self.sh(host, f"ip address add 10.9.0.{number}/24 dev eth1")


def use_ovn(site):
    """Replaces the bridge with OVN, set up as Neutron does it for an allowed address pair.

    There is no security group, because stateful ACLs abort Open vSwitch's userspace datapath.
    """
    home = site.dir / "ovn"
    home.mkdir()
    names = ("OVS_RUNDIR", "OVN_RUNDIR", "OVS_SYSCONFDIR", "OVN_SYSCONFDIR")
    env = {**os.environ, **dict.fromkeys(names, str(home))}

    def vsctl(line):
        run("ovs-vsctl", "--timeout", 60, *line.split(), env=env)

    def nbctl(line):
        site.sh("switch", f"ovn-nbctl --timeout 60 --db unix:{home}/nb.sock {line}", env=env)

    for name, schema in (("db", "openvswitch/vswitch"), ("nb", "ovn/ovn-nb"), ("sb", "ovn/ovn-sb")):
        run("ovsdb-tool", "create", home / f"{name}.db", f"/usr/share/{schema}.ovsschema")
        site.spawn("switch", "ovsdb-server", home / f"{name}.db",
                   "--remote", f"punix:{home}/{name}.sock", env=env)
        wait_for(f"the database {name}", (home / f"{name}.sock").exists)
    chassis = ("system-id=hv", f"ovn-remote=unix:{home}/sb.sock", "ovn-encap-type=geneve",
               "ovn-encap-ip=127.0.0.1", "ovn-bridge-datapath-type=netdev")
    vsctl(f"--no-wait init -- set open . {' '.join(f'external_ids:{it}' for it in chassis)} "
          "-- add-br br-int -- set bridge br-int datapath_type=netdev fail_mode=secure")
    site.spawn("switch", "ovs-vswitchd", "--disable-system", env=env)
    site.spawn("switch", "ovn-northd", "--ovnnb-db", f"unix:{home}/nb.sock",
               "--ovnsb-db", f"unix:{home}/sb.sock", env=env)
    site.spawn("switch", "ovn-controller", f"unix:{home}/db.sock", env=env)
    nbctl("lr-add r -- set logical_router r options:always_learn_from_arp_request=false "
          "options:dynamic_neigh_routers=true")
    for n, address in ((1, ROUTER), (2, "10.2.0.1")):
        nbctl(f"ls-add s{n} -- lrp-add r r{n} 02:00:00:00:ff:0{n} {address}/24 "
              f"-- lsp-add s{n} up{n} -- lsp-set-type up{n} router "
              f"-- lsp-set-addresses up{n} router -- lsp-set-options up{n} router-port=r{n}")
    site.put_client_behind_router()
    for host, address in (("atm1", "10.1.0.1"), ("atm2", "10.1.0.2"), ("client", "10.2.0.9")):
        mac = site.sh(host, "ethtool -K eth0 tx off >/dev/null; ip -br link show eth0").split()[2]
        site.sh("switch", f"ip link set p-{host} nomaster")
        vsctl(f"add-port br-int p-{host} -- set interface p-{host} external_ids:iface-id={host}")
        nbctl(f"lsp-add s{address[3]} {host} -- lsp-set-addresses {host} '{mac} {address}' "
              f"-- lsp-set-port-security {host} '{mac} {address} {VIP}'")
    nbctl(f"--wait=hv lsp-add s1 vip -- lsp-set-addresses vip '02:00:00:00:ff:09 {VIP}' "
          f"-- lsp-set-type vip virtual -- lsp-set-options vip virtual-ip={VIP} "
          "virtual-parents=atm1,atm2")
    wait_for("OVN to forward", lambda: site.ask(address="10.1.0.2"))


def use_evpn(site):
    """Builds two leaves with FRR, VXLAN, ARP suppression and an anycast gateway.

    The host `gateway` becomes the leaf of atm1. All other hosts stay on the switch, which
    routes for the client: Linux floods no gratuitous ARP to a leaf that suppresses ARP.
    """
    bridge = site.bridge
    site.sh("switch", "ip link set p-gateway nomaster;"
                      f"ip link set p-atm1 netns {site.namespace('gateway')}")
    site.sh("gateway", f"ip address flush eth0; ip link add {bridge} up type bridge;"
                       f"ip link set p-atm1 up master {bridge}")
    for n, leaf, link in ((1, "gateway", "eth0"), (2, "switch", "p-gateway")):
        site.sh(leaf, f"""
            ip link set lo up; ip link set {link} mtu 1600; ip address add 10.9.0.{n}/24 dev {link}
            ip link add vx up master {bridge} type vxlan id 7 dstport 4789 \
                local 10.9.0.{n} nolearning
            bridge link set dev vx neigh_suppress on learning off
            ip link set {bridge} address 02:00:00:00:ff:01
            ip address add {ROUTER}/24 dev {bridge}
            sysctl -qw net.ipv4.conf.{bridge}.arp_accept=1""")
        home, peer = site.dir / f"leaf{n}", f"neighbor 10.9.0.{3 - n}"
        run("install", "-d", "-o", "frr", home)
        (home / "zebra.conf").touch()
        (home / "bgpd.conf").write_text(
            f"router bgp 65000\nbgp router-id 10.9.0.{n}\n{peer} remote-as 65000\n"
            f"{peer} timers connect 1\naddress-family l2vpn evpn\n{peer} activate\n"
            "advertise-all-vni\n")
        for daemon in ("zebra", "bgpd"):
            # FRR keeps its crash logs in /var/tmp, under names that two instances would share.
            site.spawn(leaf, "unshare", "--mount", "sh", "-c", f"""
                mount -t tmpfs tmpfs /var/tmp
                exec /usr/lib/frr/{daemon} -f {home}/{daemon}.conf -i {home}/{daemon}.pid \
                    -z {home}/api --vty_socket {home} -P 0""")
            wait_for("zebra", (home / "api").exists)
        with site.inside(leaf):
            threading.Thread(target=_snoop_arp, args=(f"p-atm{n}", bridge), daemon=True).start()
    site.put_client_behind_router()
    site.sh("switch", "ip link set p-client nomaster; ip address add 10.2.0.1/24 dev p-client;"
                      "sysctl -qw net.ipv4.ip_forward=1")
    site.sh("gateway", "ip route add 10.2.0.0/24 via 10.9.0.2; sysctl -qw net.ipv4.ip_forward=1")
    wait_for("the fabric to forward", lambda: site.ask(address="10.1.0.1"))


def _snoop_arp(port, bridge):
    """Learns from gratuitous ARP on an access port, as a switch does.

    Linux alone never replaces the entry that FRR has installed for a host on another leaf.
    """
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as tap, contextlib.suppress(OSError):
        tap.bind((port, ETH_P_ALL))
        while True:
            frame, (_, protocol, direction, *_) = tap.recvfrom(100)
            mac, sender, target = frame[22:28], frame[28:32], frame[38:42]
            if protocol == ETH_P_ARP and direction != socket.PACKET_OUTGOING and sender == target:
                run("ip", "neighbour", "replace", socket.inet_ntoa(sender), "dev", bridge,
                    "lladdr", mac.hex(":"), "nud", "reachable", check=False)


class Cloud:
    """A provider's router and API. Each host has a /32, and no Ethernet connects the hosts.

    `claim` is the `Claim` line. `faults` holds "down", or "refuse" or "late" for the next take.
    """

    API = "169.254.169.254"

    def __init__(self, site, program, argument, settings):
        self.site, self.faults, self.takes = site, set(), []
        site.vip = "203.0.113.88"
        site.put_client_behind_router()
        site.sh("switch", f"""
            ip link set lo up; ip address add {self.API} dev lo; sysctl -qw net.ipv4.ip_forward=1
            ip link set p-client nomaster; ip address add 10.2.0.1/24 dev p-client""")
        for n in (1, 2, 3):
            site.sh("switch", f"""
                ip link set p-atm{n} nomaster address 02:00:00:00:ff:01
                ip address add {ROUTER}/32 dev p-atm{n}; ip route add 10.1.0.{n} dev p-atm{n}""")
            site.sh(f"atm{n}", f"""
                ip address flush eth0 scope global; ip address add 10.1.0.{n}/32 dev eth0
                ip route add {ROUTER} dev eth0; ip route replace default via {ROUTER}
                ip neighbour flush all; ip -6 route flush default""")
        (site.dir / "claim.env").write_text(settings)
        wrapper = site.dir / "claim"
        wrapper.write_text(f"#!/bin/sh\nATM_CLAIM_SETTINGS={site.dir}/claim.env "
                           f'exec {ROOT}/packaging/claim/{program} "$@"\n')
        wrapper.chmod(0o755)
        self.claim = f"Claim {wrapper} args={argument}"
        cloud = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
                status, text = cloud._serve(self.path, body, int(self.client_address[0][-1]))
                self.send_response(status)
                self.send_header("Content-Type", "application/json")
                self.end_headers()
                self.wfile.write(text.encode())

            do_POST = do_PUT = do_GET

            def log_message(self, *_):
                pass

        with site.inside("switch"):
            # HTTPServer would look up its own name, which takes long without a resolver.
            self.server = socketserver.ThreadingTCPServer((self.API, 80), Handler)
            self.server.handle_error = lambda *_: None
            threading.Thread(target=self.server.serve_forever, daemon=True).start()

    def close(self):
        self.server.shutdown()
        self.server.server_close()

    def _serve(self, path, body, caller):
        if (text := self.metadata(path, caller)) is not None:
            return 200, text
        is_take = self.is_take(body)
        if "down" in self.faults or is_take and self._consume("refuse"):
            return 403, "{}"
        if is_take and self._consume("late"):
            time.sleep(6)
        text = self.call(path, body)
        if is_take:
            self.site.sh("switch", f"ip route replace {self.site.vip} via 10.1.0.{self.target()}")
            self.takes.append(f"atm{caller}")
        return 200, text

    def _consume(self, fault):
        return fault in self.faults and not self.faults.remove(fault)


class Hetzner(Cloud):
    """Our own model of the calls that `hcloud floating-ip` makes. Server N is atmN."""

    def __init__(self, site):
        self.address = {"id": 4711, "ip": "203.0.113.88", "type": "ipv4", "server": None,
                        "home_location": {}}
        settings = f"HCLOUD_ENDPOINT=http://{self.API}/v1\nHCLOUD_TOKEN={'0' * 64}\n"
        super().__init__(site, "hetzner", 4711, settings)

    def metadata(self, path, caller):
        return str(caller) if path == "/hetzner/v1/metadata/instance-id" else None

    def is_take(self, body):
        return bool(body)

    def call(self, path, body):
        self.address.update(json.loads(body or "{}"))
        action = {"id": 1, "status": "success", "progress": 100}
        server = {"id": int(path[-1]) if path[-1].isdigit() else 0}
        return json.dumps({"floating_ip": self.address, "server": server,
                           "action": action, "actions": [action]})

    def target(self):
        return self.address["server"]


class Aws(Cloud):
    """Passes the calls of the AWS CLI on to moto, and follows its route table."""

    def __init__(self, site):
        self.site = site
        site.sh("switch", "ip link set lo up")
        site.spawn("switch", AWS_TOOLS / "moto_server",
                   env={**os.environ, "MOTO_EC2_LOAD_DEFAULT_AMIS": "false"})
        vpc = wait_for("moto", lambda: self._find("vpcId", "CreateVpc&CidrBlock=10.1.0.0/16"),
                       120, ignoring=(OSError,))
        subnet = self._find("subnetId", f"CreateSubnet&VpcId={vpc}&CidrBlock=10.1.0.0/24")
        self.table = self._find("routeTableId", f"CreateRouteTable&VpcId={vpc}")
        create = f"CreateNetworkInterface&SubnetId={subnet}"
        self.interfaces = [self._find("networkInterfaceId", create) for _ in range(3)]
        self._find("return", f"CreateRoute&RouteTableId={self.table}&DestinationCidrBlock="
                             f"203.0.113.88/32&NetworkInterfaceId={self.interfaces[2]}")
        settings = (f"PATH={AWS_TOOLS}:$PATH\nAWS_ENDPOINT_URL=http://{self.API}\n"
                    "AWS_ACCESS_KEY_ID=test\nAWS_SECRET_ACCESS_KEY=test\n")
        super().__init__(site, "aws", self.table, settings)

    def metadata(self, path, caller):
        return {
            "/latest/api/token": "token",
            "/latest/meta-data/mac": "0a:01",
            "/latest/meta-data/network/interfaces/macs/0a:01/interface-id":
                self.interfaces[caller - 1],
            "/latest/meta-data/placement/region": "us-east-1",
        }.get(path)

    def is_take(self, body):
        return "Action=ReplaceRoute" in body

    def call(self, _, body):
        scope = {"Authorization": "AWS4-HMAC-SHA256 Credential=test/0/us-east-1/ec2/aws4_request"}
        request = urllib.request.Request("http://127.0.0.1:5000/", body.encode(), scope)
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with self.site.inside("switch"), direct.open(request) as reply:
            return reply.read().decode()

    def target(self):
        describe = f"DescribeRouteTables&RouteTableId.1={self.table}"
        return self.interfaces.index(self._find("networkInterfaceId", describe)) + 1

    def _find(self, element, action):
        reply = self.call("/", f"Version=2016-11-15&Action={action}")
        return re.search(f"<{element}>(.*?)<", reply)[1]
