package quorumq

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "quorumq.io/client/quorumqv1"
)

const (
	checkInterval = 2 * time.Second
	// outageTolerance is how long the cluster or a consumer may be unusable before the status says so.
	outageTolerance = 5 * time.Second
)

// A Status tells a readiness probe whether the program can work.
type Status struct {
	// Ready is true if Err is nil and all consumers are ready.
	Ready bool
	// Err is an [*Error] that says why the cluster cannot be used, or nil.
	Err error
	// Consumers lists the consumers that are not closed, including those of runners, by topic and subscription.
	Consumers []ConsumerStatus
}

// A ConsumerStatus is the part of a [Status] that describes one consumer.
type ConsumerStatus struct {
	// Topic and Subscription are the names as the program gave them.
	Topic, Subscription string
	// Ready is false until the session is open, after a permanent failure, and after 5 seconds without a connection or
	// any leader.
	Ready bool
	// Err is an [*Error] that says why the consumer is not ready, or nil.
	Err error
}

// Status returns the client's status. From the first call on, the client checks the cluster every 2 seconds. Only
// the first check is waited for, which takes up to 5 seconds or until ctx ends.
func (c *Client) Status(ctx context.Context) Status {
	c.mu.Lock()
	isClosed := c.isClosed
	c.mu.Unlock()
	if isClosed {
		return Status{Err: errClientClosed()}
	}
	status := Status{Err: c.monitor.latest(ctx, c.cluster).orNil(), Consumers: c.consumerStatuses()}
	isWaiting := slices.ContainsFunc(status.Consumers, func(one ConsumerStatus) bool { return !one.Ready })
	status.Ready = status.Err == nil && !isWaiting
	return status
}

// WatchStatus yields the current status, and then another whenever a Ready or the reason of an Err changes. It ends
// with ctx, or after the status with [ErrClosed].
func (c *Client) WatchStatus(ctx context.Context) iter.Seq[Status] {
	return func(yield func(Status) bool) {
		var last *Status
		for {
			status := c.Status(ctx)
			if ctx.Err() != nil {
				return
			}
			if last == nil || !status.matches(last) {
				if last = &status; !yield(status) || reasonOf(status.Err) == "CLOSED" {
					return
				}
			}
			sleep(ctx, tickInterval)
		}
	}
}

// matches ignores the messages of errors, which vary between attempts.
func (s *Status) matches(other *Status) bool {
	return reasonOf(s.Err) == reasonOf(other.Err) &&
		slices.EqualFunc(s.Consumers, other.Consumers, func(a, b ConsumerStatus) bool {
			return compareConsumers(a, b) == 0
		})
}

func compareConsumers(a, b ConsumerStatus) int {
	return cmp.Or(
		cmp.Compare(a.Topic, b.Topic),
		cmp.Compare(a.Subscription, b.Subscription),
		cmp.Compare(count(a.Ready), count(b.Ready)),
		cmp.Compare(reasonOf(a.Err), reasonOf(b.Err)),
	)
}

func reasonOf(err error) string {
	if e, ok := errors.AsType[*Error](err); ok {
		return e.Reason
	}
	return ""
}

func (c *Client) consumerStatuses() (statuses []ConsumerStatus) {
	var consumers []*Consumer
	c.mu.Lock()
	for endpoint := range c.endpoints {
		if consumer, ok := endpoint.(*Consumer); ok {
			consumers = append(consumers, consumer)
		}
	}
	c.mu.Unlock()
	for _, consumer := range consumers {
		statuses = append(statuses, consumer.status(time.Now()))
	}
	slices.SortFunc(statuses, compareConsumers)
	return statuses
}

func (c *Consumer) status(now time.Time) ConsumerStatus {
	c.mu.Lock()
	defer c.mu.Unlock()
	err := cmp.Or(c.failure, c.outage.lasting(now))
	isReady := err == nil && c.phase > opening
	return ConsumerStatus{Topic: c.topic, Subscription: c.subscription, Ready: isReady, Err: err.orNil()}
}

