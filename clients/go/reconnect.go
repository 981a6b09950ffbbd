package quorumq

import (
	"context"
	"time"

	pb "quorumq.io/client/quorumqv1"
)

const (
	// outageReportInterval is how long a reader or consumer tries to reconnect before it tells the program.
	outageReportInterval = 30 * time.Second
	// streamProbeInterval is longer than that of calls, because streams are often quiet for hours.
	streamProbeInterval = 2 * time.Second

	patienceMin, patienceMax = 2 * time.Second, time.Minute
)

// A resumable is the server stream of a reader or consumer, which can continue through any node.
type resumable interface {
	// serve runs one stream. It returns nil when no further stream is needed.
	serve(*attempt) error
	// interrupted is told why a stream ended or could not be opened, and reports whether to open another.
	interrupted(*Error) bool
	// report passes an error on to the program.
	report(*Error)
}

// keepOpen serves a stream through one node after another, starting with n, until it is finished or ctx ends.
func (c *cluster) keepOpen(ctx context.Context, n *node, stream resumable) {
	var cause *Error
	failures, reportedAt := 0, time.Now()
	for {
		accepted, err := c.serveOn(ctx, n, stream)
		if err == nil || ctx.Err() != nil || !stream.interrupted(err) {
			return
		}
		if accepted {
			cause, failures, reportedAt = nil, 0, time.Now()
		}
		failures++
		if cause = likelierCause(cause, err); time.Since(reportedAt) > outageReportInterval {
			stream.report(cause)
			cause, reportedAt = nil, time.Now()
		}
		if sleep(ctx, retryDelay(err, failures)) != nil {
			return
		}
		if err.RetryAfter == 0 { // Quotas are per node, and must not be evaded.
			n = c.pick()
		}
	}
}

func (c *cluster) serveOn(ctx context.Context, n *node, stream resumable) (accepted bool, _ *Error) {
	a, failure := c.begin(ctx, n)
	if failure != nil {
		return false, failure
	}
	defer a.end()
	a.isStream = true
	a.watch(streamProbeInterval, nil)
	if err := stream.serve(a); err != nil {
		return a.accepted, a.failure(err)
	}
	return true, nil
}

// receiveWithin aborts the attempt if its next message takes longer than the limit. The time that the caller spends
// between messages does not count.
func receiveWithin[M any](a *attempt, limit time.Duration, receive func() (M, error)) (M, error) {
	timer := time.AfterFunc(limit, func() { a.leave("was silent for " + limit.String()) })
	defer timer.Stop()
	return receive()
}

func goingAway(a *attempt) *Error {
	return newError("NODE_DRAINING", "%s is shutting down", a.node.address)
}

// A leaderWatch leaves a node that keeps reporting partitions without a leader, because the node may be cut off from
// its peers. If every node reports the same, it does so less and less often.
type leaderWatch struct {
	leaderless map[uint32]bool
	patience   time.Duration
	timer      *time.Timer
	isUrgent   bool
	armedAt    time.Time
}

// note records a status. matters reports whether the partitions without a leader justify leaving soon.
func (w *leaderWatch) note(a *attempt, status *pb.PartitionStatus, matters func(leaderless map[uint32]bool) bool) {
	if status.Error.GetReason() == pb.Reason_REASON_NO_LEADER {
		if w.leaderless == nil {
			w.leaderless = map[uint32]bool{}
		}
		w.leaderless[status.Partition] = true
	} else if delete(w.leaderless, status.Partition); len(w.leaderless) == 0 {
		w.reset()
		w.patience = 0
		return
	}
	isUrgent := matters(w.leaderless)
	if w.timer != nil {
		if isUrgent == w.isUrgent {
			return
		}
		w.timer.Stop()
	}
	if time.Since(w.armedAt) > 2*patienceMax { // This is another outage.
		w.patience = 0
	}
	w.armedAt = time.Now()
	stay := patienceMax
	if w.isUrgent = isUrgent; isUrgent {
		w.patience = min(max(2*w.patience, patienceMin), patienceMax)
		stay = w.patience
	}
	w.timer = time.AfterFunc(stay, func() {
		a.abort(newError("NO_LEADER", "%s knows no leader of some partitions", a.node.address))
	})
}

// reset forgets what a stream has reported.
func (w *leaderWatch) reset() {
	if w.timer != nil {
		w.timer.Stop()
	}
	w.leaderless, w.timer = nil, nil
}
