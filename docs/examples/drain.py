"""Drains a server, and prints the clients that it still has. docs/API.md says how to run it."""
import sys
import time
import grpc
from atm.admin.v1 import admin_pb2 as pb, admin_pb2_grpc as pb_grpc

if len(sys.argv) != 3:
    sys.exit("usage: drain.py unix:SOCKET SERVER")
channel = grpc.insecure_channel(sys.argv[1], [("grpc.default_authority", "atm")])
admin, server = pb_grpc.AdminServiceStub(channel), sys.argv[2]
# Every attempt sends the same revision, so a retry cannot undo another operator's change.
revision = admin.GetStatus(pb.GetStatusRequest(), timeout=5).revision
drain = pb.SetServerStateRequest(server=server, action="ACTION_DRAIN", expected_revision=revision)
for attempts_left in reversed(range(10)):
    try:
        admin.SetServerState(drain, timeout=15)
        break
    except grpc.RpcError as error:
        if not attempts_left or error.code().name not in ("UNAVAILABLE", "DEADLINE_EXCEEDED"):
            sys.exit(f"{error.code().name}: {error.details()}")
        time.sleep(1)

request = pb.ListConnectionsRequest(server=server, limit=100)
while True:
    for answer in admin.ListConnections(request, timeout=5):
        for connection in answer.connections:
            print(connection.client)
    if not answer.next_page_token:
        break
    request.page_token = answer.next_page_token
