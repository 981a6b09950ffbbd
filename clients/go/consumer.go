package quorumq

import (
	"cmp"
	"context"
	"io"
	"iter"
	"log/slog"
	"sync"
	"time"
	"unicode/utf8"

	pb "quorumq.io/client/quorumqv1"
)

// SessionLease is the value of [ConsumerOptions.Lease] with which leases last as long as the session.
const SessionLease time.Duration = -1

const leaseMin, leaseMax = time.Second, 12 * time.Hour

// ConsumerOptions configure a [Consumer].
type ConsumerOptions struct {
	// Window is the maximum number of unsettled records, up to 100,000. By default, a queue's window adapts between 1
	// and 1,000, and a stream's is 1,000.
	Window int
	// WindowBytes is the maximum size of the unsettled records. One record always fits. The default is 64 MiB.
	WindowBytes int
	// Lease is the duration of a queue's leases, from a second to 12 hours, which the consumer extends. The default is
	// the subscription's; see also [SessionLease].
	Lease time.Duration
	// MaxProcessing limits the extension of a record's lease, and the context of its handler. The default is an hour.
	MaxProcessing time.Duration
	// SessionTimeout is the time without a heartbeat, from 5 seconds to an hour, after which the consumer's records go
	// to others. The default is 30 seconds.
	SessionTimeout time.Duration
	// Priority is 0 to 9. A queue fills the windows of consumers with higher priorities first.
	Priority int
	// Name is a label for session listings.
	Name string
	// Selector is an SQL-92 condition on headers, such as "region = 'eu'". The consumer of a queue receives only the
	// records that match it, and the others stay for other consumers.
	Selector string
	// MaxMessageBytes limits the size of a record, from 64 KiB to 64 MiB. The default, 20 MiB, fits every record.
	MaxMessageBytes int
	// OnAssigned is called before the first record of a stream partition that the consumer has gained. It holds up
	// the consumer, so it must not wait for records, confirmations or Close.
	OnAssigned func(partition int)
	// OnRevoked is called likewise when the consumer has lost a stream partition.
	OnRevoked func(partition int)
}

func (o *ConsumerOptions) resolve() error {
	o.MaxProcessing = cmp.Or(o.MaxProcessing, time.Hour)
	o.SessionTimeout = cmp.Or(o.SessionTimeout, 30*time.Second)
	maxMessageBytes, err := resolveMaxMessageBytes(o.MaxMessageBytes)
	o.MaxMessageBytes = int(maxMessageBytes)
	switch {
	case o.Window < 0 || o.Window > 100_000:
		return invalid("Window must be between 1 and 100,000, not %d", o.Window)
	case o.WindowBytes < 0 || o.MaxProcessing < 0:
		return invalid("WindowBytes and MaxProcessing must not be negative")
	case o.Lease != 0 && o.Lease != SessionLease && (o.Lease < leaseMin || o.Lease > leaseMax):
		return invalid("Lease must be between a second and 12 hours, not %v", o.Lease)
	case o.SessionTimeout < 5*time.Second || o.SessionTimeout > time.Hour:
		return invalid("SessionTimeout must be between 5 seconds and an hour, not %v", o.SessionTimeout)
	case o.Priority < 0 || o.Priority > 9:
		return invalid("Priority is 0 to 9, not %d", o.Priority)
	case len(o.Name) > 200 || !utf8.ValidString(o.Name):
		return invalid("Name has at most 200 bytes of UTF-8")
	case len(o.Selector) > 8192 || !utf8.ValidString(o.Selector):
		return invalid("Selector has at most 8192 bytes of UTF-8")
	}
	return err
}

// A consumerPhase only moves forward.
type consumerPhase int

const (
	opening consumerPhase = iota
	running
	stopped // No more records are handed out.
	closing // The session ends once the settlements are confirmed.
	ended
)

