package quorumq

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	pb "quorumq.io/client/quorumqv1"
)

// readSilenceMax is three times the interval of a node's heartbeats.
const readSilenceMax = 45 * time.Second

// A fetched is an event of a reader: records in the range from first to before next, an error, or both an error and
// a new position. With isAdded, it announces a partition that was added to the topic.
type fetched struct {
	partition   int
	delivery    *pb.Delivery
	first, next int64
	err         *Error
	isAdded     bool
}

// A fetcher is the goroutine behind a [Reader]. It tracks offsets, so a new stream can neither skip nor repeat a record.
//
// When a topic grows, keys move to the added partitions. A reader of the whole topic keeps their order by reading the
// older partitions up to the growth's boundaries before anything else.
type fetcher struct {
	ctx             context.Context
	topic, topicID  string
	maxMessageBytes uint32
	events          chan fetched // While it is full, gRPC's flow control holds the node back.

	next      map[int]int64 // The partitions that have not ended.
	until     map[int]int64 // It is nil if the reader follows the topic.
	requested []int         // The partitions of the last request, in its order.
	leaders   leaderWatch

	layout     *pb.PartitionsAdded // It is nil unless all partitions are read.
	partitions int                 // The number of partitions in layout.
	boundaries map[int]int64       // Where the last request stops early.
	passed     map[int]int64       // The boundaries that were read up to. After a forced recovery, one may lie beyond the end.
}

func (f *fetcher) run(c *cluster, first *node) {
	defer close(f.events)
	if f.dropFinished(); len(f.next) > 0 {
		c.keepOpen(f.ctx, first, f)
	}
}

func (f *fetcher) dropFinished() {
	maps.DeleteFunc(f.next, func(partition int, next int64) bool { return f.until != nil && next >= f.until[partition] })
}

func (f *fetcher) serve(a *attempt) (err error) {
	for f.dropFinished(); err == nil && len(f.next) > 0; f.dropFinished() {
		err = f.read(a)
	}
	return err
}

// read runs one stream until its partitions have ended or reached their boundaries, or until the topic grows.
func (f *fetcher) read(a *attempt) error {
	defer f.leaders.reset()
	ctx, cancel := context.WithCancel(a.ctx)
	defer cancel()
	stream, err := pb.NewMessagingServiceClient(a.channel).Read(ctx, f.request(), withSerializedRecords)
	isStaged, layout := len(f.boundaries) > 0, f.layout
	for err == nil && len(f.next) > 0 && f.layout == layout && (!isStaged || len(f.boundaries) > 0) {
		var response *pb.ReadResponse
		if response, err = receiveWithin(a, readSilenceMax, stream.Recv); err == nil {
			a.succeeded()
			err = f.handle(a, response)
		}
	}
	return err
}

// nextBoundaries returns the offsets still to be reached of the oldest growth that has any.
func (f *fetcher) nextBoundaries() map[int]int64 {
	ahead := map[int]int64{}
	for _, growth := range f.layout.GetGrowths() {
		for partition, boundary := range growth.BoundaryOffsets {
			if next, ok := f.next[partition]; ok && max(next, f.passed[partition]) < int64(boundary) {
				ahead[partition] = int64(boundary)
			}
		}
		if len(ahead) > 0 {
			break
		}
	}
	return ahead
}

func (f *fetcher) addPartitions(layout *pb.PartitionsAdded) {
	f.layout = layout
	for _, growth := range layout.Growths {
		for ; f.partitions < int(growth.PartitionCount); f.partitions++ {
			f.next[f.partitions] = 0
			f.emit(fetched{partition: f.partitions, isAdded: true})
		}
	}
}

func (f *fetcher) request() *pb.ReadRequest {
	request := &pb.ReadRequest{
		Topic: f.topic, TopicId: &f.topicID, Follow: f.until == nil, PartitionEpoch: f.layout.GetPartitionEpoch(),
		MaxMessageBytes: f.maxMessageBytes, AcceptCodecs: []pb.Codec{pb.Codec_CODEC_ZSTD},
	}
	due, until := f.next, f.until
	if f.boundaries = f.nextBoundaries(); len(f.boundaries) > 0 {
		due, until, request.Follow = f.boundaries, f.boundaries, false
	}
	f.requested = slices.Sorted(maps.Keys(due))
	for _, partition := range f.requested {
		read := &pb.ReadPartition{Partition: uint32(partition), Start: AtOffset(f.next[partition]).position}
		if until != nil {
			read.UntilOffset = new(uint64(until[partition]))
		}
		request.Partitions = append(request.Partitions, read)
	}
	return request
}

func (f *fetcher) handle(a *attempt, response *pb.ReadResponse) error {
	switch event := response.Event.(type) {
	case *pb.ReadResponse_Delivery:
		f.advance(event.Delivery.Partition, event.Delivery.NextOffset, fetched{delivery: event.Delivery})
	case *pb.ReadResponse_RecordSkipped:
		f.advance(event.RecordSkipped.Partition, event.RecordSkipped.NextOffset, fetched{err: skipError(event.RecordSkipped)})
	case *pb.ReadResponse_EndOfPartition:
		end, last := event.EndOfPartition, fetched{}
		if end.Error != nil {
			last.err = fromProto(end.Error).at("partition %d", end.Partition)
		}
		f.advance(end.Partition, end.NextOffset, last)
		if boundary, ok := f.boundaries[int(end.Partition)]; ok && end.Error == nil {
			f.passed[int(end.Partition)] = boundary
		} else {
			delete(f.next, int(end.Partition))
		}
		delete(f.boundaries, int(end.Partition))
	case *pb.ReadResponse_PartitionsAdded:
		f.addPartitions(event.PartitionsAdded)
	case *pb.ReadResponse_Status:
		f.leaders.note(a, event.Status, func(map[uint32]bool) bool { return true })
	case *pb.ReadResponse_GoAway:
		return goingAway(a)
	}
	return nil
}

func skipError(skipped *pb.RecordSkipped) *Error {
	err := fromProto(skipped.Error)
	if err == nil {
		err = newError("INTERNAL", "the node skipped the record without a reason")
	}
	return err.at("partition %d, offset %d", skipped.Partition, skipped.Offset)
}

// advance moves a partition forward and passes the event on.
func (f *fetcher) advance(partition uint32, next uint64, event fetched) {
	first, ok := f.next[int(partition)]
	if !ok {
		return
	}
	event.partition, event.first, event.next = int(partition), first, max(first, int64(next))
	if f.until != nil {
		event.next = min(event.next, f.until[event.partition])
	}
	f.next[event.partition] = event.next
	f.emit(event)
}

func (f *fetcher) emit(event fetched) {
	select {
	case f.events <- event:
	case <-f.ctx.Done():
	}
}

func (f *fetcher) report(err *Error) { f.emit(fetched{err: err}) }

// interrupted ends the partitions that a final error names, or all if it names none.
func (f *fetcher) interrupted(err *Error) bool {
	if !err.final() {
		return true
	}
	f.report(err)
	before := len(f.next)
	for _, violation := range err.Detail.GetFieldViolations() {
		for i, partition := range f.requested {
			if strings.HasPrefix(violation.Field, fmt.Sprintf("partitions[%d].", i)) {
				delete(f.next, partition)
			}
		}
	}
	return 0 < len(f.next) && len(f.next) < before
}
