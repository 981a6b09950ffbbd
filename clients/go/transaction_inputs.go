package quorumq

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	pb "quorumq.io/client/quorumqv1"
)

// transactionInputs holds what a transaction consumes. It travels only with the commit, so the consumers go on extending
// the leases, and an earlier abort finds them intact.
type transactionInputs struct {
	pledged   map[*Consumer][]*Delivery
	refused   *Error // It names a delivery that was not available.
	positions map[[2]string]map[int]int64
}

// pledge reserves a delivery for the transaction.
func (in *transactionInputs) pledge(d *Delivery) {
	d.consumer.mu.Lock()
	defer d.consumer.mu.Unlock()
	switch {
	case d.pledgedTo == in:
	case d.pledgedTo != nil || d.state != taken:
		in.refused = notHeld(d)
	default:
		if in.pledged == nil {
			in.pledged = map[*Consumer][]*Delivery{}
		}
		if d.pledgedTo = in; !d.consumer.isQueue {
			d.consumer.assignments.partitions[d.lease.partition].isTransactional = true
		}
		in.pledged[d.consumer] = append(in.pledged[d.consumer], d)
	}
}

func notHeld(d *Delivery) *Error {
	return newError("LEASE_LOST", "partition %d, offset %d: the consumer no longer holds the record", d.lease.partition, d.offset)
}

func (in *transactionInputs) setPositions(topic, subscription string, positions map[int]int64) {
	if in.positions == nil {
		in.positions = map[[2]string]map[int]int64{}
	}
	if key := [2]string{topic, subscription}; in.positions[key] != nil {
		maps.Copy(in.positions[key], positions)
	} else if len(positions) > 0 {
		in.positions[key] = maps.Clone(positions)
	}
}

// collect returns the acknowledgements, with one range each, and the positions. It waits for the earlier records of
// streams, because a position covers them too.
func (in *transactionInputs) collect(ctx context.Context, timeout time.Duration) (acks []*pb.AckRequest, positions []*pb.CommitRequest, _ *Error) {
	if in.refused != nil {
		return nil, nil, in.refused
	}
	deadline := time.Now().Add(timeout)
	for c, deliveries := range in.pledged {
		slices.SortFunc(deliveries, func(a, b *Delivery) int {
			return cmp.Or(cmp.Compare(a.lease.partition, b.lease.partition), cmp.Compare(a.offset, b.offset))
		})
		c.mu.Lock()
		err := c.awaitTurn(ctx, deliveries, deadline)
		if err == nil && c.isQueue {
			acks = append(acks, c.acksOf(deliveries)...)
		} else if err == nil {
			positions = append(positions, c.positionsAfter(deliveries))
		}
		c.mu.Unlock()
		if err != nil {
			return nil, nil, err
		}
	}
	for key, offsets := range in.positions {
		request := &pb.CommitRequest{Topic: key[0], Subscription: key[1]}
		for partition, position := range offsets {
			request.Positions = append(request.Positions, &pb.CommitPosition{Partition: uint32(partition), Position: uint64(position)})
		}
		positions = append(positions, request)
	}
	return acks, positions, nil
}

// awaitTurn waits until the sorted deliveries can be committed, and from then on regards them as being in doubt.
func (c *Consumer) awaitTurn(ctx context.Context, deliveries []*Delivery, deadline time.Time) *Error {
	limited, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	for {
		if i := slices.IndexFunc(deliveries, func(d *Delivery) bool { return d.state != taken }); i >= 0 {
			return notHeld(deliveries[i])
		}
		earlier := c.openBefore(deliveries)
		if earlier == nil {
			break
		}
		if earlier.state == buffered { // It was retried, and this worker may be the only one that could process it.
			c.rewind(earlier, 0, nil)
			continue
		}
		if limited.Err() == nil {
			c.confirmed.wait(limited, &c.mu)
			continue
		}
		if ctx.Err() != nil {
			return interruption(ctx)
		}
		if earlier.pledgedTo == nil { // The program may have dropped it.
			c.rewind(earlier, streamRetryDelay, nil)
		}
		return newError("TRANSACTION_TIMED_OUT", "partition %d, offset %d: this earlier record was not acknowledged in time",
			earlier.lease.partition, earlier.offset)
	}
	for _, d := range deliveries {
		d.isInDoubt = true
	}
	return nil
}

