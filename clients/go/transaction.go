package quorumq

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	pb "quorumq.io/client/quorumqv1"
)

const (
	// announceAfter is when a transaction that has sent nothing makes itself known, so that the broker lists and times it.
	announceAfter = time.Second
	// repeatableFor is how long nodes recognize a repeated step. A later answer may come from one that has forgotten it.
	repeatableFor = 5 * time.Minute
)

// TransactionOptions configure a [Transaction].
type TransactionOptions struct {
	// TransactionalID names the producer, in up to 255 bytes. The first transaction with an id fences every other client
	// that has used it. The transactions of an id run one at a time, whereas unnamed ones can run concurrently.
	TransactionalID string
	// Namespace is the namespace of TransactionalID and of the exchanges. The default is "default".
	Namespace string
	// Timeout is the time after which the broker aborts the transaction, from a second to an hour. The default is a
	// minute.
	Timeout time.Duration
	// CommitTimeout is how long a request of the transaction is retried, up to 5 minutes. The default is 2 minutes.
	CommitTimeout time.Duration
}

func (o *TransactionOptions) resolve() error {
	o.Namespace = cmp.Or(o.Namespace, "default")
	o.Timeout, o.CommitTimeout = cmp.Or(o.Timeout, time.Minute), cmp.Or(o.CommitTimeout, 2*time.Minute)
	switch {
	case len(o.TransactionalID) > 255:
		return invalid("TransactionalID has at most 255 bytes")
	case o.Timeout < time.Second || o.Timeout > time.Hour:
		return invalid("Timeout must be between a second and an hour, not %v", o.Timeout)
	case o.CommitTimeout < 0 || o.CommitTimeout > repeatableFor:
		return invalid("CommitTimeout must be between zero and 5 minutes, not %v", o.CommitTimeout)
	}
	return nil
}

// A Transaction stores records, acknowledges deliveries and sets stream positions, all or nothing. It buffers its work,
// so a short transaction is a single request. It is safe for concurrent use.
//
// Every failure but an invalid argument ends the transaction, as does the end of the context of one of its calls. The
// error is [ErrTransactionAborted] if nothing takes effect, and [ErrOutcomeUnknown] if a commit may have arrived.
type Transaction struct {
	client    *Client
	options   TransactionOptions
	owner     *transactionOwner
	ctx       context.Context // Its end interrupts the request that is under way.
	interrupt context.CancelCauseFunc
	resolved  chan struct{} // It is closed when the outcome will not change any more.

	mu       sync.Mutex // It is held for the duration of a request, because steps must not overlap.
	announce *time.Timer
	buffer   stepBuffer
	inputs   transactionInputs
	steps    uint32 // The number of steps that were begun.
	id       string
	sendEnds []func(SendOutcome) // They report the outcome to the client's telemetry.
	hasEnded bool
	failure  *Error // It is nil while the transaction is open, and after its commit.
}

// Begin starts a transaction, which the caller must end with [Transaction.Commit] or [Transaction.Abort]. With a
// TransactionalID, it first waits for this client's previous transaction of that id.
func (c *Client) Begin(ctx context.Context, options *TransactionOptions) (*Transaction, error) {
	t := &Transaction{client: c, options: valueOf(options), resolved: make(chan struct{})}
	err := t.options.resolve()
	if err == nil {
		t.owner, err = c.owners.acquire(ctx, c.cluster, t.options)
	}
	if err != nil {
		return nil, err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	err = c.register(t, t.shutdown, func() {
		t.ctx, t.interrupt = context.WithCancelCause(context.Background())
		t.announce = time.AfterFunc(announceAfter, t.makeKnown)
	})
	if err != nil {
		c.owners.release(t.owner, nil, false)
		return nil, err
	}
	return t, nil
}

// Transact runs the function in a transaction, and commits if it returns nil. An error or a panic aborts the
// transaction, and counts as a failed attempt of the deliveries that it has acknowledged.
func (c *Client) Transact(ctx context.Context, options *TransactionOptions, work func(*Transaction) error) error {
	t, err := c.Begin(ctx, options)
	if err != nil {
		return err
	}
	reason := "the transaction's function panicked"
	defer func() { t.abort(ctx, retryAction(nil, reason)) }()
	if err := work(t); err != nil {
		if reason = err.Error(); context.Cause(ctx) == errShutdown { // An interrupted handler uses no attempt.
			t.Abort(ctx)
		}
		return err
	}
	return t.Commit(ctx)
}

// ID returns the name of the transaction in listings and traces. It is empty until a node has answered a request.
func (t *Transaction) ID() string {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.id
}

// Send adds a copy of a message for a topic. The message cannot have a DedupID. Send waits only when 900 KB are buffered,
// until that is stored.
func (t *Transaction) Send(ctx context.Context, topic string, m Message) error {
	return t.observe(ctx, topic, m, func(m Message) error { return t.send(ctx, topic, m) })
}

func (t *Transaction) send(ctx context.Context, topic string, m Message) error {
	record, err := withoutDedupID(m.record(t.client.codec))
	if err != nil {
		return err
	}
	if m.Partition != nil && *m.Partition < 0 {
		return invalid("Partition must not be negative")
	}
	return t.add(ctx, record, func() { t.buffer.addRecord(topic, m.Partition, record) })
}

// Publish is like [Transaction.Send] for an exchange, with the message's Subject as the routing key. The exchange ""
// routes to the queue that the Subject names.
func (t *Transaction) Publish(ctx context.Context, exchange string, m Message) error {
	return t.observe(ctx, exchangeDestination(exchange, &m), m, func(m Message) error { return t.publish(ctx, exchange, m) })
}

func (t *Transaction) publish(ctx context.Context, exchange string, m Message) error {
	record, err := withoutDedupID(m.routed(t.client.codec))
	if err != nil {
		return err
	}
	return t.add(ctx, record, func() { t.buffer.addPublish(t.options.Namespace, exchange, record) })
}

func withoutDedupID(record *pb.Record, err error) (*pb.Record, error) {
	if err == nil && record.DedupId != "" {
		return nil, invalid("a message in a transaction cannot have a DedupID")
	}
	return record, err
}

// Ack acknowledges deliveries of queues or streams when the transaction commits. From now on, their own settlements
// and the result of their handler have no effect. If the transaction aborts, they are delivered again, in a stream
// together with all later records of their partition.
//
// The commit waits until the earlier records of a stream's partition are acknowledged too. It fails if a consumer no
// longer holds one of the deliveries.
func (t *Transaction) Ack(deliveries ...*Delivery) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.hasEnded {
		return t.notOpen()
	}
	for _, d := range deliveries {
		t.inputs.pledge(d)
	}
	return nil
}

