package quorumq

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"

	pb "quorumq.io/client/quorumqv1"
)

// A produceStream pipelines a producer's batches to one node. The producer's mutex guards its fields.
type produceStream struct {
	producer *Producer
	node     *node
	attempt  *attempt // It is nil until the stream is open.
	isSingle bool     // It carries one batch, and ends with the reply.
	lastID   uint64
	pending  map[uint64]pendingBatch
	outbox   []outgoingBatch
	wake     chan struct{}
}

type pendingBatch struct {
	queue *sendQueue
	batch *batch
}

// An outgoingBatch has its body set by the writer, which compresses it outside the mutex.
type outgoingBatch struct {
	request *pb.ProduceRequest
	list    []byte
}

func (p *Producer) startStream(n *node, isSingle bool) *produceStream {
	s := &produceStream{producer: p, node: n, isSingle: isSingle, pending: map[uint64]pendingBatch{}, wake: make(chan struct{}, 1)}
	p.background.Go(func() {
		if err := s.run(); err != nil {
			p.update(func() { s.ended(err) })
		}
	})
	return s
}

func (s *produceStream) enqueue(q *sendQueue, b *batch, request *pb.ProduceRequest) {
	s.lastID++
	request.RequestId = s.lastID
	s.pending[s.lastID] = pendingBatch{q, b}
	s.outbox = append(s.outbox, outgoingBatch{request, b.list})
	nudge(s.wake)
}

// run returns why the stream ended, or nil if its single batch has a reply.
func (s *produceStream) run() *Error {
	p := s.producer
	a, failure := p.client.cluster.begin(p.ctx, s.node)
	if failure != nil {
		return failure
	}
	var writer sync.WaitGroup
	defer writer.Wait()
	defer a.end()
	a.isStream = true
	stream, err := pb.NewMessagingServiceClient(a.channel).ProduceStream(a.ctx)
	if err != nil {
		return a.failure(err)
	}
	a.watch(2*tickInterval, s.isIdle)
	writer.Go(func() { s.write(a, stream) })
	p.update(func() { s.attempt = a })
	for {
		reply, err := stream.Recv()
		if err != nil {
			a.end() // The writer must not take further batches, so that they stay out of doubt.
			return a.failure(err)
		}
		a.succeeded()
		p.update(func() { s.answered(reply.GetProduced()) })
		if s.isSingle && s.isIdle() {
			return nil
		}
	}
}

func (s *produceStream) isIdle() bool {
	s.producer.mu.Lock()
	defer s.producer.mu.Unlock()
	return len(s.pending) == 0
}

func (s *produceStream) write(a *attempt, stream pb.MessagingService_ProduceStreamClient) {
	for a.ctx.Err() == nil {
		next, ok := s.take()
		if !ok {
			select {
			case <-s.wake:
			case <-a.ctx.Done():
			}
			continue
		}
		setBody(next.request.Batch, next.list, s.producer.options.Compression == Zstd)
		if stream.Send(&pb.ProduceStreamRequest{Produce: next.request}) != nil {
			return // Recv reports the cause.
		}
	}
}

func (s *produceStream) take() (next outgoingBatch, ok bool) {
	s.producer.mu.Lock()
	defer s.producer.mu.Unlock()
	if ok = len(s.outbox) > 0; ok {
		next = s.outbox[0]
		s.outbox = slices.Delete(s.outbox, 0, 1)
	}
	return next, ok
}

func (s *produceStream) answered(reply *pb.ProduceResponse) {
	p := s.producer
	sent, ok := s.pending[reply.GetRequestId()]
	if !ok {
		s.attempt.leave("replied to an unknown request")
		return
	}
	delete(s.pending, reply.RequestId)
	p.learnLeader(sent.queue.partition, cmp.Or(reply.Leader, reply.Error.GetLeader()))
	err := sent.queue.answered(sent.batch, reply, time.Now())
	p.maySwitch = p.maySwitch || sent.batch.isStale
	if err != nil && err.blamesNode() {
		p.client.cluster.failed(s.node, err, time.Second)
	}
	if err != nil && err.Reason != "THROTTLED" && err.Reason != "SEQUENCE_GAP" {
		p.refresh()
	}
}

// ended applies the stream's error to the batches without a reply. A node that ends a stream on purpose has answered
// all that it stored, and says so with a known outcome.
func (s *produceStream) ended(err *Error) {
	p, now := s.producer, time.Now()
	if !s.isSingle {
		delete(p.streams, s.node)
	}
	if !err.OutcomeKnown && !err.transient() { // A broken stream, unlike a reply, is no verdict on its batches.
		err = newError("OUTCOME_UNKNOWN", "%s", err.summary())
	}
	written := s.lastID - uint64(len(s.outbox))
	for _, id := range slices.Sorted(maps.Keys(s.pending)) {
		own, sent := *err, s.pending[id]
		sent.batch.wasCut = sent.batch.wasCut || err.isCut()
		if s.isSingle && http413.MatchString(err.Message) { // This says nothing about earlier attempts.
			own = *errRequestTooLarge().at("%s", s.node.address)
		}
		if id > written && !own.OutcomeKnown {
			own.OutcomeKnown, own.Retriable = true, true
		}
		sent.queue.failed(sent.batch, &own, now)
	}
	if err.Class == ErrUnauthenticated && !err.Retriable {
		p.fail(err)
		return
	}
	for _, q := range p.active {
		if q.inFlight == 0 && err.transient() {
			q.cause = likelierCause(q.cause, err)
			if err.RetryAfter > 0 { // The stream may have ended before it took a batch.
				q.retryAt = now.Add(err.RetryAfter)
			}
		}
	}
	if len(p.active) > 0 && err.Reason != "THROTTLED" {
		p.refresh()
	}
	s.pending, s.outbox = nil, nil // Queues may still point to the stream.
}
