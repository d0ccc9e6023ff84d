"""Records how the kernel's IPVS forwards a set of frames. `make ipvs-fixtures` runs it in the guest.

Usage: record_ipvs.py DIRECTORY

Writes one capture for each forwarding method. Each step of a capture consists of a marker frame
that holds the step's name, the frames sent to IPVS, and the frames that IPVS sent in return.
tests/e2e/forwarding/ipvs.rs replays the captures, and configures the same services.
"""

import itertools
import socket
import subprocess
import sys
from ipaddress import ip_address

from scapy.layers.inet import ICMP, IP, TCP, UDP, IPOption_EOL, IPOption_NOP, fragment
from scapy.layers.inet6 import ICMPv6EchoRequest, ICMPv6PacketTooBig, IPv6, IPv6ExtHdrFragment
from scapy.layers.l2 import ARP, Ether
from scapy.utils import PcapWriter

DIRECTOR, UPLINK = "10.0.0.1", "10.0.0.254"
VIP4, VIP6 = "10.0.0.100", "2001:db8::a00:64"
MTU = 1500
MARKER = 0x88B5  # The EtherType for local experiments (IEEE 802).

# Name, ipvsadm's option, VIP, server, port. IPVS has no counterpart of `nat source=`.
SERVICES = [
    ("tunnel-4in4", "-i", VIP4, "10.0.0.11", 81),
    ("tunnel-6in6", "-i", VIP6, "2001:db8::a00:15", 82),
    ("tunnel-4in6", "-i", VIP4, "2001:db8::a00:16", 83),
    ("tunnel-6in4", "-i", VIP6, "10.0.0.12", 84),
    ("direct-v4", "-g", VIP4, "10.0.0.13", 85),
    ("direct-v6", "-g", VIP6, "2001:db8::a00:17", 86),
    ("nat-v4", "-m", VIP4, "10.0.0.14", 87),
]

# Each case has its own client port, so that it starts without a connection.
CLIENT_PORTS = itertools.count(40000)


def mac(address):
    """Returns 02:00 and the last four bytes of the address, which the replay assumes too."""
    return "02:00:" + ip_address(address).packed[-4:].hex(":")


def steps(method, vip, server, port):
    """Yields the name of each step, and the frames to send in it."""
    v4 = vip == VIP4
    client, router = ("192.0.2.7", "198.51.100.1") if v4 else ("2001:db8:1::7", "2001:db8:2::1")
    overhead = 0 if method != "-i" else 40 if ":" in server else 20
    case = sport = None

    def begin(name):
        nonlocal case, sport
        case, sport = name, next(CLIENT_PORTS)

    def step(name, *packets, sender=UPLINK):
        link = Ether(src=mac(sender), dst=mac(DIRECTOR), type=0x0800 if v4 else 0x86DD)
        return f"{case}: {name}", [bytes(link) + bytes(packet) for packet in packets]

    def ip(src=client, dst=vip, tos=0, ttl=61, flags="DF", **more):
        if v4:
            return IP(src=src, dst=dst, tos=tos, ttl=ttl, flags=flags, id=sport, **more)
        return IPv6(src=src, dst=dst, tc=tos, hlim=ttl, **more)

    def tcp(flags, data=b"", dport=port, header=None):
        return (header or ip()) / TCP(sport=sport, dport=dport, flags=flags, seq=1000) / data

    def udp(data, dport=port, header=None):
        return (header or ip()) / UDP(sport=sport, dport=dport) / data

    def reply(source, flags, data=b""):
        return ip(source, client) / TCP(sport=port, dport=sport, flags=flags, ack=1001) / data

    def filled(length, header=None):
        return tcp("A", b"Z" * (length - len(tcp("A"))), header=header)

    def too_big(quoted):
        error = ICMP(type=3, code=4, nexthopmtu=1400) if v4 else ICMPv6PacketTooBig(mtu=1400)
        return ip(router) / error / bytes(reply(vip, "A", b"3" * 200))[:quoted]

    def damaged(packet, offset):
        data = bytearray(bytes(packet))
        data[offset] ^= 0x55
        return data

    begin("connection")
    yield step("syn", tcp("S"))
    yield step("ack", tcp("A"))
    yield step("data", tcp("PA", b"GET / HTTP/1.1\r\n\r\n"))
    yield step("odd length", tcp("PA", b"odd"))
    yield step("fin", tcp("FA"))
    yield step("rst", tcp("R"))

    begin("tos and ttl")
    yield step("EF, 64 hops", tcp("S", header=ip(tos=0xB8, ttl=64)))
    yield step("CS1 and ECT(0), 255 hops", tcp("S", header=ip(tos=0x22, ttl=255)))
    yield step("ECN CE, 2 hops", tcp("S", header=ip(tos=0x03, ttl=2)))

    begin("last hop")
    yield step("ttl 1", tcp("S", header=ip(ttl=1)))

    begin("fits exactly")
    yield step("syn", tcp("S"))
    yield step("data", filled(MTU - overhead))

    begin("udp")
    yield step("first", udp(b"who is there"))
    yield step("second", udp(b"!"))

    begin("fragments")
    datagram = udp(b"\xa5" * 1300, header=ip(flags=0))
    if v4:
        yield step("two", *fragment(datagram, 1000))
    else:
        data = bytes(datagram)[40:]
        first = ip() / IPv6ExtHdrFragment(nh=17, id=sport, m=1) / data[:1000]
        second = ip() / IPv6ExtHdrFragment(nh=17, id=sport, offset=125) / data[1000:]
        yield step("two", first, second)

    begin("error from a router")
    yield step("syn", tcp("S"))
    yield step("too big, quoted whole", too_big(None))

    begin("unknown connection")
    yield step("ack", tcp("A", b"late"))

    begin("damaged segment")
    yield step("syn", tcp("S"))
    yield step("wrong tcp checksum", damaged(tcp("PA", b"damaged"), -1))

    begin("echo")
    request = ICMP(id=0x1234, seq=1) / b"ping" if v4 else ICMPv6EchoRequest(id=0x1234, data=b"ping")
    yield step("request", ip(tos=0x20 if v4 else 0) / request)

    begin("closed port")
    yield step("syn", tcp("S", dport=99))
    yield step("datagram", udp(b"?", dport=99))

    if overhead:
        begin("too big")
        yield step("syn", tcp("S"))
        yield step("one byte more", filled(MTU - overhead + 1))
        yield step("a full frame", filled(MTU))

    if overhead and v4:
        begin("needs fragmentation")
        yield step("syn", tcp("S"))
        yield step("a full frame without df", filled(MTU, ip(flags=0)))

    if v4:
        begin("without df")
        yield step("syn", tcp("S", header=ip(flags=0)))

        begin("options")
        yield step("syn", tcp("S", header=ip(options=[IPOption_NOP()] * 3 + [IPOption_EOL()])))

        begin("short error from a router")
        yield step("syn", tcp("S"))
        yield step("too big, 8 bytes quoted", too_big(28))

        begin("damaged header")
        yield step("wrong header checksum", damaged(tcp("S"), 10))

    if method == "-m":
        begin("replies")
        yield step("syn", tcp("S"))
        yield step("syn-ack", reply(server, "SA"), sender=server)
        yield step("ack", tcp("A"))
        yield step("data", reply(server, "PA", b"HTTP/1.1 200 OK\r\n\r\n!"), sender=server)
        yield step("fin", reply(server, "FA"), sender=server)
        yield step("udp request", udp(b"who is there"))
        datagram = ip(server, client) / UDP(sport=port, dport=sport) / b"I am"
        yield step("udp reply", datagram, sender=server)

        begin("error from the server")
        yield step("datagram", udp(b"who is there"))
        received = bytes(udp(b"who is there", header=ip(dst=server, ttl=60)))
        error = ip(server, client) / ICMP(type=3, code=3)
        yield step("port unreachable", error / received, sender=server)
        yield step("port unreachable, 8 bytes quoted", error / received[:28], sender=server)


