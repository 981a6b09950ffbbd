package quorumq

import (
	"context"
	"sync"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	pb "quorumq.io/client/quorumqv1"
)

const (
	// stepBytes leaves room below nginx's default limit of 1 MiB for what is not counted.
	stepBytes = 900_000
	// stepItems leaves room for the positions among the 20,000 items that a step may have.
	stepItems         = 10_000
	publishRecordsMax = 1000
	anyPartition      = -1
)

// A stepBuffer gathers the work of a transaction's next step.
type stepBuffer struct {
	records      []*pb.TransactionRecords
	publishes    []*pb.PublishRequest
	acks         []*pb.AckRequest
	open         map[string]map[int]*pb.RecordList // The entries that take more records, by topic and partition.
	bytes, items int
}

func (b *stepBuffer) isFull() bool { return b.bytes >= stepBytes || b.items >= stepItems }

// hasRoom reports whether the record may join the step. A record of any size can have a step of its own.
func (b *stepBuffer) hasRoom(record *pb.Record) bool {
	return b.items == 0 || b.bytes+len(record.Key)+len(record.Value) <= stepBytes
}

func (b *stepBuffer) take() *pb.TransactRequest {
	request := &pb.TransactRequest{Records: b.records, Publishes: b.publishes, Acks: b.acks}
	*b = stepBuffer{}
	return request
}

func (b *stepBuffer) count(item proto.Message) {
	b.bytes += framedSize(item)
	b.items++
}

func framedSize(item proto.Message) int { return 1 + protowire.SizeBytes(proto.Size(item)) }

func (b *stepBuffer) addRecord(topic string, explicit *int, record *pb.Record) {
	b.count(record)
	partition := anyPartition
	if explicit != nil {
		partition = *explicit
	}
	if b.open == nil {
		b.open = map[string]map[int]*pb.RecordList{}
	}
	// The node may choose a partition that other records name. Mixing the two kinds of entry would then reorder them.
	if _, nodeChooses := b.open[topic][anyPartition]; b.open[topic] == nil || nodeChooses != (explicit == nil) {
		b.open[topic] = map[int]*pb.RecordList{}
	}
	list := b.open[topic][partition]
	if list == nil {
		entry := &pb.TransactionRecords{Topic: topic, Batch: batchOf(nil)}
		if explicit != nil {
			entry.Partition = new(uint32(partition))
		}
		list = entry.Batch.GetRecords()
		b.open[topic][partition], b.records = list, append(b.records, entry)
	}
	list.Records = append(list.Records, record)
}

func batchOf(records []*pb.Record) *pb.RecordBatch {
	return &pb.RecordBatch{RecordCount: uint32(len(records)), Body: &pb.RecordBatch_Records{Records: &pb.RecordList{Records: records}}}
}

// batchLimits remembers the largest batch that each topic accepts.
type batchLimits struct{ byTopic sync.Map }

// fit divides the entries into batches that their topics accept. A single record needs no lookup.
func (l *batchLimits) fit(ctx context.Context, c *cluster, entries []*pb.TransactionRecords) (fitted []*pb.TransactionRecords, _ error) {
	for _, entry := range entries {
		rest := entry.Batch.GetRecords().Records
		known, _ := l.byTopic.Load(entry.Topic)
		limit, isKnown := known.(int)
		if !isKnown && len(rest) > 1 {
			topic, err := c.topic(ctx, entry.Topic)
			if err != nil {
				return nil, err
			}
			limit = int(topic.BatchBytesMax)
			l.byTopic.Store(entry.Topic, limit)
		}
		for len(rest) > 0 {
			n := 1
			for size := framedSize(rest[0]); n < len(rest); n++ {
				if size += framedSize(rest[n]); size > limit {
					break
				}
			}
			fitted = append(fitted, &pb.TransactionRecords{Topic: entry.Topic, Partition: entry.Partition, Batch: batchOf(rest[:n])})
			rest = rest[n:]
		}
	}
	return fitted, nil
}

func (b *stepBuffer) addPublish(namespace, exchange string, record *pb.Record) {
	b.count(record)
	if n := len(b.publishes); n == 0 || b.publishes[n-1].Exchange != exchange || len(b.publishes[n-1].Records) == publishRecordsMax {
		b.publishes = append(b.publishes, &pb.PublishRequest{Namespace: namespace, Exchange: exchange})
	}
	last := b.publishes[len(b.publishes)-1]
	last.Records = append(last.Records, record)
}

// addAck takes a request with one range, and merges it with the previous one if both concern the same subscription.
func (b *stepBuffer) addAck(ack *pb.AckRequest) {
	b.count(ack.Settlements[0])
	if n := len(b.acks); n > 0 && b.acks[n-1].Topic == ack.Topic && b.acks[n-1].GetSubscriptionId() == ack.GetSubscriptionId() {
		b.acks[n-1].Settlements = append(b.acks[n-1].Settlements, ack.Settlements...)
	} else {
		b.acks = append(b.acks, ack)
	}
}
