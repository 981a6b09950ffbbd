package quorumq

import (
	"cmp"
	"slices"
	"strings"
	"time"

	pb "quorumq.io/client/quorumqv1"
)

// A producerID is the identity under which a partition checks sequences.
type producerID struct {
	id    uint64
	epoch uint32
}

// A sendBuffer accounts for the memory and the failures of a producer's batches.
type sendBuffer struct {
	used          int
	freed         signal
	firstFailure  *Error // Since the last flush.
	failedRecords int    // Likewise.
}

func (s *sendBuffer) charge(b *batch, bytes int) {
	b.charged += bytes
	s.used += bytes
}

// resolve publishes the outcome of a batch and frees its share of the buffer. Only the first outcome counts.
func (s *sendBuffer) resolve(b *batch, reply *pb.ProduceResponse, err *Error) {
	if b.isResolved {
		return
	}
	b.isResolved, b.isSealed, b.reply, b.err = true, true, reply, err
	s.noteFailure(err, b.count)
	for _, result := range reply.GetResults() {
		s.noteFailure(fromProto(result.Error), 1)
	}
	s.charge(b, -b.charged)
	s.freed.broadcast()
	close(b.done)
}

// replace resolves a batch whose records have moved into its pieces.
func (s *sendBuffer) replace(b *batch) {
	for _, piece := range b.pieces {
		s.charge(piece, cap(piece.list)+batchOverhead)
	}
	s.resolve(b, nil, nil)
	b.list, b.keyHashes = nil, nil
}

func (s *sendBuffer) noteFailure(err *Error, records int) {
	if err == nil {
		return
	}
	s.failedRecords += records
	if s.firstFailure == nil {
		s.firstFailure = err
	}
}

// A sendQueue orders a producer's batches for one partition. It does no I/O, and follows three rules:
//
//   - A batch keeps its sequence for as long as a copy of it may be stored. Otherwise, a late copy could be stored in
//     place of another batch.
//   - After a failure, nothing is sent until every batch in flight has its reply. The failed batches are then resent
//     one at a time, so a reply always belongs to the latest attempt.
//   - A permanent rejection is acted on when its batch is the oldest and nothing is in flight.
//
// Records with a dedup id have queues of their own, without an identity. Their ids make resending safe.
type sendQueue struct {
	buffer       *sendBuffer
	partition    int
	identity     *producerID
	nextSequence uint64

	batches  []*batch // In order. Only the last may be unsealed.
	numbered int      // The number of leading batches that have been sent.
	inFlight int

	largestStored int // The size of the largest acknowledged batch.

	firstLoss *Error // Why the first batch was rejected for good or timed out.

	failures     int // Counts consecutive failures.
	cause        *Error
	retryAt      time.Time
	sentAt       time.Time
	waitingSince time.Time // The last reply, or the send that ended an idle period.

	stream      *produceStream // It carries all batches in flight, because on two streams they could be reordered.
	leaderEpoch uint64         // The epoch that was known when the stream was chosen.
	isActive    bool           // The producer lists it among the queues with batches.
	isExpired   bool           // The identity is of no more use in this partition, and a new one is awaited.
}

// open returns the batch that still accepts records, or nil.
func (q *sendQueue) open() *batch {
	if n := len(q.batches); n > 0 && !q.batches[n-1].isSealed {
		return q.batches[n-1]
	}
	return nil
}

// next returns the batch to send next, or nil if replies must arrive first.
func (q *sendQueue) next() *batch {
	if slices.ContainsFunc(q.batches[:q.numbered], func(b *batch) bool { return b.hasFailed }) {
		if q.inFlight > 0 {
			return nil
		}
		// Without sequences, the reply to a stale batch settles no doubt about those behind it.
		if i := slices.IndexFunc(q.batches[:q.numbered], (*batch).isUnsettled); i > 0 && q.batches[0].isStale {
			return q.batches[i]
		}
		return q.batches[0]
	}
	if q.numbered < len(q.batches) && q.batches[q.numbered].rejection == nil {
		return q.batches[q.numbered]
	}
	return nil
}

