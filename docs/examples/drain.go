// Drains a server, and prints the clients that it still has. docs/API.md says how to run it.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"time"

	pb "atm/admin/v1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: drain unix:SOCKET SERVER")
	}
	channel, err := grpc.Dial(os.Args[1], grpc.WithInsecure(), grpc.WithAuthority("atm"))
	check(err)
	admin, server := pb.NewAdminServiceClient(channel), os.Args[2]
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	// Every attempt sends the same revision, so a retry cannot undo another operator's change.
	cluster, err := admin.GetStatus(ctx, &pb.GetStatusRequest{})
	check(err)
	drain := &pb.SetServerStateRequest{
		Server:           server,
		Action:           pb.SetServerStateRequest_ACTION_DRAIN,
		ExpectedRevision: cluster.Revision,
	}
	for {
		_, err = admin.SetServerState(ctx, drain)
		code := status.Code(err)
		if ctx.Err() != nil || code != codes.Unavailable && code != codes.DeadlineExceeded {
			break
		}
		time.Sleep(time.Second)
	}
	check(err)

	for token, more := "", true; more; more = token != "" {
		request := &pb.ListConnectionsRequest{Server: server, Limit: 100, PageToken: token}
		stream, err := admin.ListConnections(ctx, request)
		check(err)
		for answer, err := stream.Recv(); err != io.EOF; answer, err = stream.Recv() {
			check(err)
			for _, connection := range answer.Connections {
				fmt.Println(connection.Client)
			}
			token = answer.NextPageToken
		}
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
