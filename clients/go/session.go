package quorumq

import (
	"cmp"
	"context"
	"io"
	"sync"
	"time"

	pb "quorumq.io/client/quorumqv1"
)

const (
	heartbeatsPerTimeout = 5
	// consumeSilenceMax applies until the node has named its heartbeat interval, and on a slow network.
	consumeSilenceMax = 20 * time.Second
	// attachWait is how long a closing consumer waits for a new node to learn its assignments, so that the node can
	// hand them over.
	attachWait = 3 * time.Second
	// freshFor exempts a new delivery from the expiry check. Its leader has just judged it to be live, and if that
	// clock is behind, releasing the record would only bring it back in a busy loop.
	freshFor = 100 * time.Millisecond
)

// A session is what a consumer needs to resume on another stream.
type session struct {
	opened       *pb.Opened // It is nil until a session has been opened.
	id           string     // It is empty if the next stream must open a new session.
	lastLeases   map[uint32]leasePosition
	window       int    // The size last sent to the node.
	cause        *Error // The reason why the last stream ended.
	isBacklogged bool   // Settlements are waiting for replies to earlier ones.

	brokerTime     time.Time // The broker's wall clock at synchronizedAt.
	synchronizedAt time.Time

	// Only the consumer's main goroutine uses these.
	leaders  leaderWatch
	silences [2]time.Time      // When the last two streams fell silent.
	damage   map[uint32]string // The last CORRUPT status of each partition.
}

type leasePosition struct {
	id   uint64
	next int64
}

func (s *session) synchronize(sentAtMs int64, now time.Time) {
	if sentAtMs != 0 {
		s.brokerTime, s.synchronizedAt = time.UnixMilli(sentAtMs), now
	}
}

// hasExpired judges by the broker's clock, so that the client's wall clock does not matter.
func (s *session) hasExpired(d *Delivery, now time.Time) bool {
	age := now.Sub(d.lease.arrivedAt)
	if d.ExpiresAt.IsZero() || age < freshFor {
		return false
	}
	if _, ok := d.Headers.Lookup("quorumq-dead-letter-reason"); ok {
		return false // A dead letter keeps its expiry, but the broker does not enforce it.
	}
	return !d.AppendTime.Add(age).Before(d.ExpiresAt) ||
		!s.brokerTime.IsZero() && !s.brokerTime.Add(now.Sub(s.synchronizedAt)).Before(d.ExpiresAt)
}

// silenceLimit returns how long to wait for a message. A host that has lost power closes no connections, and must be
// left before the session expires. But on a slow network, a large delivery would then never arrive.
func (s *session) silenceLimit() time.Duration {
	interval := millis(s.opened.GetHeartbeatIntervalMs())
	if interval == 0 || time.Since(s.silences[0]) < time.Minute {
		return consumeSilenceMax
	}
	return 2 * interval
}

// A consumeStream is the consumer as a [resumable].
type consumeStream struct{ *Consumer }

func (c consumeStream) serve(a *attempt) error {
	stream, err := pb.NewMessagingServiceClient(a.channel).Consume(a.ctx, withSerializedRecords)
	if err != nil {
		return err
	}
	requests := c.openingRequests()
	var writer sync.WaitGroup
	writer.Go(func() { c.write(a.ctx, stream, requests) })
	defer writer.Wait()
	defer a.end()
	defer c.session.leaders.reset()
	for limit := consumeSilenceMax; ; limit = c.session.silenceLimit() {
		began := time.Now()
		response, err := receiveWithin(a, limit, stream.Recv)
		switch {
		case err == io.EOF && c.hasEnded():
			return nil
		case err != nil:
			if time.Since(began) >= limit {
				c.session.silences = [2]time.Time{c.session.silences[1], time.Now()}
			}
			return err
		}
		if a.succeeded(); response.GetGoAway() != nil {
			return goingAway(a)
		}
		c.handle(a, response)
	}
}

