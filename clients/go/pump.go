package quorumq

import (
	"slices"
	"time"

	pb "quorumq.io/client/quorumqv1"
)

// This file decides when and where a producer sends its batches. Its functions run under the producer's mutex.

const (
	// replyWait is how long a batch with room waits for the reply to its predecessor (Nagle's algorithm). At a low
	// rate each record goes out at once, and at a high rate the nodes get fewer, larger batches.
	replyWait = 5 * time.Millisecond
	// openMax limits how long a batch accepts records, because they all share the delivery timeout of the first.
	openMax = time.Second
	// A partition without a reply for stalledAfter no longer counts against MaxInFlight, so that the others continue.
	stalledAfter = time.Second
	// hungAfter is above the 10 s for which a node holds a request.
	hungAfter = 15 * time.Second
)

// pump sends whatever can be sent, and sets the timer for the rest.
func (p *Producer) pump() {
	p.reroute()
	now := time.Now()
	room := p.options.MaxInFlight
	for _, q := range p.active {
		if err := q.handleRejections(p.topic, p.options.Name == ""); err != nil {
			p.fail(err)
			return
		}
		q.expire(now.Add(-p.options.DeliveryTimeout), p.timeoutError)
		if q.firstLoss != nil && q.identity != nil && p.options.Name != "" {
			p.failAfterLoss(q.firstLoss)
			return
		}
		if !p.supervise(q, now) {
			room -= q.inFlight
		}
	}
	p.active = slices.DeleteFunc(p.active, func(q *sendQueue) bool {
		q.isActive = len(q.batches) > 0
		return !q.isActive
	})
	if len(p.active) == 0 {
		return
	}
	wakeAt := now.Add(tickInterval)
	for i := 0; i < len(p.active) && room > 0; {
		q := p.active[i]
		sent, retryAt := p.sendNext(q, now)
		if sent { // The queue takes its next turn after the others.
			p.active = append(slices.Delete(p.active, i, i+1), q)
			room--
		} else if i++; !retryAt.IsZero() {
			wakeAt = earlier(wakeAt, retryAt)
		}
	}
	if p.timer == nil {
		p.timer = time.AfterFunc(wakeAt.Sub(now), func() { p.update(func() {}) })
	} else {
		p.timer.Reset(wakeAt.Sub(now))
	}
}

// update applies a change from a background goroutine, unless the producer has stopped.
func (p *Producer) update(change func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.ctx.Err() == nil {
		change()
		p.pump()
	}
}

// sendNext sends one batch of the queue. If only time stands in the way, it returns when to try again.
func (p *Producer) sendNext(q *sendQueue, now time.Time) (sent bool, retryAt time.Time) {
	share := min(p.options.MaxInFlight, max(2, 2*p.options.MaxInFlight/len(p.queues)))
	b := q.next()
	if b == nil || q.inFlight >= share || q.isExpired || p.isOutdated() && !q.hasDoubt() {
		return false, time.Time{}
	}
	if due := p.dueAt(q, b); due.After(now) {
		return false, due
	}
	stream := p.streamFor(q, b)
	if stream == nil {
		return false, time.Time{}
	}
	q.markSent(b, now)
	stream.enqueue(q, b, p.request(q, b))
	return true, time.Time{}
}

func (p *Producer) dueAt(q *sendQueue, b *batch) time.Time {
	due := []time.Time{q.retryAt, {}, {}}
	if !b.isSealed && b.createdAt.After(p.flushedAt) {
		due[1] = b.createdAt.Add(p.options.Linger)
	}
	if !b.isSealed && q.inFlight > 0 {
		due[2] = q.sentAt.Add(replyWait)
	}
	return slices.MaxFunc(due, time.Time.Compare)
}

func (p *Producer) request(q *sendQueue, b *batch) *pb.ProduceRequest {
	request := &pb.ProduceRequest{
		Topic: p.name, TopicId: &p.topic.TopicId, Partition: new(uint32(q.partition)),
		PartitionEpoch: &p.routing.PartitionEpoch,
		Batch:          &pb.RecordBatch{RecordCount: uint32(b.count)},
	}
	if len(b.keyHashes) == b.count {
		request.Batch.KeyHashes = b.keyHashes
	}
	if q.identity != nil {
		request.Producer = &pb.ProducerIdentity{ProducerId: q.identity.id, Epoch: q.identity.epoch, BaseSequence: b.sequence}
	}
	return request
}