// SetPositions stores the next offset to read for partitions of a stream subscription when the transaction commits. It
// suits the result of [Reader.Positions]; consumers use [Transaction.Ack].
func (t *Transaction) SetPositions(topic, subscription string, positions map[int]int64) error {
	for partition, position := range positions {
		if partition < 0 || position < 0 {
			return invalid("partitions and positions must not be negative")
		}
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.hasEnded {
		return t.notOpen()
	}
	t.inputs.setPositions(topic, subscription, positions)
	return nil
}

// Flush stores the buffered messages without committing them. Readers of their partitions then wait for the end of the
// transaction.
func (t *Transaction) Flush(ctx context.Context) error {
	defer t.lock(ctx)()
	if t.hasEnded {
		return t.notOpen()
	}
	return t.step(t.buffer.take()).orNil()
}

// Commit returns nil when the transaction has taken effect. After [ErrOutcomeUnknown], the client keeps asking in the
// background, and keeps the deliveries meanwhile. Calling Commit again waits for that answer.
func (t *Transaction) Commit(ctx context.Context) error {
	if wasOpen, err := t.commit(ctx); wasOpen {
		return err.orNil()
	}
	select {
	case <-t.resolved:
	case <-ctx.Done():
	case <-time.After(t.options.CommitTimeout):
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.failure.orNil()
}

// Abort discards the transaction's work, and releases its deliveries without counting a failure. It does nothing if the
// transaction has ended, so it can be deferred. It cannot fail: a broker that does not hear of it waits for the timeout.
func (t *Transaction) Abort(ctx context.Context) { t.abort(ctx, releaseAction) }

func (t *Transaction) abort(ctx context.Context, action *pb.Settlement) {
	defer t.lock(ctx)()
	if !t.hasEnded {
		t.discard(aborted("UNSPECIFIED", "the program aborted the transaction"), action)
	}
}

func (t *Transaction) shutdown(ctx context.Context) error {
	t.Abort(ctx)
	return nil
}

// lock takes the mutex, and makes the end of ctx interrupt whichever request is under way until unlock is called.
func (t *Transaction) lock(ctx context.Context) (unlock func()) {
	if err := ctx.Err(); err != nil {
		t.interrupt(err)
	}
	stop := context.AfterFunc(ctx, func() { t.interrupt(ctx.Err()) })
	t.mu.Lock()
	return func() {
		stop()
		t.mu.Unlock()
	}
}

func (t *Transaction) notOpen() *Error {
	return cmp.Or(t.failure, newError("CLOSED", "the transaction has committed"))
}

func (t *Transaction) add(ctx context.Context, record *pb.Record, toBuffer func()) error {
	defer t.lock(ctx)()
	if t.hasEnded {
		return t.notOpen()
	}
	if !t.buffer.hasRoom(record) && t.step(t.buffer.take()) != nil {
		return t.failure
	}
	toBuffer()
	return t.stepIfFull().orNil()
}

func (t *Transaction) makeKnown() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !t.hasEnded && t.steps == 0 {
		t.step(&pb.TransactRequest{}) // The next call reports a failure.
	}
}

func (t *Transaction) stepIfFull() *Error {
	if !t.buffer.isFull() {
		return nil
	}
	return t.step(t.buffer.take())
}

// step sends work that does not end the transaction. A failure ends it.
func (t *Transaction) step(request *pb.TransactRequest) *Error {
	if err := t.prepare(request); err != nil {
		return t.fail(err)
	}
	reply, err := t.call(t.ctx, request, t.options.CommitTimeout)
	if err != nil {
		return t.fail(err)
	}
	t.id = reply.TransactionId
	return nil
}

// prepare makes a request the next step.
func (t *Transaction) prepare(request *pb.TransactRequest) *Error {
	ctx, cancel := context.WithTimeout(t.ctx, t.options.CommitTimeout)
	defer cancel()
	var err error
	if request.Records, err = t.client.limits.fit(ctx, t.client.cluster, request.Records); err != nil {
		return asFailure(t.ctx, err)
	}
	if t.steps == 0 {
		t.owner.number++
	}
	request.Step, request.TimeoutMs = t.steps, t.options.Timeout.Milliseconds()
	t.steps++
	t.owner.sign(request)
	return nil
}

func (t *Transaction) call(ctx context.Context, request *pb.TransactRequest, timeout time.Duration) (*pb.TransactResponse, *Error) {
	limited, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	reply, err := t.client.cluster.transactions.Transact(limited, request)
	return reply, asFailure(ctx, err)
}

func asFailure(ctx context.Context, err error) *Error {
	if failure, ok := errors.AsType[*Error](err); ok || err == nil {
		return failure
	}
	return interruption(ctx)
}

func interruption(ctx context.Context) *Error {
	err := newError("TIMEOUT", "the call was interrupted: %v", context.Cause(ctx))
	err.cause = context.Cause(ctx)
	return err
}

func (t *Transaction) commit(ctx context.Context) (wasOpen bool, _ *Error) {
	defer t.lock(ctx)()
	if t.hasEnded {
		return false, nil
	}
	acks, positions, err := t.inputs.collect(t.ctx, t.options.Timeout)
	if err == nil && t.ctx.Err() != nil {
		err = interruption(t.ctx)
	}
	if err != nil {
		return true, t.fail(err)
	}
	for _, ack := range acks {
		if t.buffer.addAck(ack); t.stepIfFull() != nil {
			return true, t.failure
		}
	}
	if t.steps == 0 && t.buffer.items == 0 && len(positions) == 0 {
		t.end(nil, false)
		return true, nil
	}
	request := t.buffer.take()
	if err := t.prepare(request); err != nil {
		return true, t.fail(err)
	}
	request.Positions, request.End = positions, pb.TransactionEnd_TRANSACTION_END_COMMIT
	giveUpAt := time.Now().Add(repeatableFor)
	reply, err := t.call(t.ctx, request, t.options.CommitTimeout)
	if doubt := err; err != nil && !err.OutcomeKnown && err.Class != ErrTransactionAborted {
		if reply, err = nil, unknown(doubt); !doubt.transient() {
			reply, err = t.inquire(t.ctx, min(closeTimeout, t.options.CommitTimeout), doubt)
		}
		if err != nil && err.Class == ErrOutcomeUnknown {
			t.hasEnded, t.failure = true, err
			go t.resolve(doubt, giveUpAt)
			return true, err
		}
	}
	t.conclude(reply, err)
	return true, t.failure
}

// inquire asks for an abort, whose answer tells whether a commit came first. The error is nil if it did.
func (t *Transaction) inquire(ctx context.Context, timeout time.Duration, doubt *Error) (*pb.TransactResponse, *Error) {
	reply, err := t.call(ctx, t.abortRequest(), timeout)
	switch state := reply.GetState(); {
	case state == pb.TransactionState_TRANSACTION_STATE_COMMITTED || state == pb.TransactionState_TRANSACTION_STATE_COMMITTING:
		return reply, nil
	case err == nil:
		return nil, abortedBy(doubt)
	case err.Class == ErrTransactionAborted:
		return nil, err
	}
	return nil, unknown(doubt)
}

// resolve finds the outcome in the background, so that the consumers learn what has become of their records.
func (t *Transaction) resolve(doubt *Error, giveUpAt time.Time) {
	ctx, cancel := context.WithDeadline(t.client.cluster.ctx, giveUpAt)
	defer cancel()
	reply, err := t.inquire(ctx, repeatableFor, doubt)
	for err != nil && err.Class == ErrOutcomeUnknown && sleep(ctx, time.Second) == nil {
		reply, err = t.inquire(ctx, repeatableFor, doubt)
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.conclude(reply, err)
}

func unknown(doubt *Error) *Error {
	err := newError("OUTCOME_UNKNOWN", "the transaction may have committed: %s", doubt.summary())
	err.cause = doubt.cause
	return err
}

func (t *Transaction) conclude(reply *pb.TransactResponse, err *Error) {
	switch {
	case err == nil:
		t.id = reply.TransactionId
		t.inputs.committed()
		t.end(nil, reply.State != pb.TransactionState_TRANSACTION_STATE_COMMITTED)
	case err.Class == ErrOutcomeUnknown:
		t.inputs.abandon(err)
		t.end(err, true)
	default:
		t.fail(err)
	}
}

// fail ends a transaction that can no longer commit.
func (t *Transaction) fail(cause *Error) *Error {
	err, action := abortedBy(cause), releaseAction
	if err.AbortReason == "BATCH_TOO_LARGE" { // The limit that the client knows is out of date.
		t.client.limits.byTopic.Clear()
	}
	if !err.Retriable || err.AbortReason == "TRANSACTION_TIMED_OUT" || err.AbortReason == "BATCH_TOO_LARGE" {
		action = retryAction(nil, err.summary())
	}
	if cause.Class == ErrTransactionAborted { // The broker knows already.
		t.inputs.aborted(action)
		t.end(err, err.AbortReason == "NO_LEADER")
	} else {
		t.discard(err, action)
	}
	return err
}

// discard ends the transaction and tells the broker, so that its partitions need not wait for the timeout.
func (t *Transaction) discard(err *Error, action *pb.Settlement) {
	lingers := t.steps > 0
	if lingers {
		request, state := t.abortRequest(), make(chan pb.TransactionState, 1)
		go func() {
			reply, _ := t.call(context.Background(), request, min(closeTimeout, t.options.CommitTimeout))
			state <- reply.GetState()
		}()
		select {
		case answer := <-state:
			lingers = answer != pb.TransactionState_TRANSACTION_STATE_ABORTED
		case <-t.ctx.Done():
		}
	}
	t.inputs.aborted(action)
	t.end(err, lingers)
}

func (t *Transaction) abortRequest() *pb.TransactRequest {
	return t.owner.sign(&pb.TransactRequest{End: pb.TransactionEnd_TRANSACTION_END_ABORT})
}

func (t *Transaction) end(failure *Error, lingers bool) {
	t.hasEnded, t.failure = true, failure
	t.buffer, t.inputs = stepBuffer{}, transactionInputs{}
	t.announce.Stop()
	t.reportSends()
	t.client.unregister(t)
	t.client.owners.release(t.owner, failure, lingers)
	close(t.resolved)
}

// abortedBy returns the error of a transaction that a failure has ended.
func abortedBy(cause *Error) *Error {
	if cause.Class == ErrTransactionAborted {
		err := aborted(cause.AbortReason, cause.Message)
		err.Detail, err.cause = cause.Detail, cause.cause
		return err
	}
	err := aborted(cause.Reason, "the transaction is aborted: "+cause.summary())
	err.Detail, err.cause = cause.Detail, cause.cause
	return err
}

// After these causes of an abort, and those of the classes below, a new transaction may succeed.
var passingReasons = []string{
	"TRANSACTION_TIMED_OUT", "TRANSACTION_NOT_OPEN", "TRANSACTION_NOT_FOUND", "OPERATION_CONFLICT", "PRODUCER_EXPIRED", "STALE_PARTITIONS",
	"BATCH_TOO_LARGE",
}

func aborted(reason, message string) *Error {
	err := newError("TRANSACTION_ABORTED", "%s", message)
	switch classByReason[reason] {
	case ErrUnavailable, ErrResourceExhausted, ErrOutcomeUnknown, ErrLeaseLost, ErrSessionLost:
		err.Retriable = reason != "QUOTA"
	default:
		err.Retriable = slices.Contains(passingReasons, reason)
	}
	err.AbortReason = reason
	return err
}

// ListTransactions returns a page of the unfinished transactions that the caller may see.
func (c *Client) ListTransactions(ctx context.Context, request *pb.ListTransactionsRequest) (*pb.ListTransactionsResponse, error) {
	return c.cluster.transactions.ListTransactions(ctx, request)
}

// DescribeTransaction returns the state and the partitions of a transaction.
func (c *Client) DescribeTransaction(ctx context.Context, request *pb.DescribeTransactionRequest) (*pb.DescribeTransactionResponse, error) {
	return c.cluster.transactions.DescribeTransaction(ctx, request)
}

// AbortTransaction aborts an open transaction of any client.
func (c *Client) AbortTransaction(ctx context.Context, request *pb.AbortTransactionRequest) (*pb.AbortTransactionResponse, error) {
	return c.cluster.transactions.AbortTransaction(ctx, request)
}
