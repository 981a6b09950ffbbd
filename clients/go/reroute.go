package quorumq

import (
	"hash/crc32"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "quorumq.io/client/quorumqv1"
)

// This file makes a producer follow a topic that gets more partitions. Its functions run under the producer's mutex.
//
// All batches are routed by one slot map and carry its epoch. When the topic has a newer one, only queues with batches
// in doubt continue to send. Once nothing is in flight or in doubt, all batches are routed again, so a key's records
// in its new partition follow all those in its old one.

func (p *Producer) isOutdated() bool {
	return p.maySwitch && p.topic.PartitionEpoch > p.routing.PartitionEpoch
}

// adoptPartitions switches to the latest slot map. Sequences start at zero in partitions that were added after opening.
func (p *Producer) adoptPartitions() {
	// A new partition cannot tell that a name was taken over, but an old one says so before it reports
	// STALE_PARTITIONS. A named producer therefore waits for that error.
	p.routing, p.maySwitch = p.topic, p.options.Name == ""
	for partition := len(p.queues); partition < int(p.routing.PartitionCount); partition++ {
		q := &sendQueue{buffer: &p.buffer, partition: partition, identity: p.identity}
		if last, ok := p.lastSequences[partition]; ok {
			q.nextSequence = uint64(last) + 1
		}
		p.queues = append(p.queues, q)
	}
}

// reroute redistributes all batches if that is necessary and safe.
func (p *Producer) reroute() {
	if !p.isOutdated() || slices.ContainsFunc(p.active, func(q *sendQueue) bool { return q.inFlight > 0 || q.hasDoubt() }) {
		return
	}
	p.adoptPartitions()
	var unsent []pendingBatch
	for _, q := range p.active {
		q.takeBack()
		for _, b := range q.batches {
			if !b.isResolved {
				unsent = append(unsent, pendingBatch{q, b})
			}
		}
		q.batches = nil
	}
	// Queues expire their batches from the front. A stable sort keeps the order of each key.
	slices.SortStableFunc(unsent, func(a, b pendingBatch) int { return a.batch.createdAt.Compare(b.batch.createdAt) })
	for _, one := range unsent {
		p.redistribute(one.batch, one.queue)
	}
}

// redistribute replaces a batch with one piece for each queue that its records now belong to.
func (p *Producer) redistribute(b *batch, source *sendQueue) {
	pieces := map[*sendQueue]*batch{}
	for framed, serialized := range b.records() {
		q := source
		if key, fallback, ok := p.routingKey(serialized); ok && !b.pinned[len(b.places)] {
			q = p.queue(partitionIn(p.routing, fallback, key, crc32.ChecksumIEEE(key)), source.identity == nil)
		}
		if pieces[q] == nil {
			pieces[q] = b.newPiece()
			pieces[q].isInDoubt = b.isInDoubt && q == source
			p.enqueue(q, pieces[q])
		}
		b.moveNext(framed, pieces[q])
	}
	p.buffer.replace(b)
}

// routingKey returns a serialized record's key, or else its message group, or else its dedup id. The fallback
// is the hash for it in a topic that sets none.
func (p *Producer) routingKey(serialized []byte) (key []byte, fallback pb.KeyHash, ok bool) {
	var record pb.Record
	if proto.Unmarshal(serialized, &record) != nil {
		return nil, fallback, false
	}
	if record.Key != nil {
		return record.Key, p.keyHash, true
	}
	for _, h := range record.Headers {
		if h.Name == groupHeader && h.Value != nil {
			return h.Value, fallback, true
		}
	}
	return []byte(record.DedupId), fallback, record.DedupId != ""
}
