package kafka

import (
	"context"
	"os"
	"sync/atomic"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

// TestServerSideAssignment uses KIP-848 in the group KAFKA_GROUP, which has short heartbeats.
func TestServerSideAssignment(t *testing.T) {
	group := os.Getenv("KAFKA_GROUP")
	if group == "" {
		t.Skip("KAFKA_GROUP is not set")
	}
	ctx, topic, admin := begin(t, 4)
	var revoked atomic.Int32
	join := func(options ...kgo.Opt) *kgo.Client {
		return connect(t, append(options, kgo.ConsumerGroup(group), kgo.ServerSideBalancer())...)
	}
	count := func(_ context.Context, _ *kgo.Client, lost map[string][]int32) {
		revoked.Add(int32(len(lost[topic])))
	}
	producer := connect(t)
	produce(ctx, t, producer, topic, 100)
	first := join(kgo.ConsumeTopics(topic), kgo.OnPartitionsRevoked(count))
	consume(ctx, t, first, 100)
	check(t, first.CommitUncommittedOffsets(ctx))

	second := join(kgo.ConsumeTopics("^"+topic+"$"), kgo.ConsumeRegex())
	awaitStable(ctx, t, admin, group, 2)
	if revoked.Load() != 2 {
		t.Fatalf("the first member gave up %d partitions", revoked.Load())
	}
	first.Close()
	awaitStable(ctx, t, admin, group, 1)
	produce(ctx, t, producer, topic, 20)
	consume(ctx, t, second, 20)
}

func awaitStable(ctx context.Context, t *testing.T, admin *kadm.Client, name string, members int) {
	t.Helper()
	for {
		groups, err := admin.DescribeConsumerGroups(ctx, name)
		check(t, err)
		check(t, groups.Error())
		if group := groups[name]; group.State == "Stable" && len(group.Members) == members {
			return
		}
		time.Sleep(20 * time.Millisecond)
	}
}
