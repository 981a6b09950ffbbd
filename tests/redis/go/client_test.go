// Package streams uses go-redis with its default settings against the three nodes in REDIS_NODES.
package streams

import (
	"crypto/rand"
	"errors"
	"os"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
)

type result[T any] interface{ Result() (T, error) }

func value[T any](t *testing.T, command result[T]) T {
	t.Helper()
	reply, err := command.Result()
	if err != nil {
		t.Fatal(err)
	}
	return reply
}

func equal[T any](t *testing.T, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("got %v, want %v", got, want)
	}
}

// begin returns a client of each node, and the key of a new stream that has the group "workers".
func begin(t *testing.T) (a, b, c *redis.Client, key string) {
	t.Helper()
	addresses := strings.Split(os.Getenv("REDIS_NODES"), ",")
	if len(addresses) != 3 {
		t.Fatal("REDIS_NODES must hold three addresses")
	}
	connect := func(address string) *redis.Client {
		client := redis.NewClient(&redis.Options{Addr: address})
		t.Cleanup(func() { equal(t, client.Close(), nil) })
		return client
	}
	a, b, c, key = connect(addresses[0]), connect(addresses[1]), connect(addresses[2]), "go:"+rand.Text()
	value(t, a.XGroupCreateMkStream(t.Context(), key, "workers", "$"))
	return a, b, c, key
}

func entry(key, id string) *redis.XAddArgs {
	return &redis.XAddArgs{Stream: key, ID: id, Values: []string{"item", "tea"}}
}

func message(id string) redis.XMessage {
	return redis.XMessage{ID: id, Values: map[string]any{"item": "tea"}}
}

func read(key, consumer string) *redis.XReadGroupArgs {
	return &redis.XReadGroupArgs{Group: "workers", Consumer: consumer, Streams: []string{key, ">"}, Block: -1}
}

func TestAddRangeAndDescribe(t *testing.T) {
	a, b, c, key := begin(t)
	ctx := t.Context()
	first, second := value(t, a.XAdd(ctx, entry(key, "1-1"))), value(t, b.XAdd(ctx, entry(key, "")))
	equal(t, value(t, c.XRange(ctx, key, "-", "+")), []redis.XMessage{message(first), message(second)})
	equal(t, value(t, a.XTrimMaxLen(ctx, key, 1)), 1)
	info := value(t, b.XInfoStream(ctx, key))
	equal(t, []any{info.Length, info.EntriesAdded, info.FirstEntry}, []any{int64(1), int64(2), message(second)})
	equal(t, value(t, c.XInfoStreamFull(ctx, key, 10)).Groups[0].Name, "workers")
}

func TestBlockingRead(t *testing.T) {
	a, b, _, key := begin(t)
	ctx := t.Context()
	err := a.XRead(ctx, &redis.XReadArgs{Streams: []string{key, "$"}, Block: 20 * time.Millisecond}).Err()
	equal(t, errors.Is(err, redis.Nil), true)
	replies := make(chan *redis.XStreamSliceCmd)
	go func() { replies <- a.XRead(ctx, &redis.XReadArgs{Streams: []string{key, "0"}}) }()
	id := value(t, b.XAdd(ctx, entry(key, "")))
	equal(t, value(t, <-replies), []redis.XStream{{Stream: key, Messages: []redis.XMessage{message(id)}}})
}

func TestGroupsAndClaims(t *testing.T) {
	a, b, c, key := begin(t)
	ctx := t.Context()
	id := value(t, a.XAdd(ctx, entry(key, "")))
	entries := []redis.XMessage{message(id)}
	equal(t, value(t, b.XReadGroup(ctx, read(key, "ann")))[0].Messages, entries)
	equal(t, value(t, c.XPending(ctx, key, "workers")).Consumers, map[string]int64{"ann": 1})
	claim := &redis.XClaimArgs{Stream: key, Group: "workers", Consumer: "bob", Messages: []string{id}}
	equal(t, value(t, a.XClaim(ctx, claim)), entries)
	claimed, cursor, err := b.XAutoClaim(ctx, &redis.XAutoClaimArgs{Stream: key, Group: "workers", Consumer: "cy", Start: "0"}).Result()
	equal(t, []any{claimed, cursor, err}, []any{entries, "0-0", nil})
	pending := value(t, c.XPendingExt(ctx, &redis.XPendingExtArgs{Stream: key, Group: "workers", Start: "-", End: "+", Count: 9}))
	equal(t, []any{pending[0].Consumer, pending[0].RetryCount}, []any{"cy", int64(3)})
	equal(t, value(t, a.XAck(ctx, key, "workers", id)), 1)
	equal(t, value(t, b.XInfoGroups(ctx, key))[0].Pending, 0)
	equal(t, len(value(t, c.XInfoConsumers(ctx, key, "workers"))), 3)
}

func TestPipelineAndTransaction(t *testing.T) {
	a, b, c, key := begin(t)
	ctx := t.Context()
	pipeline := a.Pipeline()
	for range 100 {
		pipeline.XAdd(ctx, entry(key, ""))
	}
	length := pipeline.XLen(ctx, key)
	_, err := pipeline.Exec(ctx)
	equal(t, []any{length.Val(), err}, []any{int64(100), nil})

	id := value(t, b.XReadGroup(ctx, read(key, "ann")))[0].Messages[0].ID
	transaction := b.TxPipeline()
	added, acknowledged := transaction.XAdd(ctx, entry(key, "")), transaction.XAck(ctx, key, "workers", id)
	_, err = transaction.Exec(ctx)
	equal(t, []any{acknowledged.Val(), err}, []any{int64(1), nil})
	equal(t, value(t, c.XRevRangeN(ctx, key, "+", "-", 1)), []redis.XMessage{message(added.Val())})
}
