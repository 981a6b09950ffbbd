package quorumq

import (
	"maps"
	"slices"
	"time"

	pb "quorumq.io/client/quorumqv1"
)

// This file reports the failed records of a stream, and acts on the node's verdicts. Its methods run under the
// consumer's mutex.

// reportsMax limits one request, because each report may have 32 KiB of headers.
const reportsMax = 64

// A failureReport keeps a record back until the node says to retry or to skip it.
type failureReport struct {
	action     *pb.Settlement
	again      *Delivery // The next delivery, which a rewind may have replaced.
	failed     *Delivery // The delivery whose settlement the node's first verdict confirms, or nil.
	isAnswered bool
}

// report has the node told of a failure. The argument again already counts it.
func (c *Consumer) report(a *assignment, action *pb.Settlement, failed, again *Delivery) {
	if a.reports == nil {
		a.reports = map[int64]*failureReport{}
	}
	a.reports[again.offset] = &failureReport{action: action, again: again, failed: failed}
	a.unsent = append(a.unsent, again.offset)
	c.sendBy(time.Now())
}

// resendReports prepares for a node that knows none of the reports.
func (a *assignment) resendReports() { a.unsent = slices.Sorted(maps.Keys(a.reports)) }

// collectReports returns the reports that are not sent. A node of release 0.9.0 accepts none, so the consumer then
// times the retries itself.
func (c *Consumer) collectReports() (requests []*pb.ConsumeRequest) {
	for partition, a := range c.assignments.partitions {
		if !a.isAttached {
			continue
		}
		var failures []*pb.RecordFailure
		for _, offset := range a.unsent {
			switch r := a.reports[offset]; {
			case r == nil:
			case a.acceptsFailures:
				failures = append(failures, &pb.RecordFailure{
					Offset: uint64(offset), FailedAttempts: uint32(r.again.FailedAttempts), Settlement: r.action,
				})
			default:
				c.retryLater(a, r)
			}
		}
		a.unsent = nil
		for some := range slices.Chunk(failures, reportsMax) {
			reports := &pb.RecordFailures{Partition: partition, Generation: a.generation, Failures: some}
			requests = append(requests, &pb.ConsumeRequest{Command: &pb.ConsumeRequest_Failures{Failures: reports}})
		}
	}
	return requests
}

func (c *Consumer) retryLater(a *assignment, r *failureReport) {
	delay := streamRetryDelay
	if retry := r.action.GetRetry(); retry != nil && retry.DelayMs != nil {
		delay = millis(*retry.DelayMs)
	}
	c.applyVerdict(a, r, pb.Verdict_VERDICT_WAIT)
	time.AfterFunc(delay, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		if a.reports[r.again.offset] == r {
			c.applyVerdict(a, r, pb.Verdict_VERDICT_RETRY)
		}
	})
}

func (c *Consumer) takeVerdicts(event *pb.Verdicts) {
	a := c.assignments.partitions[event.Partition]
	if a == nil || a.generation != event.Generation {
		return
	}
	for _, offset := range event.Offsets {
		if r := a.reports[int64(offset)]; r != nil {
			c.applyVerdict(a, r, event.Verdict)
		}
	}
}

func (c *Consumer) applyVerdict(a *assignment, r *failureReport, verdict pb.Verdict) {
	if r.isAnswered = true; r.failed != nil {
		c.move(r.failed, settled)
	}
	switch offset := r.again.offset; verdict {
	case pb.Verdict_VERDICT_RETRY:
		delete(a.reports, offset)
		if !r.isRewound() {
			c.put(r.again.lease) // Retries that went first could starve the other partitions.
		}
	case pb.Verdict_VERDICT_SKIP:
		delete(a.reports, offset)
		i := a.index(offset)
		c.move(a.records[i], settled)
		a.records = slices.Delete(a.records, i, i+1)
		c.sendBy(time.Now())
	}
	c.endPause(a)
}

// isRewound reports whether the next delivery is one of those that wait for the end of a rewind.
func (r *failureReport) isRewound() bool { return r.failed == nil || r.again.state != buffered }

// awaitsVerdicts reports whether a node may still tell the consumer to skip a record.
func (s *assignments) awaitsVerdicts() bool {
	for _, a := range s.partitions {
		for _, r := range a.reports {
			if a.isAttached && !r.isAnswered {
				return true
			}
		}
	}
	return false
}