func (c consumeStream) openingRequests() []*pb.ConsumeRequest {
	c.mu.Lock()
	defer c.mu.Unlock()
	s, o := &c.session, &c.options
	s.window = c.windowSize()
	open := &pb.OpenSession{
		Topic: c.topic, Subscription: c.subscription, ConsumerName: o.Name, Priority: uint32(o.Priority),
		Selector:         o.Selector,
		SessionTimeoutMs: o.SessionTimeout.Milliseconds(), LeaseMs: new(c.lease.Milliseconds()),
		WindowRecords: uint32(s.window), WindowBytes: uint64(o.WindowBytes), MaxMessageBytes: uint32(o.MaxMessageBytes),
		AcceptCodecs: []pb.Codec{pb.Codec_CODEC_ZSTD}, AcceptAttachedSettled: true, LastOffsets: c.assignments.resume(),
	}
	if s.opened != nil {
		open.TopicId, open.SubscriptionId = new(s.opened.TopicId), new(s.opened.SubscriptionId)
	}
	if s.id != "" {
		open.SessionId = new(s.id)
	}
	open.LastLeaseIds = s.lastLeaseIDs()
	c.sendBy(time.Now())
	return append([]*pb.ConsumeRequest{{Command: &pb.ConsumeRequest_Open{Open: open}}}, c.settler.resend(time.Now())...)
}

// write sends the given requests, and then whatever the consumer has to say, independently of the program.
func (c consumeStream) write(ctx context.Context, stream pb.MessagingService_ConsumeClient, requests []*pb.ConsumeRequest) {
	began, timer := time.Now(), time.NewTimer(0)
	defer timer.Stop()
	for heartbeatAt := began; ctx.Err() == nil; {
		for _, request := range requests {
			if stream.Send(request) != nil {
				return // Recv reports the cause.
			}
			if request.GetClose() != nil {
				stream.CloseSend()
				return
			}
			heartbeatAt = time.Now().Add(c.options.SessionTimeout / heartbeatsPerTimeout)
		}
		var wakeAt time.Time
		if requests, wakeAt = c.nextRequests(began, heartbeatAt); len(requests) == 0 {
			timer.Reset(time.Until(wakeAt))
			select {
			case <-c.wake:
			case <-timer.C:
			case <-ctx.Done():
			}
		}
	}
}

// nextRequests returns what is to be sent now on a stream, and when to look again.
func (c consumeStream) nextRequests(began, heartbeatAt time.Time) (requests []*pb.ConsumeRequest, wakeAt time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	now, isClosing := time.Now(), c.phase == closing
	if size := c.windowSize(); size != c.session.window {
		c.session.window = size
		window := &pb.SetWindow{WindowRecords: uint32(size)}
		requests = append(requests, &pb.ConsumeRequest{Command: &pb.ConsumeRequest_SetWindow{SetWindow: window}})
	}
	if c.isQueue && c.settler.setAwaited(isClosing || c.confirmWaiters > 0) {
		requests = append(requests, heartbeatRequest())
	}
	if isClosing || !c.sendAt.IsZero() && (c.confirmWaiters > 0 || !c.sendAt.After(now)) {
		requests = append(requests, c.collect(now)...)
	}
	// The node itself waits for a stream's commits, in each partition separately.
	isSettled := c.isQueue && c.counts[settling] == 0 || !c.isQueue && isClosing && !c.assignments.awaitsVerdicts()
	if isClosing && isSettled && (c.assignments.areAttached() || now.Sub(began) > attachWait) {
		request := &pb.CloseSession{Received: &pb.ReceivedLeases{LastLeaseIds: c.session.lastLeaseIDs()}}
		requests = append(requests, &pb.ConsumeRequest{Command: &pb.ConsumeRequest_Close{Close: request}})
	}
	if len(requests) == 0 && !heartbeatAt.After(now) {
		requests = append(requests, heartbeatRequest())
	}
	if isClosing {
		return requests, now.Add(tickInterval)
	}
	return requests, earlier(heartbeatAt, cmp.Or(c.sendAt, heartbeatAt))
}

func heartbeatRequest() *pb.ConsumeRequest {
	return &pb.ConsumeRequest{Command: &pb.ConsumeRequest_Heartbeat{Heartbeat: &pb.Heartbeat{}}}
}

func (c consumeStream) collect(now time.Time) (requests []*pb.ConsumeRequest) {
	var remaining bool
	if c.isQueue {
		requests, remaining = c.settler.collect(now)
	} else {
		requests, remaining = c.assignments.collect(now, c.phase == closing)
		requests = append(requests, c.collectReports()...)
	}
	c.unsent, c.sendAt = 0, time.Time{}
	if c.session.isBacklogged = remaining; remaining {
		c.sendAt = now.Add(tickInterval)
	}
	return requests
}