// A Consumer receives the records of a queue or stream subscription. It keeps them when its node fails, by resuming
// its session through another. It is safe for concurrent use.
type Consumer struct {
	client              *Client
	topic, subscription string
	options             ConsumerOptions
	isQueue             bool
	partitions          int
	lease               time.Duration // It is zero if leases need no extension.
	log                 *slog.Logger
	telemetry           Telemetry       // It may be nil.
	ctx                 context.Context // It ends with the consumer.
	cancel              context.CancelFunc
	done                chan struct{}
	wake                chan struct{} // It wakes the session's writer.

	mu sync.Mutex
	inbox
	settler     *settler
	assignments *assignments
	window      *adaptiveWindow // It is nil if the window is fixed.
	session     session
	losses      lossReporter
	outage      outage
	phase       consumerPhase
	failure     *Error // The reason why the consumer ended on its own.

	received       int
	demand         int // The number of records for which the program is waiting.
	confirmWaiters int
	unsent         int       // The settlements since the writer last collected.
	sendAt         time.Time // When the writer must collect. It is zero if there is nothing to send.
	activeAt       time.Time // The last tick before which the program took or settled a record.
	isActive       bool      // It has done so since the last tick.
	isStuck        bool      // It has done neither for MaxProcessing.
}

// NewConsumer opens a session on an existing subscription.
func (c *Client) NewConsumer(ctx context.Context, topic, subscription string, options *ConsumerOptions) (*Consumer, error) {
	o := valueOf(options)
	if err := o.resolve(); err != nil {
		return nil, err
	}
	ctx, cancel := withDefaultTimeout(ctx, callTimeout)
	defer cancel()
	metadata, err := c.cluster.topic(ctx, topic)
	if err != nil {
		return nil, err
	}
	config, err := c.subscriptionConfig(ctx, topic, subscription)
	if err != nil {
		return nil, err
	}
	consumer := newConsumer(topic, subscription, o, config, c.cluster.log)
	consumer.client, consumer.partitions = c, int(metadata.PartitionCount)
	consumer.telemetry = c.telemetry
	err = c.register(consumer, consumer.Shutdown, func() {
		consumer.ctx, consumer.cancel = context.WithCancel(c.cluster.ctx)
		go consumer.run(c.cluster.pickFor(metadata))
	})
	if err != nil {
		return nil, err
	}
	if err := consumer.awaitSession(ctx); err != nil {
		consumer.cancel()
		<-consumer.done
		c.unregister(consumer)
		return nil, err
	}
	return consumer, nil
}

// subscriptionConfig prefers the listing, which needs no partition leaders but may lag behind a new subscription.
func (c *Client) subscriptionConfig(ctx context.Context, topic, name string) (*pb.SubscriptionConfig, error) {
	all, err := c.ListSubscriptions(ctx, topic)
	if err != nil {
		return nil, err
	}
	for _, info := range all {
		if info.Name == name {
			return info.Config, nil
		}
	}
	description, err := c.DescribeSubscription(ctx, topic, name)
	return description.GetSubscription().GetConfig(), err
}

func newConsumer(topic, subscription string, o ConsumerOptions, config *pb.SubscriptionConfig, log *slog.Logger) *Consumer {
	c := &Consumer{
		topic: topic, subscription: subscription, options: o,
		isQueue: config.GetKind() == pb.SubscriptionKind_SUBSCRIPTION_KIND_QUEUE,
		log:     log.With("topic", topic, "subscription", subscription),
		done:    make(chan struct{}), wake: make(chan struct{}, 1),
		losses: lossReporter{tickedAt: time.Now()}, activeAt: time.Now(),
	}
	c.settler, c.assignments = newSettler(&c.inbox), newAssignments(&c.inbox)
	c.session = session{lastLeases: map[uint32]leasePosition{}, damage: map[uint32]string{}}
	if c.isQueue {
		c.lease = max(0, cmp.Or(o.Lease, millis(config.GetLeaseMs())))
		if o.Window == 0 {
			c.window = newAdaptiveWindow()
		}
	}
	return c
}

func (c *Consumer) awaitSession(ctx context.Context) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.phase == opening {
		if err := c.available.wait(ctx, &c.mu); err == context.DeadlineExceeded {
			cause := *cmp.Or(c.session.cause, newError("TIMEOUT", "the session did not open in time"))
			cause.cause = err
			return &cause
		} else if err != nil {
			return err
		}
	}
	if c.phase >= closing {
		return cmp.Or(c.failure, errClientClosed())
	}
	return nil
}

// run is the consumer's main goroutine.
func (c *Consumer) run(first *node) {
	defer close(c.done)
	var upkeep sync.WaitGroup
	upkeep.Go(c.keepUp)
	c.client.cluster.keepOpen(c.ctx, first, consumeStream{c})
	c.update(func() {
		c.phase = ended
		c.reportUnconfirmed()
		c.loseRecords()
		c.settler.abandon()
		c.available.broadcast()
		c.reportLostLeases()
	})
	c.cancel()
	upkeep.Wait()
}

