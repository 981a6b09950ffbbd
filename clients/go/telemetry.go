package quorumq

import (
	"context"
	"maps"
	"slices"
	"sync"

	pb "quorumq.io/client/quorumqv1"
)

// A Telemetry observes the records that a client sends and receives. The package [quorumq.io/client/otelquorumq]
// implements it for OpenTelemetry. Its methods are called concurrently.
type Telemetry interface {
	// StartSend is called before a message goes to a topic or an exchange. It returns the headers to send, and must
	// not modify the given ones. The client calls end once.
	StartSend(ctx context.Context, destination string, headers Headers) (_ Headers, end func(SendOutcome))
	// StartProcess is called before a handler, and returns the handler's context. The client calls end once.
	StartProcess(ctx context.Context, subscription string, d *Delivery) (_ context.Context, end func(ProcessOutcome))
	// Received is called when the program takes a record without a handler. For a reader, subscription is empty.
	Received(ctx context.Context, subscription string, record *Record)
}

// A SendOutcome tells a [Telemetry] what has become of a message.
type SendOutcome struct {
	// Receipt is nil after a failure, for an exchange, and in a transaction.
	Receipt *Receipt
	// TransactionID is empty outside a transaction, and in one that no node has answered.
	TransactionID string
	// Err is nil if the message is stored.
	Err error
}

// A ProcessOutcome tells a [Telemetry] how a handler has ended.
type ProcessOutcome struct {
	// Settlement is "ack", "release", "retry" or "dead_letter".
	Settlement string
	// Reason is that of a retry or a dead letter.
	Reason string
	// Err is the handler's error, or describes its panic.
	Err error
}

func outcomeOf(receipt Receipt, err error) SendOutcome {
	if err != nil {
		return SendOutcome{Err: err}
	}
	return SendOutcome{Receipt: &receipt}
}

// exchangeDestination names the queue for the default exchange, whose own name is empty.
func exchangeDestination(exchange string, m *Message) string {
	if exchange == "" {
		return m.Subject
	}
	return exchange
}

// observedHandler reports each call of a handler to the client's telemetry.
func (c *Consumer) observedHandler(handler Handler) Handler {
	return func(ctx context.Context, d *Delivery) error {
		ctx, end := c.telemetry.StartProcess(ctx, c.subscription, d)
		err := errHandlerExited
		defer func() { end(d.outcome(err)) }()
		err = protect(func() error { return handler(ctx, d) })
		return err
	}
}

// outcome describes the handler's own settlement, or else the one that follows from its error.
func (d *Delivery) outcome(err error) ProcessOutcome {
	d.consumer.mu.Lock()
	defer d.consumer.mu.Unlock()
	switch action := d.settlement.GetAction().(type) {
	case *pb.Settlement_Release:
		return ProcessOutcome{Settlement: "release", Err: err}
	case *pb.Settlement_Retry:
		return ProcessOutcome{Settlement: "retry", Reason: action.Retry.Reason, Err: err}
	case *pb.Settlement_DeadLetter:
		return ProcessOutcome{Settlement: "dead_letter", Reason: action.DeadLetter.Reason, Err: err}
	case nil:
		if err != nil {
			return ProcessOutcome{Settlement: "retry", Reason: err.Error(), Err: err}
		}
	}
	return ProcessOutcome{Settlement: "ack", Err: err}
}

// A sendObserver reports the records of a producer to a telemetry. Each batch has a goroutine that waits for its
// outcome, so that a slow exporter does not hold up the producer.
type sendObserver struct {
	telemetry Telemetry
	topic     string

	mu      sync.Mutex
	batches map[*batch]*observedBatch
	ending  map[*observedBatch]struct{} // It holds each batch until all its records are reported.
}

type observedBatch struct {
	records []observedRecord
	done    chan struct{}
}

type observedRecord struct {
	result Result
	end    func(SendOutcome)
}

func newSendObserver(telemetry Telemetry, topic string) *sendObserver {
	return &sendObserver{
		telemetry: telemetry, topic: topic,
		batches: map[*batch]*observedBatch{}, ending: map[*observedBatch]struct{}{},
	}
}

// observe calls send with the message and its trace context, and reports the outcome when it is known.
func (o *sendObserver) observe(ctx context.Context, m Message, send func(Message) (Result, error)) (Result, error) {
	var end func(SendOutcome)
	m.Headers, end = o.telemetry.StartSend(ctx, o.topic, m.Headers)
	result, err := send(m)
	if err != nil {
		end(SendOutcome{Err: err})
		return result, err
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	observed := o.batches[result.batch]
	if observed == nil {
		observed = &observedBatch{done: make(chan struct{})}
		o.batches[result.batch], o.ending[observed] = observed, struct{}{}
		go o.report(result.batch, observed)
	}
	observed.records = append(observed.records, observedRecord{result, end})
	return result, nil
}

func (o *sendObserver) report(b *batch, observed *observedBatch) {
	defer close(observed.done)
	<-b.done
	o.mu.Lock()
	delete(o.batches, b)
	o.mu.Unlock()
	for _, record := range observed.records {
		record.end(outcomeOf(record.result.Wait(context.Background())))
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	delete(o.ending, observed)
}

// wait returns when the records of a stopped producer are reported, so that the program can shut its exporter down.
func (o *sendObserver) wait() {
	o.mu.Lock()
	batches := slices.Collect(maps.Keys(o.ending))
	o.mu.Unlock()
	for _, observed := range batches {
		<-observed.done
	}
}

// observePublish publishes the messages with their trace contexts, and reports the outcomes.
func (r Routing) observePublish(ctx context.Context, exchange string, messages []Message) ([]PublishResult, error) {
	messages = slices.Clone(messages)
	ends := make([]func(SendOutcome), len(messages))
	for i := range messages {
		m := &messages[i]
		m.Headers, ends[i] = r.telemetry.StartSend(ctx, exchangeDestination(exchange, m), m.Headers)
	}
	results, err := r.publish(ctx, exchange, messages)
	for i, end := range ends {
		if err != nil {
			end(SendOutcome{Err: err})
		} else {
			end(SendOutcome{Err: results[i].Err})
		}
	}
	return results, err
}

// observe calls add with the message and its trace context. The outcome is that of the transaction.
func (t *Transaction) observe(ctx context.Context, destination string, m Message, add func(Message) error) error {
	if t.client.telemetry == nil {
		return add(m)
	}
	var end func(SendOutcome)
	m.Headers, end = t.client.telemetry.StartSend(ctx, destination, m.Headers)
	err := add(m)
	t.mu.Lock()
	defer t.mu.Unlock()
	if err != nil {
		end(SendOutcome{TransactionID: t.id, Err: err})
	} else if t.sendEnds = append(t.sendEnds, end); t.hasEnded { // Another goroutine has ended it meanwhile.
		t.reportSends()
	}
	return err
}

func (t *Transaction) reportSends() {
	for _, end := range t.sendEnds {
		end(SendOutcome{TransactionID: t.id, Err: t.failure.orNil()})
	}
	t.sendEnds = nil
}
