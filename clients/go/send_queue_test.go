package quorumq

import (
	"testing"
	"time"

	pb "quorumq.io/client/quorumqv1"
)

var (
	epoch      = time.Unix(1000, 0)
	roomyTopic = &pb.TopicMetadata{RecordBytesMax: 1 << 20, BatchBytesMax: 1 << 20}
)

// pipeline returns a queue with batches of two records each, all in flight.
func pipeline(batches int) (*sendQueue, []*batch) {
	q := &sendQueue{buffer: &sendBuffer{}, identity: &producerID{1, 1}}
	var sent []*batch
	for range batches {
		addBatch(q, 10, 10)
		sent = append(sent, sendOne(q))
	}
	return q, sent
}

func addBatch(q *sendQueue, valueSizes ...int) *batch {
	b := newBatch(epoch)
	for _, size := range valueSizes {
		r, _ := (&Message{Value: make([]byte, size)}).encode()
		b.add(&r, capacityFor(b.list, r.framedSize(), 1<<20))
	}
	q.buffer.charge(b, cap(b.list))
	q.batches = append(q.batches, b)
	return b
}

func sendOne(q *sendQueue) *batch {
	b := q.next()
	if b != nil {
		q.markSent(b, epoch)
	}
	return b
}

func gap(expected uint64) *Error {
	return fromProto(&pb.Error{Reason: pb.Reason_REASON_SEQUENCE_GAP, OutcomeKnown: true, ExpectedSequence: &expected})
}

func timedOut(*sendQueue) *Error { return newError("DELIVERY_TIMEOUT", "") }

func TestFailedBatchesAreResentInOrderWithTheirSequences(t *testing.T) {
	q, sent := pipeline(2)
	fresh := addBatch(q, 1)
	q.failed(sent[0], newError("CONNECTION_LOST", ""), epoch)
	equal(t, sendOne(q), nil)
	q.failed(sent[1], gap(0), epoch)
	for i, want := range []*batch{sent[0], sent[1], fresh} {
		equal(t, sendOne(q) == want && want.sequence == uint64(2*i), true)
		equal(t, sendOne(q), nil)
		q.answered(want, &pb.ProduceResponse{BaseOffset: want.sequence}, epoch)
	}
	receipt, err := Result{sent[1], 1}.Wait(t.Context())
	is(t, err, nil)
	equal(t, []int{int(receipt.Offset), q.buffer.used}, []int{3, 0})
}

func TestARejectedBatchFailsAloneAndTheRestAreRenumbered(t *testing.T) {
	q, sent := pipeline(2)
	q.failed(sent[0], newError("MALFORMED_BATCH", ""), epoch)
	q.failed(sent[1], gap(0), epoch)
	equal(t, q.handleRejections(roomyTopic, false), nil)
	is(t, sent[0].err, ErrInvalidRequest)
	equal(t, sendOne(q) == sent[1] && sent[1].sequence == 0, true)
}

func TestABatchInDoubtIsNeverRenumbered(t *testing.T) {
	q, sent := pipeline(2)
	q.failed(sent[0], newError("MALFORMED_BATCH", ""), epoch)
	q.failed(sent[1], newError("CONNECTION_LOST", ""), epoch)
	fatal := q.handleRejections(roomyTopic, false)
	is(t, fatal, ErrInvalidRequest)
	unsent := addBatch(q, 1)
	q.abort(fatal)
	equal(t, []string{sent[0].err.Reason, sent[1].err.Reason, unsent.err.Reason}, []string{"MALFORMED_BATCH", "OUTCOME_UNKNOWN", "NOT_SENT"})
}

func TestAGapBeforeTheOldestBatchStopsTheProducer(t *testing.T) {
	q, sent := pipeline(1)
	q.failed(sent[0], gap(0), epoch)
	is(t, q.handleRejections(roomyTopic, true), ErrProducerFailed)
}

func TestSplittingFailsOnlyOversizedRecords(t *testing.T) {
	q, _ := pipeline(0)
	b := addBatch(q, 10, 500, 10)
	q.failed(sendOne(q), newError("RECORD_TOO_LARGE", ""), epoch)
	for len(q.batches) > 0 {
		equal(t, q.handleRejections(&pb.TopicMetadata{RecordBytesMax: 100, BatchBytesMax: 1000}, false), nil)
		piece := sendOne(q)
		q.answered(piece, &pb.ProduceResponse{BaseOffset: piece.sequence}, epoch)
	}
	_, err := Result{b, 1}.Wait(t.Context())
	is(t, err, ErrInvalidRequest)
	receipt, err := Result{b, 2}.Wait(t.Context())
	is(t, err, nil)
	equal(t, []int{int(receipt.Offset), q.buffer.used, q.buffer.failedRecords}, []int{1, 0, 1})
}

func TestATimedOutBatchInDoubtFreesItsSpaceButIsStillResent(t *testing.T) {
	q, sent := pipeline(1)
	unsent := addBatch(q, 1)
	q.failed(sent[0], newError("CONNECTION_LOST", ""), epoch)
	q.expire(epoch, timedOut)
	equal(t, []bool{sent[0].err.OutcomeKnown, unsent.err.OutcomeKnown}, []bool{false, true})
	equal(t, q.buffer.used, 0)
	equal(t, sendOne(q) == sent[0] && len(sent[0].list) > 0, true)
}

func TestATimedOutBatchThatIsNotStoredGivesUpItsSequence(t *testing.T) {
	q, sent := pipeline(1)
	q.failed(sent[0], newError("NO_LEADER", ""), epoch)
	q.expire(epoch, timedOut)
	equal(t, []any{sent[0].err.OutcomeKnown, q.nextSequence, len(q.batches)}, []any{true, uint64(0), 0})
}

func TestAnExpiredIdentityStartsAtZero(t *testing.T) {
	q, sent := pipeline(3)
	q.answered(sent[0], &pb.ProduceResponse{}, epoch)
	q.failed(sent[1], newError("PRODUCER_EXPIRED", ""), epoch)
	q.failed(sent[2], newError("PRODUCER_EXPIRED", ""), epoch)
	equal(t, q.handleRejections(roomyTopic, true) == nil && q.isExpired, true)
	q.renew(&producerID{2, 1})
	equal(t, []uint64{sendOne(q).sequence, sendOne(q).sequence}, []uint64{0, 2})
}
