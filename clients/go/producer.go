package quorumq

import (
	"cmp"
	"context"
	"fmt"
	"hash/crc32"
	"maps"
	"math/rand/v2"
	"sync"
	"time"

	pb "quorumq.io/client/quorumqv1"
)

// NoLinger is the value of [ProducerOptions.Linger] with which a lone record is sent at once.
const NoLinger time.Duration = -1

// A Compression is a codec for batches.
type Compression int

const (
	// NoCompression sends batches as they are.
	NoCompression Compression = iota
	// Zstd compresses the batches that shrink.
	Zstd
)

// ProducerOptions configure a [Producer].
type ProducerOptions struct {
	// Name makes it a named producer, which continues the sequences of the previous one with this name and fences it.
	// It stops when a record fails, so that the next one can resume at that record.
	Name string
	// Linger is how long a batch waits for more records. The default is 5 ms; see also [NoLinger].
	Linger time.Duration
	// BatchBytes is the size of a full batch, up to 400,000. The default is 256 KiB.
	BatchBytes int
	// MaxInFlight is the number of batches that may await their acknowledgement, up to 64. The default is 16.
	MaxInFlight int
	// BufferBytes limits the memory for unacknowledged records. The default is 32 MiB.
	BufferBytes int
	// Compression is the codec for batches. The default is none.
	Compression Compression
	// DeliveryTimeout is the time from Send until an unacknowledged record fails. The default is two minutes.
	DeliveryTimeout time.Duration
	// KafkaKeyHash chooses the partition of a key as Kafka's Java client does, if the topic does not set key_hash.
	KafkaKeyHash bool

	isShared bool // The producer serves [Client.Send], which itself reports to the program and the telemetry.
}

func (o *ProducerOptions) resolve() error {
	o.Linger = max(0, cmp.Or(o.Linger, 5*time.Millisecond))
	o.BufferBytes = cmp.Or(o.BufferBytes, 32<<20)
	o.BatchBytes = cmp.Or(o.BatchBytes, min(256<<10, o.BufferBytes))
	o.MaxInFlight = cmp.Or(o.MaxInFlight, 16)
	o.DeliveryTimeout = cmp.Or(o.DeliveryTimeout, 2*time.Minute)
	switch {
	case o.BatchBytes < 1 || o.BatchBytes > min(400_000, o.BufferBytes):
		return invalid("BatchBytes must be between 1 and 400,000, and at most BufferBytes")
	case o.MaxInFlight < 1 || o.MaxInFlight > 64: // A partition remembers the last 64 batches of a producer.
		return invalid("MaxInFlight must be between 1 and 64, not %d", o.MaxInFlight)
	case o.Compression != NoCompression && o.Compression != Zstd:
		return invalid("Compression %d is unknown", o.Compression)
	case o.DeliveryTimeout < 0:
		return invalid("DeliveryTimeout must not be negative")
	}
	return nil
}

// A Producer sends records to one topic. Each record is stored once, and the records of a partition are stored in the
// order of sending. It is safe for concurrent use.
type Producer struct {
	client        *Client
	name          string // The topic's name as the program gave it.
	options       ProducerOptions
	keyHash       pb.KeyHash // It places keys while the topic sets no hash.
	lastSequences map[int]int64
	observer      *sendObserver   // It is nil without telemetry.
	ctx           context.Context // It ends the goroutines in background.
	cancel        context.CancelFunc
	background    sync.WaitGroup

	mu          sync.Mutex
	topic       *pb.TopicMetadata // The latest that is known.
	routing     *pb.TopicMetadata // Its slot map has chosen the partitions of all batches.
	leaders     []*pb.Leader
	identity    *producerID // The newest one. Queues that have not expired may still use an older one.
	buffer      sendBuffer
	queues      []*sendQueue
	dedupQueues map[int]*sendQueue
	active      []*sendQueue // The queues with batches, in the order of their turns.
	sticky      *sendQueue   // Its open batch takes the records without a key.
	streams     map[*node]*produceStream
	timer       *time.Timer
	flushedAt   time.Time // Batches from before this time do not linger.
	refusal     *Error    // The reason why no more records are accepted.
	failure     *Error    // The reason why the producer stopped on its own.

	isRefreshing, isRenewing, maySwitch bool
}

