package quorumq

import (
	"time"

	pb "quorumq.io/client/quorumqv1"
)

// This file follows a consumer's records from their arrival to their settlement. Its methods run under the consumer's
// mutex.

const (
	// settleDelay is how long a settlement waits for others, unless the node is likely to be waiting for it.
	settleDelay = 10 * time.Millisecond
	// smallWindow is the size up to which a queue's settlements are never delayed.
	smallWindow      = 32
	streamRetryDelay = time.Second
)

// newLease returns the records of a batch that are in the ranges and not before the offset first.
func (c *Consumer) newLease(batch receivedBatch, ranges []*pb.DeliveryRange, first int64, now time.Time) *lease {
	l := &lease{partition: batch.Partition, id: batch.LeaseId, arrivedAt: now}
	size := 0
	for _, r := range ranges {
		size += int(r.Last-r.First) + 1
	}
	l.records = make([]Delivery, 0, max(0, min(size, len(batch.records))))
	for i := 0; i < len(batch.records) && len(ranges) > 0; {
		offset, r := batch.offset(i), ranges[0]
		if offset > int64(r.Last) {
			ranges = ranges[1:]
			continue
		}
		if offset >= max(first, int64(r.First)) {
			l.records = append(l.records, Delivery{
				Record: batch.record(i), DeliveryCount: int(r.DeliveryCount), FailedAttempts: int(r.FailedAttempts),
				consumer: c, lease: l, offset: offset, deadline: now.Add(c.lease),
			})
		}
		i++
	}
	return l
}

// takeLease buffers the records of a queue. Leases arrive in order within a partition, as do the parts of a large
// one, so anything that is not beyond the last was received before the session was resumed.
func (c *Consumer) takeLease(delivery *pb.Delivery, batch receivedBatch, damage *Error, now time.Time) {
	last, first := c.session.lastLeases[delivery.Partition], int64(0)
	if delivery.LeaseId < last.id {
		return
	} else if delivery.LeaseId == last.id {
		first = last.next
	}
	ranges := rangesOf(delivery)
	c.session.lastLeases[delivery.Partition] = leasePosition{delivery.LeaseId, max(first, int64(ranges[len(ranges)-1].Last)+1)}
	if damage != nil {
		c.refuse(delivery, ranges, damage.at("partition %d, lease %d", delivery.Partition, delivery.LeaseId))
		return
	}
	l := c.newLease(batch, ranges, first, now)
	c.admit(l)
	c.received += len(l.records)
	if c.put(l); c.phase >= stopped {
		c.releaseBuffered()
	}
}

// refuse retries the records of a batch that cannot be decoded, so that they count as failed.
func (c *Consumer) refuse(delivery *pb.Delivery, ranges []*pb.DeliveryRange, damage *Error) {
	l := &lease{partition: delivery.Partition, id: delivery.LeaseId}
	for _, r := range ranges {
		for offset := r.First; offset <= r.Last && len(l.records) < recordsMax; offset++ {
			l.records = append(l.records, Delivery{consumer: c, lease: l, offset: int64(offset)})
		}
	}
	c.admit(l)
	action := retryAction(nil, damage.summary())
	for i := range l.records {
		c.settle(&l.records[i], action)
	}
	c.putError(damage)
}

// takeStream buffers the records of a stream that have not arrived before.
func (c *Consumer) takeStream(delivery *pb.Delivery, batch receivedBatch, damage *Error, now time.Time) {
	a := c.assignments.partitions[delivery.Partition]
	if a == nil || a.generation != delivery.Generation || c.phase >= stopped || int64(delivery.NextOffset) <= a.next {
		return
	}
	if a.next < a.unreadableEnd && a.unreadableEnd <= int64(delivery.BaseOffset) {
		return // Its commit would skip the unreadable records.
	}
	if damage != nil {
		a.unreadableEnd = int64(delivery.NextOffset)
		c.putError(damage.at("partition %d, offset %d", delivery.Partition, a.next))
		return
	}
	l := c.newLease(batch, rangesOf(delivery), a.next, now)
	for i := range l.records {
		a.records = append(a.records, &l.records[i])
	}
	if c.admit(l); a.withheld == nil {
		c.put(l)
	} else {
		a.withheld = append(a.withheld, l)
	}
	a.next = int64(delivery.NextOffset)
	if len(a.records) == 0 { // No acknowledgement will prompt the commit of the gap.
		c.sendBy(now)
	}
}