func (c *Consumer) failed() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.failure.orNil()
}

// An outage is a time in which a consumer has no stream, or no partition has a leader. The zero value is none.
//
// Without leaders, a consumer moves from node to node, and each new stream looks healthy until its node reports the
// same. Such an outage therefore outlasts the opening of a stream by the time that this report takes.
type outage struct {
	cause        *Error
	since        time.Time
	reportedAt   time.Time
	isLeaderless bool
	endsAt       time.Time // It is zero unless a stream is open and has reported nothing.
}

func (o *outage) isOngoing(now time.Time) bool {
	return o.cause != nil && (o.endsAt.IsZero() || now.Before(o.endsAt))
}

func (o *outage) note(cause *Error, now time.Time) {
	if !o.isOngoing(now) {
		*o = outage{since: now, reportedAt: now}
	}
	o.cause, o.endsAt = likelierCause(o.cause, cause), time.Time{}
}

// noteLeaders takes a node's report on the consumer's partitions.
func (o *outage) noteLeaders(hasAny bool, now time.Time) {
	if hasAny && o.endsAt.IsZero() { // On a new stream, the reports on the other partitions may follow.
		*o = outage{}
	} else if !hasAny {
		o.note(newError("NO_LEADER", "no partition has a leader"), now)
		o.isLeaderless = true
	}
}

func (o *outage) noteOpened(opened *pb.Opened, now time.Time) {
	if o.endsAt = now; o.isLeaderless {
		o.endsAt = now.Add(millis(opened.HeartbeatIntervalMs) + time.Second)
	}
}

// shouldReport returns true once in each outageReportInterval.
func (o *outage) shouldReport(now time.Time) bool {
	if now.Sub(o.reportedAt) < outageReportInterval {
		return false
	}
	o.reportedAt = now
	return true
}

// lasting returns the cause of an outage that has exceeded the tolerance, or nil.
func (o *outage) lasting(now time.Time) *Error {
	if !o.isOngoing(now) || now.Sub(o.since) < outageTolerance {
		return nil
	}
	return unreachableIfTransport(o.cause)
}

// unreachableIfTransport gives the ways in which nodes can be gone one reason, so that a status does not alternate.
func unreachableIfTransport(err *Error) *Error {
	if err != nil && err.isTransport() {
		return newError("UNREACHABLE", "%s", err.Message)
	}
	return err
}

// A monitor checks the cluster in the background, from the first request for a status until the client is closed.
type monitor struct {
	once    sync.Once
	checked chan struct{} // It is closed after the first check.
	failure atomic.Pointer[Error]
}

func (m *monitor) latest(ctx context.Context, c *cluster) *Error {
	m.once.Do(func() {
		m.checked = make(chan struct{})
		m.failure.Store(newError("TIMEOUT", "the first check of the cluster has not finished"))
		go m.run(c)
	})
	select {
	case <-m.checked:
	case <-ctx.Done():
	}
	return m.failure.Load()
}

func (m *monitor) run(c *cluster) {
	m.failure.Store(c.check())
	close(m.checked)
	for sleep(c.ctx, checkInterval) == nil {
		m.failure.Store(c.check())
	}
}

// check returns nil as soon as a node that knows a leader has accepted the client.
func (c *cluster) check() *Error {
	ctx, cancel := context.WithTimeout(context.Background(), outageTolerance)
	defer cancel()
	var cause *Error
	for failures := 1; ; failures++ {
		reply, err := c.admin.GetMetadata(ctx, &pb.GetMetadataRequest{})
		if err != nil {
			return unreachableIfTransport(likelierCause(cause, asFailure(ctx, err)))
		}
		if reply.Controller != nil {
			return nil
		}
		cause = newError("NO_LEADER", "no reachable node knows a leader of the cluster")
		c.demote(c.pick()) // That node may be cut off from its peers.
		if sleep(ctx, backoff(failures)) != nil {
			return cause
		}
	}
}
