package quorumq

import (
	"cmp"
	"context"
	"io"
	"iter"
	"maps"
	"slices"
	"sync"

	pb "quorumq.io/client/quorumqv1"
)

// ReaderOptions configure a [Reader].
type ReaderOptions struct {
	// Start is where to begin in each partition. The default is [Earliest].
	Start Start
	// Starts overrides Start for individual partitions.
	Starts map[int]Start
	// Partitions lists the partitions to read. The default is all, including those that are added later.
	Partitions []int
	// StopAtEnd ends the reader after the records that were stored when it was opened.
	StopAtEnd bool
	// MaxMessageBytes limits the size of a record, from 64 KiB to 64 MiB. The default, 20 MiB, fits every record.
	MaxMessageBytes int

	isShared bool // The reader serves [Client.Request], so the program does not get its records.
}

// A Reader reads the records of each partition in order, without gaps or repeats. Only one goroutine at a time may
// take records, but any may call the other methods.
type Reader struct {
	client    *Client
	topic     string
	fetcher   *fetcher
	cancel    context.CancelFunc
	done      chan struct{}
	telemetry Telemetry // It may be nil.

	mu        sync.Mutex
	positions map[int]int64
	skipped   map[int]int64 // The first offset of each partition that could not be read.
	current   fetched       // The event whose records are being handed out.
	batch     receivedBatch
	index     int
}

// NewReader opens a reader. When it returns, the start is fixed, and with StopAtEnd so is the end.
func (c *Client) NewReader(ctx context.Context, topic string, options *ReaderOptions) (*Reader, error) {
	o := valueOf(options)
	maxMessageBytes, err := resolveMaxMessageBytes(o.MaxMessageBytes)
	if err != nil {
		return nil, err
	}
	ctx, cancel := withDefaultTimeout(ctx, callTimeout)
	defer cancel()
	// Only a reader that follows would learn later of partitions that the node has missed.
	request := &pb.GetMetadataRequest{Topics: []string{topic}, ConfirmPartitions: o.StopAtEnd && len(o.Partitions) == 0}
	metadata, err := c.cluster.topicMetadata(ctx, request)
	if err != nil {
		return nil, err
	}
	f := &fetcher{topic: topic, topicID: metadata.TopicId, maxMessageBytes: maxMessageBytes, events: make(chan fetched, 2)}
	if f.next, f.until, err = c.readRange(ctx, metadata, &o); err != nil {
		return nil, err
	}
	if len(o.Partitions) == 0 {
		f.layout = &pb.PartitionsAdded{PartitionEpoch: metadata.PartitionEpoch, Growths: metadata.Growths}
		f.partitions, f.passed = int(metadata.PartitionCount), map[int]int64{}
	}
	r := &Reader{client: c, topic: topic, fetcher: f, done: make(chan struct{})}
	if !o.isShared {
		r.telemetry = c.telemetry
	}
	r.positions, r.skipped = maps.Clone(f.next), map[int]int64{}
	err = c.register(r, func(context.Context) error { return r.Close() }, func() {
		f.ctx, r.cancel = context.WithCancel(c.cluster.ctx)
		go func() {
			defer close(r.done)
			f.run(c.cluster, c.cluster.pickFor(metadata))
		}()
	})
	if err != nil {
		return nil, err
	}
	return r, nil
}

func resolveMaxMessageBytes(bytes int) (uint32, error) {
	if bytes = cmp.Or(bytes, 20<<20); bytes < 64<<10 || bytes > 64<<20 {
		return 0, invalid("MaxMessageBytes must be between 64 KiB and 64 MiB, not %d", bytes)
	}
	return uint32(bytes), nil
}

// readRange returns the first offset of each partition and, with StopAtEnd, the offset after its last.
func (c *Client) readRange(ctx context.Context, topic *pb.TopicMetadata, o *ReaderOptions) (first, until map[int]int64, err error) {
	partitions := o.Partitions
	if len(partitions) == 0 {
		partitions = make([]int, topic.PartitionCount)
		for i := range partitions {
			partitions[i] = i
		}
	}
	for _, partition := range slices.AppendSeq(slices.Clone(partitions), maps.Keys(o.Starts)) {
		if partition < 0 || partition >= int(topic.PartitionCount) {
			return nil, nil, newError("PARTITION_NOT_FOUND", "topic %s has no partition %d", topic.Name, partition)
		}
	}
	first, err = c.offsets(ctx, topic, partitions, func(partition int) Start {
		start := cmp.Or(o.Starts[partition], o.Start, Earliest())
		if start.position.GetEarliest() != nil && !o.StopAtEnd {
			return AtOffset(0) // This needs no leader, and a node skips what has been trimmed.
		}
		return start
	})
	if err != nil || !o.StopAtEnd {
		return first, nil, err
	}
	until, err = c.offsets(ctx, topic, partitions, func(int) Start { return Latest() })
	for partition, end := range until {
		if first[partition] > end {
			return nil, nil, newError("OFFSET_OUT_OF_RANGE", "partition %d ends at %d, before %d", partition, end, first[partition])
		}
	}
	return first, until, err
}

