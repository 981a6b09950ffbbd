// Orders sends records by key to a quorumq cluster and reads them back. At the end each must be there exactly once and
// in order. Then it works through a queue, where each record must be settled. Nodes may die meanwhile.
package main

import (
	"context"
	_ "embed"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"log"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	quorumq "example.com/orders/gen/quorumq/v1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	_ "google.golang.org/grpc/health" // without it healthCheckConfig does nothing
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

//go:generate buf generate
//go:generate cp ../../../proto/quorumq/v1/service_config.json gen/
//go:embed gen/service_config.json
var serviceConfig string

const (
	partitions   = 6
	customers    = 100
	orders       = 3_000 // of each customer
	batchRecords = 50
)

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	conn := must(connect(os.Getenv("QUORUMQ_SERVERS")))
	client, admin := quorumq.NewMessagingServiceClient(conn), quorumq.NewAdminServiceClient(conn)

	name := fmt.Sprintf("orders-go-%d", time.Now().UnixMilli())
	fill(ctx, client, admin, name, orders)

	count, next := 0, map[string]int{} // order of each customer
	err := read(ctx, client, name, func(record *quorumq.Record) {
		key, order := string(record.Key), string(record.Value)
		if order != strconv.Itoa(next[key]) {
			log.Fatalf("%s: order %s came instead of %d", key, order, next[key])
		}
		next[key]++
		count++
	})
	if err != nil {
		log.Fatal(err)
	}
	if count != customers*orders {
		log.Fatalf("%s: there are %d records", name, count)
	}
	fmt.Printf("%s: every record is there exactly once and in order\n", name)

	name = strings.Replace(name, "orders", "bills", 1)
	fill(ctx, client, admin, name, bills)
	payBills(ctx, client, admin, name)
}

// fill stores so many orders of each customer in a new topic.
func fill(
	ctx context.Context, client quorumq.MessagingServiceClient, admin quorumq.AdminServiceClient,
	name string, orders int,
) {
	config := &quorumq.TopicConfig{Partitions: proto.Uint32(partitions)}
	must(admin.CreateTopic(ctx, &quorumq.CreateTopicRequest{Name: name, Config: config}))
	topic := must(admin.GetMetadata(ctx, &quorumq.GetMetadataRequest{Topics: []string{name}})).Topics[0]
	producer := must(client.OpenProducer(ctx, &quorumq.OpenProducerRequest{Topics: []string{name}}))
	if err := produce(ctx, client, batches(topic, producer, orders)); err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%s: %d records are acknowledged\n", name, customers*orders)
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// batches are all orders, each in the partition of its customer.
func batches(
	topic *quorumq.TopicMetadata, producer *quorumq.OpenProducerResponse, orders int,
) []*quorumq.ProduceRequest {
	records := make([][]*quorumq.Record, partitions)
	for order := range orders {
		for customer := range customers {
			key := fmt.Appendf(nil, "customer-%d", customer)
			partition := partitionOf(key, topic)
			record := &quorumq.Record{Key: key, Value: []byte(strconv.Itoa(order))}
			records[partition] = append(records[partition], record)
		}
	}
	var requests []*quorumq.ProduceRequest
	for first := 0; first < customers*orders; first += batchRecords {
		for partition, all := range records {
			if first >= len(all) {
				continue
			}
			batch := all[first:min(first+batchRecords, len(all))]
			requests = append(requests, &quorumq.ProduceRequest{
				Topic:     topic.Name,
				Partition: new(uint32(partition)),
				RequestId: uint64(len(requests)),
				Batch: &quorumq.RecordBatch{
					RecordCount: uint32(len(batch)),
					Body:        &quorumq.RecordBatch_Records{Records: &quorumq.RecordList{Records: batch}},
				},
				// A new producer begins with 0 in each partition. The sequences make repeats harmless.
				Producer: &quorumq.ProducerIdentity{
					ProducerId: producer.ProducerId, Epoch: producer.Epoch, BaseSequence: uint64(first),
				},
			})
		}
	}
	return requests
}

// connect uses all servers that are healthy in turn. They are given as `host:port`, with commas between.
func connect(servers string) (*grpc.ClientConn, error) {
	var nodes resolver.State
	for server := range strings.SplitSeq(servers, ",") {
		address := resolver.Address{Addr: server}
		nodes.Endpoints = append(nodes.Endpoints, resolver.Endpoint{Addresses: []resolver.Address{address}})
	}
	list := manual.NewBuilderWithScheme("quorumq")
	list.InitialState(nodes)
	return grpc.NewClient("quorumq:///",
		grpc.WithResolvers(list),
		grpc.WithDefaultServiceConfig(serviceConfig),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 20 * time.Second, Timeout: 10 * time.Second}))
}