// NewProducer opens a producer for an existing topic.
func (c *Client) NewProducer(ctx context.Context, topic string, options *ProducerOptions) (*Producer, error) {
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
	p := &Producer{
		client: c, name: topic, options: o, lastSequences: map[int]int64{},
		dedupQueues: map[int]*sendQueue{}, streams: map[*node]*produceStream{},
	}
	if c.telemetry != nil && !o.isShared {
		p.observer = newSendObserver(c.telemetry, topic)
	}
	if p.keyHash, err = p.chooseKeyHash(ctx, metadata); err != nil {
		return nil, err
	}
	opened, err := p.openIdentity(ctx)
	if err != nil {
		return nil, err
	}
	p.initialize(metadata, opened)
	if err := c.register(p, p.Shutdown, func() { p.ctx, p.cancel = context.WithCancel(c.cluster.ctx) }); err != nil {
		return nil, err
	}
	return p, nil
}

// chooseKeyHash asks which hash fits the stored keys, unless the options or the topic decide.
func (p *Producer) chooseKeyHash(ctx context.Context, topic *pb.TopicMetadata) (pb.KeyHash, error) {
	if p.options.KafkaKeyHash {
		return pb.KeyHash_KEY_HASH_MURMUR2, nil
	}
	if topic.KeyHash != pb.KeyHash_KEY_HASH_UNSPECIFIED || topic.PartitionCount == 1 {
		return pb.KeyHash_KEY_HASH_QUORUMQ, nil
	}
	request := &pb.GetMetadataRequest{Topics: []string{p.name}, ChooseKeyHash: true}
	chosen, err := p.client.cluster.topicMetadata(ctx, request)
	return chosen.GetKeyHash(), err
}

func (p *Producer) openIdentity(ctx context.Context) (*pb.OpenProducerResponse, error) {
	request := &pb.OpenProducerRequest{Topics: []string{p.name}}
	if p.options.Name != "" {
		request.Name = &p.options.Name
	}
	return p.client.cluster.messaging.OpenProducer(ctx, request)
}

func (p *Producer) initialize(metadata *pb.TopicMetadata, opened *pb.OpenProducerResponse) {
	p.adopt(metadata)
	p.identity = &producerID{opened.ProducerId, opened.Epoch}
	for _, known := range opened.Partitions {
		if known.LastSequence != nil {
			p.lastSequences[int(known.Partition)] = int64(*known.LastSequence)
		}
	}
	p.adoptPartitions()
	p.sticky = p.queues[rand.N(len(p.queues))]
}

// Partitions returns the number of partitions that the producer uses. It rises when the producer learns of new ones.
func (p *Producer) Partitions() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.queues)
}

// LastSequences returns, by partition, the sequence of the last record that was stored under the producer's name
// before it was opened. Sequences count records from zero. A partition without such records has no entry.
func (p *Producer) LastSequences() map[int]int64 { return maps.Clone(p.lastSequences) }

// Send copies a message into the buffer, and waits only while that is full. An error means that the message was not
// accepted. The result need not be awaited, because [Producer.Flush] and [Producer.Close] report failures too.
func (p *Producer) Send(ctx context.Context, m Message) (Result, error) {
	if p.observer != nil {
		return p.observer.observe(ctx, m, func(m Message) (Result, error) { return p.send(ctx, &m) })
	}
	return p.send(ctx, &m)
}

