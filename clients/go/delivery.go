package quorumq

import (
	"cmp"
	"context"
	"strings"
	"time"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"

	pb "quorumq.io/client/quorumqv1"
)

// A Delivery is a record that a consumer holds until the program settles it with Ack, Release, Retry, DeadLetter
// or Discard.
// Settlements do not block, and only the first one counts. The methods are safe for concurrent use.
type Delivery struct {
	Record
	// DeliveryCount is the number of deliveries of the record, including this one.
	DeliveryCount int
	// FailedAttempts counts retries, expired leases and lost sessions.
	FailedAttempts int

	// The consumer's mutex guards the fields below, which the program's changes to Record do not affect.
	consumer   *Consumer
	lease      *lease
	offset     int64
	state      deliveryState
	isInDoubt  bool               // A settlement may have counted although it was not confirmed.
	settlement *pb.Settlement     // The program's, for telemetry.
	rejection  *Error             // The node refused the program's settlement.
	takenAt    time.Time          // When the program received it.
	deadline   time.Time          // When its lease ends, at the earliest.
	extension  *pb.Settlement     // The latest extension, until it is confirmed.
	pledgedTo  *transactionInputs // The transaction that settles it.
}

// A deliveryState only moves forward.
type deliveryState uint8

const (
	buffered deliveryState = iota // The program has not received it yet.
	taken                         // The program has it.
	settling                      // The program has settled it, and the confirmation is due.
	settled
	lost // Another consumer may receive it.
)

// Settlements with these actions are merged into ranges, by comparing the pointers.
var (
	ackAction     = &pb.Settlement{Action: &pb.Settlement_Ack{Ack: &pb.Acknowledge{}}}
	releaseAction = &pb.Settlement{Action: &pb.Settlement_Release{Release: &pb.Release{}}}
	// unseenAction releases a record that the program has not received, which therefore uses no attempt.
	unseenAction = &pb.Settlement{Action: &pb.Settlement_Release{Release: &pb.Release{Undelivered: true}}}
)

func retryAction(delayMs *int64, reason string) *pb.Settlement {
	return &pb.Settlement{Action: &pb.Settlement_Retry{Retry: &pb.Retry{DelayMs: delayMs, Reason: cutReason(reason)}}}
}

func extendAction(lease time.Duration) *pb.Settlement {
	return &pb.Settlement{Action: &pb.Settlement_Extend{Extend: &pb.Extend{LeaseMs: lease.Milliseconds()}}}
}

// cutReason returns at most 1,000 bytes of valid UTF-8.
func cutReason(reason string) string {
	reason = strings.ToValidUTF8(reason, "\uFFFD")
	end := min(len(reason), 1000)
	for end < len(reason) && !utf8.RuneStart(reason[end]) {
		end--
	}
	return reason[:end]
}

// Ack marks the record as processed.
func (d *Delivery) Ack() { d.settle(ackAction) }

// Release makes the record available again without counting a failure.
func (d *Delivery) Release() { d.settle(releaseAction) }

// Retry counts a failure and redelivers the record after the subscription's back-off.
// The reason appears in the history of a dead letter.
func (d *Delivery) Retry(reason string) { d.settle(retryAction(nil, reason)) }

// RetryAfter is like [Delivery.Retry] with a delay of up to a year.
func (d *Delivery) RetryAfter(delay time.Duration, reason string) error {
	if delay < 0 || delay > year {
		return invalid("the delay must be between zero and one year, not %v", delay)
	}
	d.settle(retryAction(new(delay.Milliseconds()), reason))
	return nil
}

// DeadLetter moves the record to the subscription's dead-letter target with additional headers. A queue without one
// keeps the record, and a stream subscription without one retries it.
func (d *Delivery) DeadLetter(reason string, headers ...Header) error {
	encoded, err := encodeHeaders(headers)
	if err != nil {
		return err
	}
	letter := proto.CloneOf(&pb.DeadLetter{Headers: encoded}) // The caller may reuse the values.
	if len(headers) > 100 || proto.Size(letter) > 32_000 {
		return invalid("a dead letter takes at most 100 additional headers of 32,000 bytes in total")
	}
	letter.Reason = cutReason(reason)
	d.settle(&pb.Settlement{Action: &pb.Settlement_DeadLetter{DeadLetter: letter}})
	return nil
}

// Discard removes the record from its queue for good, without making it a dead letter. It fails for a stream
// subscription.
func (d *Delivery) Discard() error {
	if !d.consumer.isQueue {
		return newError("FEATURE_NOT_ENABLED", "a stream subscription cannot discard a record: acknowledge it")
	}
	d.settle(&pb.Settlement{Action: &pb.Settlement_DeadLetter{DeadLetter: &pb.DeadLetter{Discard: true}}})
	return nil
}

// Extend makes the record's lease end after the given time, from a second to 12 hours. Zero means the consumer's lease.
// It has no effect in a stream, or if leases last as long as the session.
func (d *Delivery) Extend(lease time.Duration) error {
	if lease != 0 && (lease < leaseMin || lease > leaseMax) {
		return invalid("a lease lasts from a second to 12 hours, not %v", lease)
	}
	c := d.consumer
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.lease > 0 && d.state == taken {
		c.extend(d, extendAction(cmp.Or(lease, c.lease)), time.Now())
	}
	return nil
}

// Confirm sends the record's settlement at once and waits until it is durable. It fails with [ErrLeaseLost] if the
// consumer no longer held the record. In a stream, an Ack is durable once all earlier records are acknowledged too.
func (d *Delivery) Confirm(ctx context.Context) error {
	c := d.consumer
	c.mu.Lock()
	defer c.mu.Unlock()
	if d.state == taken {
		return invalid("the record must be settled before Confirm")
	}
	c.confirmWaiters++
	defer func() { c.confirmWaiters-- }()
	for d.state == settling {
		nudge(c.wake)
		if err := c.confirmed.wait(ctx, &c.mu); err != nil {
			return err
		}
	}
	if d.state == settled || d.rejection != nil {
		return d.rejection.orNil()
	}
	return newError("LEASE_LOST", "partition %d, offset %d: the consumer no longer held the record, so another may receive it",
		d.lease.partition, d.offset).inDoubt(d.isInDoubt)
}

func (d *Delivery) settle(action *pb.Settlement) {
	c := d.consumer
	c.mu.Lock()
	defer c.mu.Unlock()
	if d.state == taken && d.pledgedTo == nil {
		c.isActive, d.settlement = true, action
		c.settle(d, action)
	}
}
