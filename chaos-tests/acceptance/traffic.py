"""Clients that keep TCP connections busy, and notice every connection that breaks."""

import socket
import subprocess
import threading
import time

from lab import wait_for

PORT = 7000
ECHO = """
import socketserver, sys
class Echo(socketserver.StreamRequestHandler):
    def handle(self):
        for line in self.rfile:
            self.wfile.write(line)
socketserver.ThreadingTCPServer.request_queue_size = 128
socketserver.ThreadingTCPServer(("", int(sys.argv[1])), Echo).serve_forever()
"""
# A client gives up after this many seconds without a reply. TCP's backoff doubles an outage.
PATIENCE = 120


def serve_echo(lab, host, port=PORT):
    lab.start(host, "python3", "-c", ECHO, str(port), stderr=subprocess.DEVNULL)


class Traffic:
    """Connects from the lab's client to `vip`. One client keeps opening new connections.

    The `held` others keep theirs while `is_holding` is true, and otherwise for a second. Each
    waits `pause` seconds between two requests.
    """

    def __init__(self, lab, vip, held=8, pause=0.05, port=PORT):
        self.lab, self.vip, self.pause, self.port = lab, vip, pause, port
        self.is_holding, self._is_running = True, True
        self.opened, self.lost, self.longest_wait = 0, [], 0
        self._replies = [0] * (held + 1)
        self._lock = threading.Lock()

    def __enter__(self):
        clients = range(len(self._replies))
        self._threads = [threading.Thread(target=self._run, args=[n], daemon=True) for n in clients]
        for thread in self._threads:
            thread.start()
        self.wait_for_replies()
        return self

    def __exit__(self, *_):
        self._is_running = False

    def wait_for_replies(self):
        """Waits until every client has had another reply. Fails if a connection was lost."""
        before = list(self._replies)
        wait_for("replies", lambda: self.lost or all(map(int.__lt__, before, self._replies)),
                 2 * PATIENCE)
        assert not self.lost, f"lost connections: {self.lost[:5]}"

    def _run(self, number):
        with self.lab.inside("client"):
            while self._is_running:
                try:
                    self._talk(number)
                except OSError as error:
                    self.lost.append(f"{time.strftime('%T')} client {number}: {error!r}")
                    time.sleep(1)

    def _talk(self, number):
        began = asked = time.monotonic()
        with socket.create_connection((self.vip, self.port), PATIENCE) as connection:
            lines = connection.makefile("rb")
            while self._is_running:
                line = b"%d\n" % self._replies[number]
                connection.sendall(line)
                if lines.readline() != line:
                    raise OSError("closed, or a wrong reply")
                with self._lock:
                    self._replies[number] += 1
                    self.opened += asked == began
                    self.longest_wait = max(self.longest_wait, time.monotonic() - asked)
                time.sleep(self.pause)
                asked = time.monotonic()
                if number == 0 or (not self.is_holding and asked > began + 1):
                    return


def find_owners(lab, address):
    """Returns the MAC addresses of all hosts that reply to the client's ARP requests."""
    with lab.inside("client"), socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as link:
        link.bind(("eth0", 0x0806))
        mac, wanted = link.getsockname()[4], socket.inet_aton(address)
        # An Ethernet header, and a request as in RFC 826.
        request = (b"\xff" * 6 + mac + bytes.fromhex("0806 0001 0800 06 04 0001") + mac
                   + socket.inet_aton(lab.address("client")) + bytes(6) + wanted)
        link.send(request)
        link.settimeout(0.05)
        owners, deadline = set(), time.monotonic() + 0.5
        while time.monotonic() < deadline:
            try:
                frame = link.recv(1500)
            except TimeoutError:
                continue
            # A successor's gratuitous reply may follow, but its target is not the client.
            if (frame[20:22], frame[28:32], frame[38:42]) == (b"\0\2", wanted, request[28:32]):
                owners.add(frame[22:28].hex(":"))
    return owners


def wait_for_move(lab, address, old, seconds=60):
    """Waits until a host other than `old` replies for `address`. Fails if `old` still does, too."""
    owners = wait_for(f"{address} to move", lambda: (now := find_owners(lab, address)) - {old}
                       and now, seconds)
    assert len(owners) == 1, f"split brain: {owners}"
    return owners.pop()