// markSent records that the batch from next is in flight.
func (q *sendQueue) markSent(b *batch, now time.Time) {
	if !b.hasFailed {
		b.isSealed, b.sequence = true, q.nextSequence
		q.nextSequence += uint64(b.count)
		q.numbered++
	}
	if q.inFlight == 0 {
		q.waitingSince = now
	}
	b.isInFlight, b.isStale, b.wasFirst = true, false, b == q.batches[0]
	q.inFlight++
	q.sentAt = now
}

// answered handles the reply to a batch in flight.
func (q *sendQueue) answered(b *batch, reply *pb.ProduceResponse, now time.Time) *Error {
	err := fromProto(reply.Error)
	for _, result := range reply.Results {
		// A record with a dedup id fails on its own if the leader changes. The others may be stored.
		if e := fromProto(result.Error); e != nil && e.transient() && e.Reason != "DEDUP_FULL" {
			err = e.inDoubt(true)
			break
		} else if e != nil && e.Reason == "STALE_PARTITIONS" {
			err = e
		}
	}
	if err != nil && err.Reason == "STALE_PARTITIONS" {
		q.noteStale(b, reply.Results)
	}
	if err != nil {
		q.failed(b, err, now)
		return err
	}
	b.isInFlight = false
	q.inFlight--
	q.failures, q.cause, q.waitingSince = 0, nil, now
	q.largestStored = max(q.largestStored, len(b.list))
	q.finish(b, reply, nil)
	return nil
}

// failed handles an error for a batch in flight.
func (q *sendQueue) failed(b *batch, err *Error, now time.Time) {
	b.isInFlight, b.hasFailed = false, true
	b.isInDoubt = b.isInDoubt || !err.OutcomeKnown
	q.inFlight--
	q.waitingSince = now
	switch {
	case err.Reason == "SEQUENCE_GAP" && !b.wasFirst && err.Detail.GetExpectedSequence() <= b.sequence:
		// It only followed a batch that failed. Any other gap contradicts an acknowledgement.
	case !err.transient() && !b.isStale:
		b.rejection = err
	case b == q.batches[0] || q.batches[0].isStale && !b.isStale || err.RetryAfter > 0: // One failure of a pipeline counts once.
		q.failures++
		q.cause = likelierCause(q.cause, err)
		delay := retryDelay(err, q.failures)
		if delay == 0 && q.failures > 1 { // There may be no other node to turn to.
			delay = backoff(q.failures)
		}
		q.retryAt = now.Add(delay)
	}
}

// goesAlone reports whether a proxy's body limit may be too low for the batch.
func (q *sendQueue) goesAlone(b *batch) bool {
	return b.wasCut || len(b.list) > max(passingBytes, q.largestStored)
}

// finish resolves a batch that is not in flight, and removes it.
func (q *sendQueue) finish(b *batch, reply *pb.ProduceResponse, err *Error) {
	q.firstLoss = cmp.Or(q.firstLoss, err)
	q.buffer.resolve(b, reply, err)
	b.list, b.keyHashes = nil, nil // A Result may keep the batch alive.
	i := slices.Index(q.batches, b)
	if i < q.numbered {
		q.numbered--
	}
	q.batches = slices.Delete(q.batches, i, i+1)
}

// noteStale handles STALE_PARTITIONS. A partition looks for repeats first, so the error proves that no copy of the batch
// or of a later sequence is stored, or ever will be. Dedup ids have results of their own. Those that are stored must
// stay in the partition that knows them.
func (q *sendQueue) noteStale(b *batch, results []*pb.ProduceResult) {
	if q.identity != nil {
		for _, later := range q.batches[slices.Index(q.batches, b):] {
			later.isInDoubt = false
		}
	}
	b.isInDoubt, b.isStale = false, true
	for i, result := range results {
		if result.Error == nil {
			b.isInDoubt = true
			b.pin(i)
		}
	}
}

func (q *sendQueue) hasDoubt() bool { return slices.ContainsFunc(q.batches, (*batch).isUnsettled) }

// takeBack makes the numbered batches unsent ones again, unless a copy of one may still be stored under its sequence.
func (q *sendQueue) takeBack() bool {
	sent := q.batches[:q.numbered]
	if q.inFlight > 0 || q.identity != nil && slices.ContainsFunc(sent, func(b *batch) bool { return b.isInDoubt }) {
		return false
	}
	for _, b := range slices.Backward(sent) {
		b.hasFailed, q.nextSequence = false, b.sequence
	}
	q.numbered = 0
	return true
}

