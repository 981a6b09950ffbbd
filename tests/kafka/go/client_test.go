// Package kafka uses franz-go with its default settings against the nodes in KAFKA_BOOTSTRAP.
package kafka

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func connect(t *testing.T, options ...kgo.Opt) *kgo.Client {
	t.Helper()
	bootstrap := os.Getenv("KAFKA_BOOTSTRAP")
	if bootstrap == "" {
		t.Fatal("KAFKA_BOOTSTRAP is not set")
	}
	client, err := kgo.NewClient(append(options, kgo.SeedBrokers(strings.Split(bootstrap, ",")...))...)
	check(t, err)
	t.Cleanup(client.Close)
	return client
}

// begin creates a topic for a test, and returns its name and an administrative client.
func begin(t *testing.T, partitions int32) (context.Context, string, *kadm.Client) {
	t.Helper()
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	topic, admin := "go-"+rand.Text(), kadm.NewClient(connect(t))
	_, err := admin.CreateTopic(ctx, partitions, -1, nil, topic)
	check(t, err)
	return ctx, topic, admin
}

func produce(ctx context.Context, t *testing.T, client *kgo.Client, topic string, count int) {
	t.Helper()
	records := make([]*kgo.Record, count)
	for n := range records {
		records[n] = &kgo.Record{
			Topic:   topic,
			Key:     fmt.Append(nil, n),
			Value:   []byte(strings.Repeat(fmt.Sprint(n), 40)),
			Headers: []kgo.RecordHeader{{Key: "n", Value: fmt.Append(nil, n)}},
		}
	}
	check(t, client.ProduceSync(ctx, records...).FirstErr())
}

func consume(ctx context.Context, t *testing.T, client *kgo.Client, count int) []*kgo.Record {
	t.Helper()
	var records []*kgo.Record
	for len(records) < count {
		fetches := client.PollFetches(ctx)
		check(t, fetches.Err())
		records = append(records, fetches.Records()...)
	}
	if len(records) != count {
		t.Fatalf("received %d records instead of %d", len(records), count)
	}
	return records
}

func TestEveryCodecRoundTrips(t *testing.T) {
	ctx, topic, _ := begin(t, 1)
	produce(ctx, t, connect(t), topic, 100) // The default is snappy.
	for _, codec := range []kgo.CompressionCodec{
		kgo.NoCompression(), kgo.GzipCompression(), kgo.Lz4Compression(), kgo.ZstdCompression(),
	} {
		produce(ctx, t, connect(t, kgo.ProducerBatchCompression(codec)), topic, 100)
	}
	for offset, record := range consume(ctx, t, connect(t, kgo.ConsumeTopics(topic)), 500) {
		key := fmt.Sprint(offset % 100)
		if record.Offset != int64(offset) || string(record.Key) != key ||
			string(record.Value) != strings.Repeat(key, 40) || string(record.Headers[0].Value) != key {
			t.Fatalf("offset %d holds %+v", offset, record)
		}
	}
}

func TestAGroupResumesAtItsCommittedOffsets(t *testing.T) {
	ctx, topic, admin := begin(t, 3)
	producer := connect(t)
	for _, count := range []int{300, 20} {
		produce(ctx, t, producer, topic, count)
		consumer := connect(t, kgo.ConsumeTopics(topic), kgo.ConsumerGroup(topic))
		consume(ctx, t, consumer, count)
		check(t, consumer.CommitUncommittedOffsets(ctx))
		consumer.Close()
	}
	produce(ctx, t, producer, topic, 7)
	lags, err := admin.Lag(ctx, topic)
	check(t, errors.Join(err, lags.Error()))
	if lag := lags[topic].Lag.Total(); lag != 7 {
		t.Fatalf("the lag is %d", lag)
	}
}

func TestTwoMembersShareThePartitions(t *testing.T) {
	ctx, topic, _ := begin(t, 4)
	assigned := make(chan int, 100)
	for _, share := range []int{4, 2} {
		connect(t, kgo.ConsumeTopics(topic), kgo.ConsumerGroup(topic),
			kgo.OnPartitionsAssigned(func(_ context.Context, _ *kgo.Client, added map[string][]int32) {
				if len(added[topic]) > 0 {
					assigned <- len(added[topic])
				}
			}))
		select {
		case count := <-assigned:
			if count != share {
				t.Fatalf("%d partitions were assigned instead of %d", count, share)
			}
		case <-ctx.Done():
			t.Fatal(ctx.Err())
		}
	}
}

func TestOnlyCommittedRecordsAreRead(t *testing.T) {
	ctx, topic, _ := begin(t, 1)
	producer := connect(t, kgo.TransactionalID(topic))
	for _, end := range []kgo.TransactionEndTry{kgo.TryAbort, kgo.TryCommit} {
		check(t, producer.BeginTransaction())
		produce(ctx, t, producer, topic, 3)
		check(t, producer.EndTransaction(ctx, end))
	}
	consumer := connect(t, kgo.ConsumeTopics(topic), kgo.FetchIsolationLevel(kgo.ReadCommitted()))
	fetches := consumer.PollFetches(ctx)
	check(t, fetches.Err())
	if first := fetches.Records()[0].Offset; first != 3 {
		t.Fatalf("the first record has offset %d", first)
	}
}