// lastOfPartitions returns the last of the sorted deliveries in each partition.
func lastOfPartitions(deliveries []*Delivery) (last []*Delivery) {
	for i, d := range deliveries {
		if i+1 == len(deliveries) || deliveries[i+1].lease.partition != d.lease.partition {
			last = append(last, d)
		}
	}
	return last
}

// openBefore returns a record of a stream that precedes one of the deliveries and is not acknowledged, or nil.
func (c *Consumer) openBefore(deliveries []*Delivery) *Delivery {
	if c.isQueue {
		return nil
	}
	for _, last := range lastOfPartitions(deliveries) {
		a := c.assignments.partitions[last.lease.partition]
		for _, d := range a.records[a.acked:a.index(last.offset)] {
			if d.state != settling && d.pledgedTo != last.pledgedTo {
				return d
			}
		}
	}
	return nil
}

func (c *Consumer) acksOf(deliveries []*Delivery) (acks []*pb.AckRequest) {
	var last *pb.Settlement
	for _, d := range deliveries {
		l, offset := d.lease, uint64(d.offset)
		if last != nil && last.Partition == l.partition && last.LeaseId == l.id && last.Ranges[0].Last+1 == offset {
			last.Ranges[0].Last = offset
			continue
		}
		last = &pb.Settlement{Partition: l.partition, LeaseId: l.id, Action: ackAction.Action, Ranges: []*pb.OffsetRange{{First: offset, Last: offset}}}
		acks = append(acks, &pb.AckRequest{
			Topic: c.topic, TopicId: new(c.session.opened.GetTopicId()),
			Subscription: c.subscription, SubscriptionId: new(c.session.opened.GetSubscriptionId()),
			Settlements: []*pb.Settlement{last},
		})
	}
	return acks
}

func (c *Consumer) positionsAfter(deliveries []*Delivery) *pb.CommitRequest {
	request := &pb.CommitRequest{
		Topic: c.topic, TopicId: new(c.session.opened.GetTopicId()),
		Subscription: c.subscription, SubscriptionId: new(c.session.opened.GetSubscriptionId()),
	}
	for _, d := range lastOfPartitions(deliveries) {
		partition := d.lease.partition
		request.Positions = append(request.Positions, &pb.CommitPosition{
			Partition: partition, Generation: new(c.assignments.partitions[partition].generation), Position: uint64(d.offset + 1),
		})
	}
	return request
}

// each calls the function, under the consumer's mutex, with the deliveries that each consumer still holds.
func (in *transactionInputs) each(apply func(c *Consumer, held []*Delivery)) {
	for c, deliveries := range in.pledged {
		c.mu.Lock()
		if held := slices.DeleteFunc(deliveries, func(d *Delivery) bool { return d.state != taken }); len(held) > 0 {
			c.isActive = true
			apply(c, held)
		}
		c.mu.Unlock()
	}
}

func (in *transactionInputs) committed() {
	in.each(func(c *Consumer, held []*Delivery) {
		for _, d := range held {
			if c.isQueue {
				c.move(d, settled)
			} else {
				c.settle(d, ackAction) // The ordinary commit of the same position frees the window.
			}
		}
	})
}

// aborted gives the deliveries back with a release or a retry.
func (in *transactionInputs) aborted(action *pb.Settlement) {
	in.each(func(c *Consumer, held []*Delivery) {
		slices.SortFunc(held, func(a, b *Delivery) int { return cmp.Compare(a.offset, b.offset) })
		for _, d := range held {
			switch {
			case c.isQueue:
				c.settle(d, action)
			case d.state != taken: // Its partition was just rewound to an earlier record.
			case action.GetRetry() == nil:
				c.rewind(d, 0, nil)
			default:
				c.rewind(d, 0, func(other *Delivery) *pb.Settlement {
					if other.pledgedTo == in {
						return action
					}
					return nil
				})
			}
		}
	})
}

// abandon gives up on learning the outcome. A queue knows whether its records are acknowledged, but the consumer of a
// stream cannot tell where to continue, so it ends.
func (in *transactionInputs) abandon(err *Error) {
	in.each(func(c *Consumer, held []*Delivery) {
		if !c.isQueue {
			c.failure = err
			c.cancel()
			return
		}
		for _, d := range held {
			c.settle(d, releaseAction)
		}
	})
}