// handleRejections fails or splits the rejected batches at the head of the queue. It returns an error if the producer
// cannot continue. canRenew says whether an expired identity may be replaced.
func (q *sendQueue) handleRejections(topic *pb.TopicMetadata, canRenew bool) *Error {
	for q.inFlight == 0 && len(q.batches) > 0 && q.batches[0].rejection != nil {
		b := q.batches[0]
		err := b.rejection
		switch {
		case err.Reason == "REQUEST_TOO_LARGE" && b.isInDoubt && q.identity != nil && q.numbered == 1 && canRenew:
			// Its sequences can be neither used again nor skipped, but no other batch depends on them.
			q.finish(b, nil, rejectedInDoubt(err, true))
			q.isExpired = true
		case !q.takeBack():
			return rejectedInDoubt(err, b.isInDoubt)
		case err.Reason == "PRODUCER_EXPIRED" && canRenew:
			b.rejection, q.isExpired = nil, true
		case err.Class == ErrProducerFailed || err.Class == ErrNotFound || err.Reason == "TOPIC_REPLACED":
			return rejectedInDoubt(err, b.isInDoubt)
		case b.count > 1 && !b.isInDoubt && !b.isResolved && strings.HasSuffix(err.Reason, "_TOO_LARGE"):
			q.splitHead(topic)
		default:
			q.finish(b, nil, rejectedInDoubt(err, b.isInDoubt))
		}
	}
	return nil
}

func rejectedInDoubt(err *Error, doubt bool) *Error {
	if doubt && err.OutcomeKnown && !err.deniesAccess() && err.Class != ErrProducerFailed {
		return newError("OUTCOME_UNKNOWN", "an earlier attempt may be stored, but the last failed with %s", err.summary())
	}
	return err.inDoubt(doubt)
}

func (q *sendQueue) splitHead(topic *pb.TopicMetadata) {
	// The known limits may be outdated, so the pieces are smaller than the batch in any case.
	b := q.batches[0]
	b.split(min(int(topic.BatchBytesMax), len(b.list)/2), int(topic.RecordBytesMax))
	q.buffer.replace(b)
	q.batches = slices.Replace(q.batches, 0, 1, b.pieces...)
}

// renew continues under a new identity, whose sequences start at zero.
func (q *sendQueue) renew(identity *producerID) {
	q.identity, q.nextSequence, q.isExpired = identity, 0, false
	for _, b := range q.batches {
		if b.rejection != nil && b.rejection.Class == ErrProducerFailed {
			b.rejection = nil
		}
	}
}

// expire fails the batches that were created before the cutoff. One that may be stored stays in the queue, because
// later batches cannot be stored without it.
func (q *sendQueue) expire(cutoff time.Time, timeout func(*sendQueue) *Error) {
	if len(q.batches) == 0 || q.batches[0].createdAt.After(cutoff) {
		return
	}
	q.takeBack()
	for i := 0; i < len(q.batches) && !q.batches[i].createdAt.After(cutoff); {
		b := q.batches[i]
		if i >= q.numbered {
			q.finish(b, nil, timeout(q).inDoubt(b.isInDoubt))
			continue
		}
		if i++; !b.isResolved {
			q.buffer.resolve(b, nil, timeout(q).inDoubt(true))
			q.firstLoss = cmp.Or(q.firstLoss, b.err)
		}
	}
}

// abort fails all batches because the producer has ended.
func (q *sendQueue) abort(cause *Error) {
	for _, b := range q.batches {
		doubt := b.isInDoubt || b.isInFlight
		err := newError("NOT_SENT", "the producer ended: %s", cause.summary())
		switch {
		case b.rejection != nil:
			err = rejectedInDoubt(b.rejection, doubt)
		case cause.deniesAccess():
			err = newError(cause.Reason, "%s", cause.Message).inDoubt(doubt)
		case doubt:
			err = newError("OUTCOME_UNKNOWN", "%s", err.Message)
		}
		q.buffer.resolve(b, nil, err)
		b.list, b.keyHashes = nil, nil
	}
	q.batches, q.numbered, q.inFlight = nil, 0, 0
}
