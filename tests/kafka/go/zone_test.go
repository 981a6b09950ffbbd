package kafka

import (
	"os"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"
)

// TestZone reads 30 records of KAFKA_TOPIC from KAFKA_ZONE, while its caller stops replicas.
func TestZone(t *testing.T) {
	zone := os.Getenv("KAFKA_ZONE")
	if zone == "" {
		t.Skip("KAFKA_ZONE is not set")
	}
	client := connect(t, kgo.Rack(zone), kgo.ConsumeTopics(os.Getenv("KAFKA_TOPIC")),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()))
	for offset, record := range consume(t.Context(), t, client, 30) {
		if record.Offset != int64(offset) || record.Attrs.TimestampType() != 1 {
			t.Fatalf("record %d is %+v", offset, record)
		}
	}
}