func rangesOf(delivery *pb.Delivery) []*pb.DeliveryRange {
	if len(delivery.Ranges) > 0 {
		return delivery.Ranges
	}
	return []*pb.DeliveryRange{{First: delivery.BaseOffset, Last: delivery.NextOffset - 1, DeliveryCount: 1}}
}

// settle applies an action to a record that is buffered or taken.
func (c *Consumer) settle(d *Delivery, action *pb.Settlement) {
	if !c.isQueue && action != ackAction {
		c.redeliver(d, action)
		return
	}
	if c.move(d, settling); c.isQueue {
		c.settler.add(d, action)
	}
	// Waiting for the end of a lease keeps the node's later leases large, which costs it less per record.
	c.unsent++
	window := c.windowSize()
	if window <= smallWindow || c.open() == 0 || d.lease.open == 0 && 8*c.unsent >= window {
		c.sendBy(time.Now())
	} else if c.sendAt.IsZero() {
		c.sendBy(time.Now().Add(settleDelay))
	}
}

// sendBy makes the writer collect the settlements no later than the given time.
func (c *Consumer) sendBy(t time.Time) {
	if c.sendAt.IsZero() || t.Before(c.sendAt) {
		c.sendAt = t
		nudge(c.wake)
	}
}

// redeliver implements a release, a retry or a dead letter in a stream, where the consumer keeps the record.
func (c *Consumer) redeliver(d *Delivery, action *pb.Settlement) {
	a, hasFailed := c.assignments.partitions[d.lease.partition], action.GetRelease() == nil
	l := &lease{partition: d.lease.partition}
	l.records = []Delivery{{
		Record: d.Record, DeliveryCount: d.DeliveryCount + 1, FailedAttempts: d.FailedAttempts + count(hasFailed),
		consumer: c, lease: l, offset: d.offset,
	}}
	again := &l.records[0]
	c.admit(l)
	a.replace(again)
	if hasFailed {
		c.move(d, settling)
		c.report(a, action, d, again)
	} else {
		c.move(d, settled)
	}
	if a.isTransactional { // The transactions of later records could only wait for this one.
		c.rewind(again, 0, nil)
	} else if !hasFailed {
		c.putFirst(l)
	}
}

// rewind pauses a stream's partition, and then delivers it again in order from a record on. The earlier deliveries of
// these records are lost. If failure is not nil, it returns the retry for those that count a failed attempt.
func (c *Consumer) rewind(first *Delivery, delay time.Duration, failure func(*Delivery) *pb.Settlement) {
	a := c.assignments.partitions[first.lease.partition]
	rest := a.records[a.index(first.offset):]
	l := &lease{partition: first.lease.partition, records: make([]Delivery, len(rest))}
	for i, d := range rest {
		l.records[i] = Delivery{
			Record: d.Record, DeliveryCount: d.DeliveryCount + count(d.state != buffered), FailedAttempts: d.FailedAttempts,
			consumer: c, lease: l, offset: d.offset,
		}
		if failure != nil && failure(d) != nil {
			l.records[i].FailedAttempts++
			c.report(a, failure(d), nil, &l.records[i])
		}
		d.isInDoubt, rest[i] = false, &l.records[i]
		c.move(d, lost)
	}
	c.admit(l)
	c.prune()
	a.withheld = []*lease{l}
	var pause *time.Timer
	pause = time.AfterFunc(delay, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		if a.pause == pause { // Otherwise, the partition was rewound again.
			a.pause = nil
			c.endPause(a)
		}
	})
	a.pause = pause
}

// endPause delivers what a rewind has withheld, once its delay is over and no failure awaits a verdict.
func (c *Consumer) endPause(a *assignment) {
	if a.pause == nil && len(a.reports) == 0 {
		for _, l := range a.withheld {
			c.put(l)
		}
		a.withheld = nil
	}
}

// releaseBuffered gives a queue's buffered records back. Those of a stream simply stay uncommitted.
func (c *Consumer) releaseBuffered() {
	if !c.isQueue {
		return
	}
	for _, entry := range c.entries {
		for i := range entry.records {
			if d := &entry.records[i]; d.state == buffered {
				c.settle(d, unseenAction)
			}
		}
	}
	c.prune()
}

// loseRecords forgets the records of a session that has ended. Queue settlements are still sent, because a node
// knows them by their lease.
func (c *Consumer) loseRecords() {
	c.assignments.revokeAll()
	for d := range c.openRecords {
		c.move(d, lost)
	}
	c.prune()
}