// partitionOf is the rule of partitioner.json.
func partitionOf(key []byte, topic *quorumq.TopicMetadata) uint32 {
	slot := crc32.ChecksumIEEE(key) % topic.HashSlots
	if len(topic.SlotMap) > 0 {
		return topic.SlotMap[slot]
	}
	return slot % topic.PartitionCount
}

// produce returns when all requests are acknowledged. A new stream begins with all that have no answer, in
// their order.
func produce(ctx context.Context, client quorumq.MessagingServiceClient, requests []*quorumq.ProduceRequest) error {
	answered := make([]bool, len(requests))
	return throughFailures(ctx, func(ctx context.Context) error {
		stream, err := client.ProduceStream(ctx)
		if err != nil {
			return err
		}
		windows := make([]chan struct{}, partitions) // with an element for each batch that has no answer
		for partition := range windows {
			windows[partition] = make(chan struct{}, 64)
		}
		waiting := slices.DeleteFunc(slices.Clone(requests), func(r *quorumq.ProduceRequest) bool {
			return answered[r.RequestId]
		})
		go func() {
			for _, request := range waiting {
				select {
				case windows[*request.Partition] <- struct{}{}:
				case <-ctx.Done():
				}
				if stream.Send(&quorumq.ProduceStreamRequest{Produce: request}) != nil {
					return // Recv tells why
				}
			}
			stream.CloseSend()
		}()
		for {
			response, err := stream.Recv()
			if err != nil {
				return err
			}
			if why := response.Produced.Error; why != nil {
				return refused{why}
			}
			answered[response.Produced.RequestId] = true
			<-windows[response.Produced.Partition]
		}
	})
}

// read hands all records that the topic has now to `each`, those of a partition in order.
func read(
	ctx context.Context, client quorumq.MessagingServiceClient, topic string, each func(*quorumq.Record),
) error {
	next := make([]uint64, partitions) // where to go on
	return throughFailures(ctx, func(ctx context.Context) error {
		request := &quorumq.ReadRequest{Topic: topic}
		for partition, offset := range next {
			start := &quorumq.StartPosition{At: &quorumq.StartPosition_Offset{Offset: offset}}
			from := &quorumq.ReadPartition{Partition: uint32(partition), Start: start}
			request.Partitions = append(request.Partitions, from)
		}
		stream, err := client.Read(ctx, request)
		if err != nil {
			return err
		}
		for {
			response, err := stream.Recv()
			if err != nil {
				return err
			}
			if why := response.GetEndOfPartition().GetError(); why != nil {
				return refused{why}
			}
			if delivery := response.GetDelivery(); delivery != nil {
				for _, record := range delivery.Batch.GetRecords().Records {
					each(record)
				}
				next[delivery.Partition] = delivery.NextOffset
			}
		}
	})
}

// refused is an Error that came on a stream.
type refused struct{ why *quorumq.Error }

func (r refused) Error() string { return fmt.Sprintf("%s: %s", r.why.Reason, r.why.Message) }

// throughFailures calls `stream` until one ends in order, with io.EOF, or with an error that forbids to go on.
// A node says so in its Error. Without one the error was made on the way, by a connection that broke for
// example, and requests may have been carried out: repeat only what does no harm twice.
func throughFailures(ctx context.Context, stream func(context.Context) error) error {
	for {
		once, cancel := context.WithCancel(ctx)
		err := stream(once)
		cancel()
		if errors.Is(err, io.EOF) {
			return nil
		}
		var r refused
		errors.As(err, &r)
		for _, detail := range status.Convert(err).Details() {
			if why, ok := detail.(*quorumq.Error); ok {
				r.why = why
			}
		}
		if r.why != nil && !r.why.Retriable || ctx.Err() != nil {
			return err
		}
		log.Printf("going on after: %v", err)
		time.Sleep(max(100, time.Duration(r.why.GetRetryAfterMs())) * time.Millisecond)
	}
}