// streamFor returns the stream to the partition's leader, or to any node while the leader is unknown or unreachable.
// It returns nil while that stream is connecting, or while replies are due on another. A batch that was cut off, or is
// larger than any before, gets a stream of its own. There, a proxy's status 413 proves that the attempt stored nothing.
func (p *Producer) streamFor(q *sendQueue, b *batch) *produceStream {
	leader := p.leaders[q.partition]
	n := p.client.cluster.healthy(leader.GetClientEndpoint())
	if q.inFlight > 0 {
		if q.stream.isSingle || q.goesAlone(b) || n != nil && n != q.stream.node {
			return nil
		}
		return q.stream
	}
	if n == nil {
		n = p.client.cluster.pick()
	}
	if q.goesAlone(b) {
		q.stream, q.leaderEpoch = p.startStream(n, true), leader.GetLeaderEpoch()
		return q.stream
	}
	if p.streams[n] == nil {
		p.streams[n] = p.startStream(n, false)
	}
	if p.streams[n].attempt == nil {
		return nil
	}
	q.stream, q.leaderEpoch = p.streams[n], leader.GetLeaderEpoch()
	return q.stream
}

// supervise deals with a queue that makes no progress, and reports whether it is stalled.
func (p *Producer) supervise(q *sendQueue, now time.Time) bool {
	if b := q.open(); b != nil && now.Sub(b.createdAt) > max(openMax, p.options.Linger) {
		b.isSealed = true
	}
	if q.isExpired {
		p.renew(q)
	}
	waited := now.Sub(q.waitingSince)
	if q.inFlight == 0 || waited < stalledAfter {
		return false
	}
	switch leader := p.leaders[q.partition]; {
	case q.stream.attempt == nil: // A stream for a single batch is still connecting.
	case waited > hungAfter:
		q.stream.attempt.leave("did not reply for " + hungAfter.String())
	case leader.GetLeaderEpoch() > q.leaderEpoch && leader.GetClientEndpoint() != q.stream.node.address:
		q.stream.attempt.leave("did not reply, and the partition has another leader")
	default:
		p.refresh()
	}
	return true
}

func (p *Producer) timeoutError(q *sendQueue) *Error {
	err := newError("DELIVERY_TIMEOUT", "not acknowledged within %v", p.options.DeliveryTimeout)
	if q.cause != nil {
		err.Message += "; the last attempt failed with " + q.cause.summary()
	}
	return err
}

// renew gives an expired queue a new identity. One identity serves all queues that need one.
func (p *Producer) renew(q *sendQueue) {
	if q.identity != p.identity {
		q.renew(p.identity)
	} else if !p.isRenewing {
		p.isRenewing = true
		p.background.Go(func() {
			opened, err := p.openIdentity(p.ctx)
			p.update(func() {
				p.isRenewing = false
				if e, ok := err.(*Error); ok && !e.transient() {
					p.fail(e)
				} else if err == nil {
					p.identity = &producerID{opened.ProducerId, opened.Epoch}
				}
			})
		})
	}
}

// refresh fetches the topic's leaders and limits in the background. A failure will show in the batches' own errors.
func (p *Producer) refresh() {
	if p.isRefreshing || p.ctx.Err() != nil {
		return
	}
	p.isRefreshing = true
	p.background.Go(func() {
		c := p.client.cluster
		c.demote(c.pick()) // That node may be cut off from its peers, and know nothing new.
		topic, err := c.topic(p.ctx, p.name)
		p.update(func() {
			if err == nil && topic.TopicId == p.topic.TopicId {
				p.adopt(topic)
			}
		})
		sleep(p.ctx, tickInterval)
		p.update(func() { p.isRefreshing = false })
	})
}

func (p *Producer) adopt(topic *pb.TopicMetadata) {
	if topic.PartitionEpoch >= p.topic.GetPartitionEpoch() {
		p.topic = topic
		p.leaders = append(p.leaders, make([]*pb.Leader, int(topic.PartitionCount)-len(p.leaders))...)
	}
	for _, partition := range topic.Partitions {
		p.learnLeader(int(partition.Partition), partition.Leader)
	}
}

func (p *Producer) learnLeader(partition int, leader *pb.Leader) {
	if partition < len(p.leaders) && leader.GetClientEndpoint() != "" &&
		leader.LeaderEpoch >= p.leaders[partition].GetLeaderEpoch() {
		p.leaders[partition] = leader
	}
}