func (c *Client) offsets(ctx context.Context, topic *pb.TopicMetadata, partitions []int, startOf func(int) Start) (map[int]int64, error) {
	offsets := map[int]int64{}
	request := &pb.ListOffsetsRequest{Topic: topic.Name, TopicId: &topic.TopicId}
	for _, partition := range partitions {
		start := startOf(partition)
		if start.err != nil {
			return nil, start.err
		}
		if at, ok := start.position.At.(*pb.StartPosition_Offset); ok {
			offsets[partition] = int64(at.Offset)
		} else {
			request.Queries = append(request.Queries, &pb.OffsetQuery{Partition: uint32(partition), Start: start.position})
		}
	}
	if len(request.Queries) == 0 {
		return offsets, nil
	}
	reply, err := c.cluster.admin.ListOffsets(ctx, request)
	for _, result := range reply.GetResults() {
		offsets[int(result.Partition)] = int64(result.Offset)
	}
	return offsets, err
}

// Next returns the next record, or [io.EOF] when all partitions have ended.
//
// Reading can continue after an [*Error] other than [ErrClosed]. Such an error reports a record that was skipped, a
// partition that has ended early, or 30 seconds without a connection.
func (r *Reader) Next(ctx context.Context) (*Record, error) {
	for {
		if r.fetcher.ctx.Err() != nil {
			return nil, newError("CLOSED", "the reader of %s is closed", r.topic)
		}
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		if record := r.take(); record != nil {
			if r.telemetry != nil {
				r.telemetry.Received(ctx, "", record)
			}
			return record, nil
		}
		select {
		case event, ok := <-r.fetcher.events:
			if !ok && r.fetcher.ctx.Err() == nil {
				return nil, io.EOF
			}
			if err := r.begin(event); err != nil {
				return nil, err
			}
		case <-ctx.Done():
		}
	}
}

// All returns an iterator over the results of [Reader.Next]. It ends with the records, or after yielding the error
// of ctx or [ErrClosed].
func (r *Reader) All(ctx context.Context) iter.Seq2[*Record, error] {
	return iterate(ctx, r.Next, func() bool { return r.fetcher.ctx.Err() != nil })
}

func iterate[T any](ctx context.Context, next func(context.Context) (T, error), hasEnded func() bool) iter.Seq2[T, error] {
	return func(yield func(T, error) bool) {
		for {
			item, err := next(ctx)
			if err == io.EOF || !yield(item, err) || err != nil && (ctx.Err() != nil || hasEnded()) {
				return
			}
		}
	}
}

// begin makes an event the current one, and returns its error.
func (r *Reader) begin(event fetched) *Error {
	batch, err := receivedBatch{}, event.err
	if event.delivery != nil {
		if batch, err = decodeBatch(r.topic, event.delivery); err != nil {
			err = err.at("partition %d, offsets %d to %d", event.partition, event.first, event.next-1)
		}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.current, r.batch, r.index = event, batch, 0
	for r.index < len(batch.records) && batch.offset(r.index) < event.first {
		r.index++
	}
	if _, ok := r.skipped[event.partition]; !ok && err != nil && event.first < event.next {
		r.skipped[event.partition] = event.first
	}
	if event.isAdded || !r.hasRecord() && event.next > r.positions[event.partition] {
		r.positions[event.partition] = event.next
	}
	return err
}

func (r *Reader) hasRecord() bool {
	return r.index < len(r.batch.records) && r.batch.offset(r.index) < r.current.next
}

func (r *Reader) take() *Record {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.hasRecord() {
		return nil
	}
	record := r.batch.record(r.index)
	position := r.current.next
	if r.index++; r.hasRecord() {
		position = r.batch.offset(r.index)
	}
	r.positions[record.Partition] = position
	return &record
}

// Positions returns the next offset to read in each partition, after the records that the program has taken.
func (r *Reader) Positions() map[int]int64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	return maps.Clone(r.positions)
}

// Commit stores the reader's positions in a stream subscription, but none beyond a record that was skipped. It also
// works after [Reader.Close].
func (r *Reader) Commit(ctx context.Context, subscription string) error {
	request := &pb.CommitRequest{Topic: r.topic, TopicId: &r.fetcher.topicID, Subscription: subscription}
	r.mu.Lock()
	positions := maps.Clone(r.positions)
	maps.Copy(positions, r.skipped)
	r.mu.Unlock()
	for partition, position := range positions {
		request.Positions = append(request.Positions, &pb.CommitPosition{Partition: uint32(partition), Position: uint64(position)})
	}
	_, err := r.client.cluster.messaging.Commit(ctx, request)
	return err
}

// Close stops reading. It does not wait for the cluster, and always returns nil.
func (r *Reader) Close() error {
	r.cancel()
	<-r.done
	r.client.unregister(r)
	return nil
}