def start_director():
    """Sets up IPVS in a network namespace, at the far end of the interface `wire`."""
    script = f"""
        ip link set lo up
        sysctl -q net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 \
            net.ipv4.icmp_ratelimit=0 net.ipv6.icmp.ratelimit=0 net.ipv6.conf.eth0.accept_dad=0 \
            net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.eth0.rp_filter=0 \
            net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.eth0.send_redirects=0
        ethtool -K eth0 tx off >/dev/null
        ip link set eth0 addrgenmode none up
        ip address add {DIRECTOR}/24 dev eth0
        ip address add 10.0.0.99/24 dev eth0
        ip address add 2001:db8::a00:1/64 dev eth0 nodad
        ip address add {VIP4} dev lo
        ip address add {VIP6} dev lo nodad
    """
    for uplink in UPLINK, "2001:db8::a00:fe":
        script += f"ip route add default via {uplink}\n"
        script += f"ip neighbour add {uplink} lladdr {mac(uplink)} dev eth0\n"
    for _, method, vip, server, port in SERVICES:
        script += f"ip neighbour add {server} lladdr {mac(server)} dev eth0\n"
        vip, server = (f"'[{address}]'" if ":" in address else address for address in (vip, server))
        for protocol in "-t", "-u":
            script += f"ipvsadm -A {protocol} {vip}:{port} -s rr\n"
            script += f"ipvsadm -a {protocol} {vip}:{port} -r {server}:{port} {method}\n"
    wiring = f"""
        ip netns add director
        ip link add wire type veth peer name eth0 netns director address {mac(DIRECTOR)}
        ip link set wire addrgenmode none arp off up
        ip netns exec director sh -ec "$0"
    """
    subprocess.run(["sh", "-ec", wiring, script], check=True)


def exchange(wire, frames):
    """Sends the frames, and returns the director's unicast IP frames.

    The guest has one CPU and handles frames in order. So an ARP request goes last, and its reply
    marks the end of the output.
    """
    request = ARP(hwsrc=mac(UPLINK), psrc=UPLINK, pdst=DIRECTOR)
    for frame in frames + [bytes(Ether(src=mac(UPLINK), dst=mac(DIRECTOR)) / request)]:
        wire.send(frame)
    output = []
    while True:
        frame, (_, ethertype, kind, *_) = wire.recvfrom(4096)
        if ethertype == 0x0806:
            return output
        if kind == socket.PACKET_OTHERHOST:
            output.append(frame)


def main(directory):
    start_director()
    wire = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    wire.bind(("wire", 3))  # ETH_P_ALL
    wire.settimeout(5)
    for name, *service in SERVICES:
        with PcapWriter(f"{directory}/{name}.pcap", linktype=1) as capture:
            capture.write_header(None)
            for step, frames in steps(*service):
                marker = bytes(12) + MARKER.to_bytes(2, "big") + step.encode()
                for frame in [marker] + frames + exchange(wire, frames):
                    capture.write_packet(frame, sec=0, usec=0)
        print("recorded", name, flush=True)


main(sys.argv[1])