func (s *session) lastLeaseIDs() (ids []*pb.LastLease) {
	for partition, last := range s.lastLeases {
		ids = append(ids, &pb.LastLease{Partition: partition, LeaseId: last.id})
	}
	return ids
}

func (c consumeStream) handle(a *attempt, response *pb.ConsumeResponse) {
	var batch receivedBatch
	var damage *Error
	if delivery := response.GetDelivery(); delivery != nil {
		batch, damage = decodeBatch(c.topic, delivery)
	}
	c.update(func() {
		now := time.Now()
		if response.AttachedSettled != nil {
			c.settler.answered(response.AttachedSettled, now)
		}
		switch event := response.Event.(type) {
		case *pb.ConsumeResponse_Delivery:
			c.outage = outage{}
			if c.isQueue {
				c.takeLease(event.Delivery, batch, damage, now)
			} else {
				c.takeStream(event.Delivery, batch, damage, now)
			}
		case *pb.ConsumeResponse_Settled:
			c.settler.answered(event.Settled, now)
		case *pb.ConsumeResponse_Committed:
			c.assignments.answered(event.Committed.Result, now)
		case *pb.ConsumeResponse_Opened:
			c.opened(event.Opened, now)
		case *pb.ConsumeResponse_Assigned:
			c.assignments.assign(event.Assigned)
			c.sendBy(now) // Reports of failures may have waited for it.
		case *pb.ConsumeResponse_Verdicts:
			c.takeVerdicts(event.Verdicts)
		case *pb.ConsumeResponse_Revoking:
			c.sendBy(now) // The partition moves as soon as all its records are committed.
		case *pb.ConsumeResponse_Revoked:
			c.assignments.revoke(event.Revoked.Partition)
		case *pb.ConsumeResponse_Heartbeat:
			c.session.synchronize(event.Heartbeat.SentAtMs, now)
		case *pb.ConsumeResponse_RecordSkipped:
			c.putError(skipError(event.RecordSkipped))
		case *pb.ConsumeResponse_Status:
			c.noteStatus(a, event.Status)
		}
		if len(c.session.leaders.leaderless) >= c.partitions && c.outage.shouldReport(now) {
			c.putError(newError("NO_LEADER", "no partition of %s has a leader", c.topic))
		}
		if c.session.isBacklogged || c.phase == closing { // A reply may have made room.
			c.sendBy(now)
		}
	})
}

func (c consumeStream) opened(opened *pb.Opened, now time.Time) {
	c.session.opened, c.session.id, c.session.cause = opened, opened.SessionId, nil
	c.session.synchronize(opened.SentAtMs, now)
	c.outage.noteOpened(opened, now)
	c.phase = max(c.phase, running)
	c.available.broadcast()
}

func (c consumeStream) noteStatus(a *attempt, status *pb.PartitionStatus) {
	s := &c.session
	// Resuming a queue takes seconds while a partition has no leader, so a node that serves others is given time.
	s.leaders.note(a, status, func(leaderless map[uint32]bool) bool {
		for partition := range s.lastLeases {
			if !leaderless[partition] {
				return false
			}
		}
		return true
	})
	c.outage.noteLeaders(len(s.leaders.leaderless) < c.partitions, time.Now())
	// The leader repeats this status until an operator cancels the record.
	if err := fromProto(status.Error); err != nil && err.Class == ErrCorrupt && s.damage[status.Partition] != err.Message {
		s.damage[status.Partition] = err.Message
		c.putError(err.at("partition %d", status.Partition))
	}
}

func (c consumeStream) interrupted(err *Error) (reopen bool) {
	c.update(func() {
		c.session.cause = likelierCause(c.session.cause, err)
		c.outage.note(err, time.Now())
		switch {
		case err.Reason == "SESSION_REPLACED":
			// Nobody else knows the id, so an older stream of this consumer came back. Resuming ends it for good.
		case err.Class == ErrSessionLost:
			c.reportLostSession(err)
			c.session.id = ""
			clear(c.session.lastLeases)
			c.loseRecords()
		case err.final():
			c.failure = err
		case err.blamesNode():
			c.losses.disconnectedAt = time.Now()
		}
		reopen = c.failure == nil && (c.phase < closing || c.session.id != "")
	})
	return reopen
}

func (c consumeStream) report(err *Error) { c.update(func() { c.putError(err) }) }
