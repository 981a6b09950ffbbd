package kafka

import (
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

func TestShareGroup(t *testing.T) {
	ctx, topic, _ := begin(t, 3)
	producer := connect(t)
	config := kmsg.IncrementalAlterConfigsRequestResourceConfig{Name: "share.auto.offset.reset", Value: kmsg.StringPtr("earliest")}
	request := kmsg.NewPtrIncrementalAlterConfigsRequest()
	request.Resources = []kmsg.IncrementalAlterConfigsRequestResource{{
		ResourceType: kmsg.ConfigResourceTypeGroupConfig,
		ResourceName: topic,
		Configs:      []kmsg.IncrementalAlterConfigsRequestResourceConfig{config},
	}}
	_, err := request.RequestWith(ctx, producer)
	check(t, err)
	const count = 60
	produce(ctx, t, producer, topic, count)

	report := func(_ *kgo.Client, results kgo.ShareAckResults) {
		if err := results.Error(); err != nil {
			t.Error(err)
		}
	}
	consumer := connect(t, kgo.ShareGroup(topic), kgo.ConsumeTopics(topic), kgo.ShareAckCallback(report),
		kgo.FetchMaxWait(50*time.Millisecond))
	deliveries := map[string]int32{}
	for accepted := 0; accepted < count; {
		fetches := consumer.PollFetches(ctx)
		check(t, fetches.Err())
		for _, record := range fetches.Records() {
			key := string(record.Key)
			if deliveries[key]++; deliveries[key] != record.DeliveryCount() {
				t.Fatalf("delivery %d of %s has the count %d", deliveries[key], key, record.DeliveryCount())
			}
			if len(key) == 1 && deliveries[key] == 1 {
				record.Ack(kgo.AckRelease)
				continue
			}
			record.Ack(kgo.AckAccept)
			accepted++
		}
	}
	check(t, consumer.FlushAcks(ctx))
	if len(deliveries) != count {
		t.Fatalf("%d of %d records arrived", len(deliveries), count)
	}
}