func (p *Producer) send(ctx context.Context, m *Message) (Result, error) {
	if err := m.convertBody(p.client.codec); err != nil {
		return Result{}, err
	}
	record, err := m.encode()
	if err = cmp.Or(err, ctx.Err()); err != nil {
		return Result{}, err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	for {
		result, err := p.accept(m, &record)
		if err == nil || err.Reason != "BUFFER_FULL" {
			return result, err.orNil()
		}
		if err := p.buffer.freed.wait(ctx, &p.mu); err != nil {
			return Result{}, err
		}
	}
}

// TrySend is like [Producer.Send], but fails with the reason BUFFER_FULL instead of waiting.
func (p *Producer) TrySend(m Message) (Result, error) {
	if p.observer != nil {
		return p.observer.observe(context.Background(), m, func(m Message) (Result, error) { return p.trySend(&m) })
	}
	return p.trySend(&m)
}

func (p *Producer) trySend(m *Message) (Result, error) {
	if err := m.convertBody(p.client.codec); err != nil {
		return Result{}, err
	}
	record, err := m.encode()
	if err != nil {
		return Result{}, err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	result, refusal := p.accept(m, &record)
	return result, refusal.orNil()
}

// SendAndWait sends a message and waits until it is stored. See [NoLinger] for the lowest latency.
func (p *Producer) SendAndWait(ctx context.Context, m Message) (Receipt, error) {
	result, err := p.Send(ctx, m)
	if err != nil {
		return Receipt{}, err
	}
	return result.Wait(ctx)
}

func (p *Producer) accept(m *Message, r *encodedRecord) (Result, *Error) {
	if err := p.check(r); err != nil {
		return Result{}, err
	}
	countMax := recordsMax
	if m.DedupID != "" {
		countMax = dedupRecordsMax
	} else if r.isScheduled {
		countMax = scheduledRecordsMax
	}
	bytesMax := min(p.options.BatchBytes, int(p.topic.BatchBytesMax))
	for {
		q, err := p.route(m, r)
		if err != nil {
			return Result{}, err
		}
		b := q.open()
		if b == nil || b.count < min(b.countMax, countMax) && len(b.list)+r.framedSize() <= bytesMax {
			return p.add(q, r, countMax, bytesMax)
		}
		b.isSealed = true
		if p.pump(); p.refusal != nil {
			return Result{}, p.refusal
		}
	}
}

// check rejects a record that would make its whole batch fail.
func (p *Producer) check(r *encodedRecord) *Error {
	switch limit := int(min(p.topic.RecordBytesMax, p.topic.BatchBytesMax)); {
	case p.refusal != nil:
		return p.refusal
	case r.size > limit:
		p.refresh() // The limit may have been raised.
		return errRecordTooLarge(r.size, limit)
	case r.isScheduled && p.topic.FeatureLevel == 1:
		p.refresh()
		return newError("FEATURE_NOT_ENABLED", "priorities, delays and expiry need feature_level 2 in topic %s", p.name)
	}
	return nil
}

func (p *Producer) route(m *Message, r *encodedRecord) (*sendQueue, *Error) {
	var partition int
	switch {
	case m.Partition != nil:
		partition = *m.Partition
	case m.Key != nil && m.Value == nil && cmp.Or(p.topic.KeyHash, p.keyHash) == pb.KeyHash_KEY_HASH_UNKNOWN:
		p.refresh() // It may have been set.
		return nil, newError("BAD_REQUEST", "a tombstone could miss its key, because the stored keys of topic %s "+
			"do not tell their hash; set the topic's key_hash, or name the partition", p.name)
	case m.Key != nil:
		partition = partitionIn(p.routing, p.keyHash, m.Key, r.keyHash)
	case m.group() != nil:
		group := m.group()
		partition = partitionIn(p.routing, pb.KeyHash_KEY_HASH_QUORUMQ, group, crc32.ChecksumIEEE(group))
	case m.DedupID != "":
		id := []byte(m.DedupID)
		partition = partitionIn(p.routing, pb.KeyHash_KEY_HASH_QUORUMQ, id, crc32.ChecksumIEEE(id))
	default:
		return p.stickyQueue(), nil
	}
	if partition < 0 || partition >= len(p.queues) {
		p.refresh() // It may have been added.
		return nil, newError("PARTITION_NOT_FOUND", "topic %s has no partition %d", p.name, partition)
	}
	return p.queue(partition, m.DedupID != ""), nil
}

func (p *Producer) queue(partition int, hasDedupID bool) *sendQueue {
	if !hasDedupID {
		return p.queues[partition]
	}
	if p.dedupQueues[partition] == nil {
		p.dedupQueues[partition] = &sendQueue{buffer: &p.buffer, partition: partition}
	}
	return p.dedupQueues[partition]
}

func (p *Producer) enqueue(q *sendQueue, b *batch) {
	q.batches = append(q.batches, b)
	if !q.isActive {
		q.isActive, p.active = true, append(p.active, q)
	}
}

// stickyQueue fills one batch at a time, and then moves to the next partition among those with the fewest batches.
// That makes batches large and avoids partitions that are stuck.
func (p *Producer) stickyQueue() *sendQueue {
	if p.sticky.open() != nil {
		return p.sticky
	}
	first := p.sticky.partition + 1
	for i := range p.queues {
		if q := p.queues[(first+i)%len(p.queues)]; i == 0 || len(q.batches) < len(p.sticky.batches) {
			p.sticky = q
		}
		if len(p.sticky.batches) == 0 {
			break
		}
	}
	return p.sticky
}

// add appends a record to the queue's open batch or to a new one, if the buffer has room.
func (p *Producer) add(q *sendQueue, r *encodedRecord, countMax, bytesMax int) (Result, *Error) {
	b := q.open()
	list, cost := []byte(nil), batchOverhead
	if b != nil {
		list, cost = b.list, 0
	}
	capacity := capacityFor(list, r.framedSize(), bytesMax)
	cost += capacity - cap(list) + keyHashOverhead*count(r.key != nil)
	// A small reserve covers the allocator's rounding, and one record always fits.
	if p.buffer.used > 0 && p.buffer.used+cost > p.options.BufferBytes-p.options.BufferBytes/32 {
		// Lingering is pointless now. Pumping right here could free space before the caller waits for it.
		p.flushedAt = time.Now()
		p.timer.Reset(0)
		return Result{}, newError("BUFFER_FULL", "%d bytes await their acknowledgement", p.buffer.used)
	}
	if b == nil {
		b = newBatch(time.Now())
		p.enqueue(q, b)
		defer p.pump()
	}
	b.countMax = min(b.countMax, countMax)
	b.add(r, capacity)
	p.buffer.charge(b, cost)
	return Result{b, b.count - 1}, nil
}

// Flush sends the buffered records at once and waits for their outcomes. It returns the first failure of a record
// since the previous flush, or the error that has stopped the producer.
func (p *Producer) Flush(ctx context.Context) error {
	if err := p.drain(ctx); err != nil {
		return err
	}
	_, err := p.takeFailures()
	return err.orNil()
}

func (p *Producer) drain(ctx context.Context) error {
	var batches []*batch
	p.mu.Lock()
	p.flushedAt = time.Now()
	p.pump()
	for _, q := range p.active {
		batches = append(batches, q.batches...)
	}
	p.mu.Unlock()
	for _, b := range batches {
		if err := b.waitAll(ctx); err != nil {
			return err
		}
	}
	return nil
}

func (p *Producer) takeFailures() (records int, first *Error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	records, first = p.buffer.failedRecords, cmp.Or(p.failure, p.buffer.firstFailure)
	p.buffer.failedRecords, p.buffer.firstFailure = 0, nil
	return records, first
}

// Close is [Producer.Shutdown] with a limit of 10 seconds.
func (p *Producer) Close() error { return closeInTime(p.Shutdown) }

// Shutdown stops accepting records, flushes and ends the producer. When ctx ends, the remaining records fail. It
// returns an error as [Producer.Flush] does, and logs the number of failed records in case the error is ignored.
func (p *Producer) Shutdown(ctx context.Context) error {
	closed := newError("CLOSED", "the producer of %s is closed", p.name)
	p.mu.Lock()
	p.refusal = cmp.Or(p.refusal, closed)
	p.buffer.freed.broadcast()
	p.mu.Unlock()
	p.drain(ctx) // If it is cut short, stop fails the records that remain.
	p.mu.Lock()
	p.stop(closed)
	p.mu.Unlock()
	p.background.Wait()
	if p.observer != nil {
		p.observer.wait()
	}
	if p.client.unregister(p); p.options.isShared {
		return nil
	}
	records, err := p.takeFailures()
	if records > 0 {
		message := fmt.Sprintf("%d record(s) sent to %s were not acknowledged and may be lost", records, p.name)
		p.client.cluster.log.Warn(message, "error", err)
	}
	return err.orNil()
}

// fail stops the producer because it cannot continue.
func (p *Producer) fail(err *Error) {
	if p.ctx.Err() == nil {
		refusal := err.at("the producer of %s has stopped", p.name)
		refusal.Retriable, refusal.OutcomeKnown = false, true // A later record is not even sent.
		if refusal.Class == ErrOutcomeUnknown || refusal.Class == ErrInternal {
			refusal.Class, refusal.Reason = ErrClosed, "NOT_SENT"
		}
		p.failure, p.refusal = err, refusal
		p.stop(err)
	}
}

// failAfterLoss stops a named producer. Its successor resumes by counting sequences, so a later record must not take the
// sequence of the one that failed. Later records get an error of their own, because nothing is wrong with them.
func (p *Producer) failAfterLoss(loss *Error) {
	p.failure = loss
	p.refusal = newError("NOT_SENT", "the named producer of %s has stopped after %s", p.name, loss.summary())
	p.stop(loss)
}

func (p *Producer) stop(cause *Error) {
	p.cancel()
	if p.timer != nil {
		p.timer.Stop()
	}
	for _, q := range p.active {
		q.abort(cause)
	}
	p.active = nil
	p.buffer.freed.broadcast()
}
