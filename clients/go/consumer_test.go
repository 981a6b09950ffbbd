package quorumq

import (
	"fmt"
	"io"
	"log/slog"
	"strings"
	"testing"
	"time"

	pb "quorumq.io/client/quorumqv1"
)

// offline returns a consumer without goroutines, whose messages the test carries.
func offline(t *testing.T, config *pb.SubscriptionConfig, o ConsumerOptions) consumeStream {
	is(t, o.resolve(), nil)
	c := newConsumer("t", "s", o, config, slog.New(slog.DiscardHandler))
	c.phase, c.partitions = running, 2
	return consumeStream{c}
}

func deliveryOf(partition uint32, leaseID, first uint64, records int) *pb.ConsumeResponse {
	batch := &pb.RecordBatch{RecordCount: uint32(records)}
	setBody(batch, []byte(strings.Repeat("\x0a\x00", records)), false)
	return &pb.ConsumeResponse{Event: &pb.ConsumeResponse_Delivery{Delivery: &pb.Delivery{
		Partition: partition, LeaseId: leaseID, BaseOffset: first, NextOffset: first + uint64(records),
		Batch: batch,
	}}}
}

func receiveAll(t *testing.T, c consumeStream) (all []*Delivery) {
	for c.counts[buffered] > 0 {
		d, err := c.Receive(t.Context())
		is(t, err, nil)
		all = append(all, d)
	}
	return all
}

func describe(requests []*pb.ConsumeRequest) (parts []string) {
	for _, request := range requests {
		if commit := request.GetCommit(); commit != nil {
			parts = append(parts, fmt.Sprint("commit ", commit.Position))
		}
		for _, s := range request.GetSettle().GetSettlements() {
			message := s.ProtoReflect()
			part := string(message.WhichOneof(message.Descriptor().Oneofs().ByName("action")).Name())
			for _, r := range s.Ranges {
				part += fmt.Sprintf(" %d-%d", r.First, r.Last)
			}
			parts = append(parts, part)
		}
	}
	return parts
}

func answer(c consumeStream, id uint64, result *pb.SettlementResult) {
	c.settler.answered(&pb.Settled{SettleId: id, Results: []*pb.SettlementResult{result}}, epoch)
}

func TestSettlementsAreMergedIntoRanges(t *testing.T) {
	c := offline(t, QueueConfig(), ConsumerOptions{})
	c.handle(nil, deliveryOf(0, 1, 10, 6))
	records := receiveAll(t, c)
	for _, i := range []int{3, 1, 0} {
		records[i].Ack()
	}
	records[0].Release() // Only the first settlement counts.
	records[4].Retry("")
	equal(t, describe(c.collect(epoch)), []string{"ack 10-11 13-13", "retry 14-14"})
	equal(t, describe(c.settler.resend(epoch)), []string{"ack 10-11 13-13", "retry 14-14"})
}

func TestOnlyNewRecordsInTheRangesAreHandedOut(t *testing.T) {
	c := offline(t, QueueConfig(), ConsumerOptions{})
	response := deliveryOf(0, 1, 10, 6)
	response.GetDelivery().Ranges = []*pb.DeliveryRange{{First: 11, Last: 11, DeliveryCount: 2}, {First: 14, Last: 14}}
	c.handle(nil, response)
	c.handle(nil, response)
	records := receiveAll(t, c)
	equal(t, []int{len(records), int(records[0].Offset), records[0].DeliveryCount, int(records[1].Offset)}, []int{2, 11, 2, 14})
}

func TestARetriableResultIsResentAndLeavesDoubt(t *testing.T) {
	c := offline(t, QueueConfig(), ConsumerOptions{})
	c.handle(nil, deliveryOf(0, 1, 0, 1))
	d := receiveAll(t, c)[0]
	d.Ack()
	c.collect(epoch)
	answer(c, 1, &pb.SettlementResult{Error: &pb.Error{Reason: pb.Reason_REASON_OUTCOME_UNKNOWN}})
	equal(t, describe(c.collect(epoch)), nil)
	equal(t, describe(c.collect(epoch.Add(resendDelay))), []string{"ack 0-0"})
	answer(c, 2, &pb.SettlementResult{Outcome: pb.SettlementOutcome_SETTLEMENT_OUTCOME_LEASE_LOST})
	err := d.Confirm(t.Context())
	is(t, err, ErrLeaseLost)
	equal(t, err.(*Error).OutcomeKnown, false)
}

