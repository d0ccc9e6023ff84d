"""Keeps the servers of one service equal to the addresses of a name in DNS.

docs/operations/parts.md says how to run it. It needs only the standard library.
"""
import argparse
import json
import socket
import ssl
import sys
import time
import urllib.error
import urllib.request

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--key", required=True,
                    help="a certificate from `atmctl pki issue --role part`")
parser.add_argument("--atm", required=True, action="append", help="ADDRESS:910; may be repeated")
parser.add_argument("--vip", required=True)
parser.add_argument("--port", required=True, type=int)
parser.add_argument("--method", default="nat", choices=["nat", "tunnel", "direct"])
parser.add_argument("--once", action="store_true", help="exit instead of repeating every 5 s")
parser.add_argument("names", nargs="+", help="the servers' names in DNS")
args = parser.parse_args()

tls = ssl.create_default_context(cafile=args.key)
tls.load_cert_chain(args.key)


def call(method, request):
    """Tries each ATM in turn. That is safe, because a request says how things shall be."""
    body, headers = json.dumps(request).encode(), {"Content-Type": "application/json"}
    for atm in args.atm:
        post = urllib.request.Request(f"https://{atm}/api/v1/{method}", body, headers)
        try:
            with urllib.request.urlopen(post, timeout=15, context=tls) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            why = f"{atm}: {json.load(error)['message']}"
            if error.code < 500:
                break
        except OSError as error:
            why = f"{atm}: {error}"
    raise OSError(why)


def update():
    # A failed lookup raises an error, so it never empties the pool.
    found = {info[4][0] for name in args.names for info in socket.getaddrinfo(name, None)}
    servers = [
        {"name": address.replace(":", "_"), "addresses": [address], "method": args.method}
        for address in sorted(found)
    ]
    name = args.vip.replace(":", "_")
    service = {"name": "main", "protocol": "tcp", "port": args.port, "pool": name}
    service["check"] = {"kind": "connect"}
    result = call("ChangePart", {
        "put_pools": [{"name": name, "servers": servers}],
        "put_virtual_hosts": [{"name": name, "addresses": [args.vip], "services": [service]}],
    })
    if not result["unchanged"]:
        print(f"version {result['version']}:", *sorted(found), flush=True)


while True:
    try:
        update()
    except OSError as error:
        print(error, file=sys.stderr)
        if args.once:
            sys.exit(1)
    if args.once:
        break
    time.sleep(5)
