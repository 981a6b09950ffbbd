package quorumq_test

import (
	"context"
	"errors"
	"io"
	"math"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	quorumq "quorumq.io/client"
	"quorumq.io/client/quorumqtest"
	pb "quorumq.io/client/quorumqv1"
)

// TestWithARealNode covers what the conformance suite cannot express, or what is particular to Go.
func TestWithARealNode(t *testing.T) {
	t.Cleanup(func() { goleak.VerifyNone(t) })
	cluster := quorumqtest.NewCluster(t, &quorumqtest.Options{Secure: true})
	cluster.Setenv(t)
	for name, test := range map[string]func(*testing.T, *quorumq.Client){
		"failures of a replying handler": testFailuresOfAReplyingHandler,
		"a replaced reply topic":         testAReplacedReplyTopic,
		"a replaced topic's limits":      testTheLimitsOfAReplacedTopic,
		"handlers that outlast a stop":   testHandlersThatOutlastAStop,
		"stubs":                          testStubs,
	} {
		t.Run(name, func(t *testing.T) { test(t, cluster.Client) })
	}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func declareQueue(t *testing.T, client *quorumq.Client, topic string) {
	_, err := client.DeclareTopic(t.Context(), topic, &pb.TopicConfig{Partitions: new(uint32(1))})
	check(t, err)
	_, err = client.DeclareSubscription(t.Context(), topic, "s", quorumq.QueueConfig(), quorumq.Earliest())
	check(t, err)
}

// respond answers the requests in a topic until the test ends, with a runner that connects by itself.
func respond(t *testing.T, client *quorumq.Client, topic string, handler func(string) any) {
	declareQueue(t, client, topic)
	declareQueue(t, client, topic+"-replies")
	var runner quorumq.Runner
	runner.HandleRequests(topic, "s", nil, func(_ context.Context, body string, _ *quorumq.Delivery) (any, error) {
		return handler(body), nil
	})
	done := make(chan error)
	go func() { done <- runner.Run(t.Context()) }()
	t.Cleanup(func() { check(t, <-done) })
}

func testFailuresOfAReplyingHandler(t *testing.T, client *quorumq.Client) {
	respond(t, client, "failing", func(body string) any {
		switch body {
		case "cannot be encoded":
			return math.NaN()
		case "RECORD_TOO_LARGE":
			return make([]byte, 21<<20)
		}
		panic(body)
	})
	for _, cause := range []string{"cannot be encoded", "RECORD_TOO_LARGE", "out of ink"} {
		_, err := client.Request[string](t.Context(), "failing", "failing-replies", quorumq.Message{Body: cause})
		if !errors.Is(err, quorumq.ErrHandlerFailed) || !strings.Contains(err.Error(), cause) {
			t.Errorf("got %v, want a failed handler with %q", err, cause)
		}
	}
}

func testAReplacedReplyTopic(t *testing.T, client *quorumq.Client) {
	respond(t, client, "echo", func(body string) any { return body })
	for _, body := range []string{"before", "after"} {
		reply, err := client.Request[*quorumq.Record](t.Context(), "echo", "echo-replies", quorumq.Message{Body: body})
		if check(t, err); string(reply.Value) != body || reply.Offset != 0 {
			t.Errorf("got %+v, want %q at offset 0", reply, body)
		}
		check(t, client.DeleteTopic(t.Context(), "echo-replies"))
		declareQueue(t, client, "echo-replies")
	}
}

func testTheLimitsOfAReplacedTopic(t *testing.T, client *quorumq.Client) {
	for partition := range 2 {
		_, err := client.CreateTopic(t.Context(), "growing", &pb.TopicConfig{Partitions: new(uint32(partition + 1))})
		check(t, err)
		_, err = client.Send(t.Context(), "growing", quorumq.Message{Partition: &partition})
		check(t, err)
		check(t, client.DeleteTopic(t.Context(), "growing"))
	}
}

func testHandlersThatOutlastAStop(t *testing.T, client *quorumq.Client) {
	bodies := []string{"ignores its context", "is in a transaction"}
	declareQueue(t, client, "stuck")
	for _, body := range bodies {
		_, err := client.Send(t.Context(), "stuck", quorumq.Message{Body: body})
		check(t, err)
	}
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var started atomic.Int32
	runner := quorumq.Runner{Client: client, ShutdownTimeout: time.Millisecond}
	runner.Handle("stuck", "s", &quorumq.HandlerOptions{Concurrency: 2}, func(ctx context.Context, body string, d *quorumq.Delivery) error {
		if started.Add(1) == 2 {
			stop()
		}
		if body == bodies[0] {
			<-t.Context().Done()
			return nil
		}
		return client.Transact(ctx, nil, func(tx *quorumq.Transaction) error {
			tx.Ack(d)
			<-ctx.Done()
			return ctx.Err()
		})
	})
	check(t, runner.Run(ctx))

	consumer, err := client.NewConsumer(t.Context(), "stuck", "s", &quorumq.ConsumerOptions{Window: 2})
	check(t, err)
	defer consumer.Close()
	for range bodies {
		d, err := consumer.Receive(t.Context())
		if check(t, err); d.FailedAttempts != 0 {
			t.Errorf("the handler that %s has used an attempt", d.Value)
		}
	}
}

func testStubs(t *testing.T, client *quorumq.Client) {
	_, err := pb.NewAdminServiceClient(client.Conn()).DescribeTopic(t.Context(), &pb.DescribeTopicRequest{Name: "stubs"})
	if status.Code(err) != codes.NotFound {
		t.Errorf("got %v, want the status NotFound", err)
	}
	declareQueue(t, client, "stubs")
	_, err = client.Send(t.Context(), "stubs", quorumq.Message{})
	check(t, err)
	first := &pb.ReadPartition{Start: &pb.StartPosition{At: &pb.StartPosition_Offset{}}}
	stream, err := pb.NewMessagingServiceClient(client.Conn()).Read(t.Context(), &pb.ReadRequest{Topic: "stubs", Partitions: []*pb.ReadPartition{first}})
	records := uint32(0)
	for err == nil {
		var response *pb.ReadResponse
		response, err = stream.Recv()
		records += response.GetDelivery().GetBatch().GetRecordCount()
	}
	if err != io.EOF || records != 1 {
		t.Errorf("the stream ended with %v after %d records", err, records)
	}
}
