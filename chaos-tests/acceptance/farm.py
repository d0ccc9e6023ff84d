"""A small cluster whose services and clients are sockets of the test itself."""

import contextlib
import socket
import threading

from lab import Lab, wait_for

VIP = "10.1.0.100"

# serv1 is in two pools and `echo` is on two VIPs. Neither may duplicate a metric series.
CONF = f"""
Services
  Service echo tcp:7 connect sticky
  Service discard udp:9 none
EndServices
Servers
  Server serv1 10.1.0.11 nat source=10.1.0.50
  Server serv2 10.1.0.12 tunnel
EndServers
ServerPool Echo fall=2
  AddServer serv1 echo/1
  AddServer serv2 echo/1
  CheckPortFrequency 2
  CheckPortTimeout 2
  CheckServerFrequency 30
  CheckServerTimeout 10
EndServerPool
ServerPool Discard
  AddServer serv1 discard/1
EndServerPool
AtmPool ATMs
  AddAtm 10.1.0.1
  AddAtm 10.1.0.2
  AddAtm 10.1.0.3
  HeartBeatDelay 1
  MaxLostHeartbeats 3
  NumConnections 250000
  ConnectionTimeout 15m
EndAtmPool
VirtualHost www verify=possible
  Address {VIP}
  Address 10.1.0.101
  AddAtmPool ATMs
  AddServerPool Echo
  AddServerPool Discard
EndVirtualHost
"""


class Farm(Lab):
    def __init__(self):
        self.listeners = {}
        self.sockets = contextlib.ExitStack()
        super().__init__(CONF)
        try:
            self.start_echo("serv1")
            self.start_echo("serv2")
            self.open_socket("serv1", socket.SOCK_DGRAM).bind(("", 9))
            wait_for("a sound cluster", lambda: self.atmctl("atm1", "status", "--check"))
        except BaseException:
            self.down()
            raise

    def down(self):
        for server in list(self.listeners):
            self.stop_echo(server)
        self.sockets.close()
        super().down()

    def open_socket(self, host, *kind):
        with self.inside(host):
            return self.sockets.enter_context(socket.socket(socket.AF_INET, *kind))

    def start_echo(self, server):
        with self.inside(server):
            listener = self.listeners[server] = socket.create_server(("", 7))

        def echo(connection):
            with connection, contextlib.suppress(OSError):
                while data := connection.recv(100):
                    connection.sendall(data)

        def accept():
            with listener, contextlib.suppress(OSError):
                while True:
                    threading.Thread(target=echo, args=listener.accept()[:1], daemon=True).start()

        threading.Thread(target=accept, daemon=True).start()

    def stop_echo(self, server):
        self.listeners.pop(server).shutdown(socket.SHUT_RDWR)

    def connect(self, source=""):
        """Returns a connection through the VIP on which a server has answered."""
        connection = self.open_socket("client")
        connection.settimeout(30)
        connection.bind((source, 0))
        connection.connect((VIP, 7))
        connection.sendall(b"x")
        assert connection.recv(1) == b"x"
        return connection

    def backups(self):
        return sorted(set(self.atms) - {self.active()})

    def apply(self, conf):
        (self.scratch / "next.conf").write_text(conf)
        self.atmctl("atm1", "config", "apply", self.scratch / "next.conf")