// update applies a change on the main goroutine, and then calls the program's callbacks without the mutex.
func (c *Consumer) update(change func()) {
	c.mu.Lock()
	change()
	changes := c.assignments.changes
	c.assignments.changes = nil
	c.mu.Unlock()
	for _, change := range changes {
		callback := c.options.OnRevoked
		if change.isAssigned {
			callback = c.options.OnAssigned
		}
		if callback != nil {
			callback(change.partition)
		}
	}
}

// Receive waits for the next record. It returns [io.EOF] after [Consumer.Stop].
//
// Receiving can continue after an [*Error] that reports a record that is too large or damaged, or 30 seconds without a
// connection or any leader. An error that has ended the consumer is returned again by every call.
func (c *Consumer) Receive(ctx context.Context) (*Delivery, error) {
	d, err := c.receive(ctx, 1)
	if err == nil && c.telemetry != nil {
		c.telemetry.Received(ctx, c.subscription, &d.Record)
	}
	return d, err
}

// All returns an iterator over the results of [Consumer.Receive]. It ends after [Consumer.Stop], or after yielding
// the error of ctx or one that has ended the consumer.
func (c *Consumer) All(ctx context.Context) iter.Seq2[*Delivery, error] {
	return iterate(ctx, c.Receive, c.hasEnded)
}

func (c *Consumer) hasEnded() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.phase >= closing
}

// receive takes one record for a caller that has room for the demanded number.
func (c *Consumer) receive(ctx context.Context, demand int) (*Delivery, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for {
		switch {
		case ctx.Err() != nil:
			return nil, ctx.Err()
		case c.failure != nil:
			return nil, c.failure
		case c.phase >= closing:
			return nil, newError("CLOSED", "the consumer of %s/%s is closed", c.topic, c.subscription)
		case c.phase == stopped:
			return nil, io.EOF
		}
		switch d, err := c.pop(); {
		case err != nil:
			return nil, err
		case d == nil:
			c.awaitRecords(ctx, demand)
		case c.handOut(d):
			return d, nil
		}
	}
}

func (c *Consumer) awaitRecords(ctx context.Context, demand int) {
	c.demand += demand
	c.isStuck = false
	if c.window != nil {
		c.window.starved(c.load(), c.demand)
	}
	c.announceWindow()
	c.available.wait(ctx, &c.mu) // The caller checks ctx.
	c.demand -= demand
}

// handOut gives a record to the program, unless it has expired while it waited.
func (c *Consumer) handOut(d *Delivery) bool {
	d.takenAt, c.isActive = time.Now(), true
	if c.isQueue && c.session.hasExpired(d, d.takenAt) {
		c.settle(d, unseenAction) // The broker then drops it or makes it a dead letter.
		return false
	}
	c.move(d, taken)
	return true
}

func (c *Consumer) load() load { return load{c.received, c.counts[buffered], c.counts[taken]} }

// windowSize returns the window that the node should apply.
func (c *Consumer) windowSize() int {
	switch {
	case c.phase >= stopped || c.isStuck:
		return 0
	case c.window != nil:
		return c.window.size
	}
	return cmp.Or(c.options.Window, windowMax)
}

func (c *Consumer) announceWindow() {
	if c.windowSize() != c.session.window {
		nudge(c.wake)
	}
}

// Stop ends the delivery of records to the program, and releases those that are buffered. The program can still
// settle the ones that it has received.
func (c *Consumer) Stop() { c.advanceTo(stopped) }

func (c *Consumer) advanceTo(phase consumerPhase) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.phase < phase {
		c.phase = phase
		c.releaseBuffered()
		c.available.broadcast()
		nudge(c.wake)
	}
}

// Close is [Consumer.Shutdown] with a limit of 10 seconds.
func (c *Consumer) Close() error { return closeInTime(c.Shutdown) }

// Shutdown stops the consumer, sends its settlements and ends its session, which releases the unsettled records
// without counting a failure. It does not wait for handlers, so let [Consumer.Run] return first.
//
// It gives up at the deadline of ctx, or after 10 seconds if there is none, and the session is then left to expire. The
// records of unconfirmed settlements may be delivered again, which is logged. It always returns nil.
func (c *Consumer) Shutdown(ctx context.Context) error {
	ctx, cancel := withDefaultTimeout(ctx, closeTimeout)
	defer cancel()
	defer context.AfterFunc(ctx, c.cancel)()
	c.advanceTo(closing)
	<-c.done
	c.client.unregister(c)
	return nil
}