func TestASlowPartitionDoesNotHoldUpOthers(t *testing.T) {
	c := offline(t, QueueConfig(), ConsumerOptions{})
	c.handle(nil, deliveryOf(0, 1, 0, unansweredPerPartitionMax+5))
	for _, d := range receiveAll(t, c) {
		d.Ack()
		c.collect(epoch)
	}
	equal(t, len(c.settler.unanswered), unansweredPerPartitionMax)
	c.handle(nil, deliveryOf(1, 1, 50, 1))
	receiveAll(t, c)[0].Ack()
	equal(t, describe(c.collect(epoch)), []string{"ack 50-50"})
}

func TestStopReleasesOnlyBufferedRecords(t *testing.T) {
	c := offline(t, QueueConfig(), ConsumerOptions{})
	c.handle(nil, deliveryOf(0, 1, 0, 3))
	c.Receive(t.Context())
	c.Stop()
	equal(t, describe(c.collect(epoch)), []string{"release 1-2"})
	_, err := c.Receive(t.Context())
	is(t, err, io.EOF)
}

func TestLeasesAreExtendedUntilTheMaximumProcessingTime(t *testing.T) {
	c := offline(t, QueueConfig(), ConsumerOptions{Lease: time.Minute, MaxProcessing: 10 * time.Minute})
	c.handle(nil, deliveryOf(0, 1, 0, 2))
	began := receiveAll(t, c)[1].takenAt
	c.keepLeases(began.Add(30 * time.Second))
	c.keepLeases(began.Add(time.Minute)) // The first extension is still unconfirmed.
	equal(t, describe(c.collect(epoch)), []string{"extend 0-1"})
	answer(c, 1, &pb.SettlementResult{Outcome: pb.SettlementOutcome_SETTLEMENT_OUTCOME_SETTLED})
	c.keepLeases(began.Add(11 * time.Minute))
	equal(t, describe(c.collect(epoch)), nil)
	equal(t, []int{c.windowSize(), c.open()}, []int{0, 0})
}

func TestAStreamCommitsUpToItsFirstUnacknowledgedRecord(t *testing.T) {
	c := offline(t, StreamConfig(), ConsumerOptions{})
	c.assignments.assign(&pb.Assigned{})
	c.handle(nil, deliveryOf(0, 0, 0, 3))
	records := receiveAll(t, c)
	records[0].Ack()
	records[1].Release()
	records[2].Ack()
	equal(t, describe(c.collect(epoch)), []string{"commit 1"})
	c.assignments.answered(&pb.CommitResult{Position: 1}, epoch)
	is(t, records[0].Confirm(t.Context()), nil)

	again := receiveAll(t, c)[0]
	equal(t, []int{int(again.Offset), again.DeliveryCount}, []int{1, 2})
	again.Ack()
	equal(t, describe(c.collect(epoch)), []string{"commit 3"})

	c.assignments.assign(&pb.Assigned{Generation: 1, Position: 1})
	c.assignments.answered(&pb.CommitResult{Position: 3}, epoch) // It answers the earlier generation.
	equal(t, c.assignments.partitions[0].committed, 1)
	is(t, again.Confirm(t.Context()), ErrLeaseLost)
}

func TestTheWindowGrowsQuicklyForShortJobs(t *testing.T) {
	w, received := newAdaptiveWindow(), 0
	for range 5 {
		received += w.size
		w.starved(load{received: received}, 1)
	}
	equal(t, w.size, windowMax)
}

func TestTheWindowOfAnIdleWorkerFollowsItsConcurrency(t *testing.T) {
	w := newAdaptiveWindow()
	for range 20 {
		w.starved(load{}, 10)
		w.tick(load{})
	}
	equal(t, w.size, 10)
}

func TestTheWindowShrinksForSlowJobs(t *testing.T) {
	w := newAdaptiveWindow()
	w.growTo(windowMax)
	released := 0
	for range ticksMeasured + 2 {
		released += count(w.tick(load{received: 100, buffered: 99, taken: 1}))
	}
	equal(t, []int{w.size, released}, []int{2, 1})
}
