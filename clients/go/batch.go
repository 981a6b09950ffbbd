package quorumq

import (
	"context"
	"iter"
	"time"

	"google.golang.org/protobuf/encoding/protowire"

	pb "quorumq.io/client/quorumqv1"
)

const (
	recordsMax          = 100_000
	scheduledRecordsMax = 50_000
	dedupRecordsMax     = 1_000 // This library's own limit; nodes accept recordsMax.

	// batchOverhead is the memory of a batch apart from its records: the struct, its channel and a queue entry.
	batchOverhead = 400
	// keyHashOverhead allows for the spare capacity of a slice of hashes.
	keyHashOverhead = 8
)

// A Receipt says where a record is stored.
type Receipt struct {
	// Partition is the partition that stores the record.
	Partition int
	// Offset is the record's place in the partition.
	Offset int64
	// AppendTime is when the partition stored the record.
	AppendTime time.Time
	// Duplicate reports that an earlier attempt, or a record with the same DedupID, had stored it already.
	Duplicate bool
}

// A Result is the future outcome of one record. It is a small value that may be copied or ignored.
type Result struct {
	batch *batch
	index int
}

// Wait returns when the record is stored or has failed. The end of ctx ends only the wait, not the delivery.
func (r Result) Wait(ctx context.Context) (Receipt, error) {
	b := r.batch
	if b == nil {
		return Receipt{}, invalid("the Result belongs to a record that was not accepted")
	}
	if err := b.wait(ctx); err != nil {
		return Receipt{}, err
	}
	if b.places != nil {
		return b.places[r.index].Wait(ctx)
	}
	if b.err != nil {
		return Receipt{}, b.err
	}
	reply := b.reply
	if r.index >= len(reply.Results) {
		offset := int64(reply.BaseOffset) + int64(r.index)
		return Receipt{int(reply.Partition), offset, time.UnixMilli(reply.AppendTimeMs), reply.Duplicate}, nil
	}
	own := reply.Results[r.index]
	if own.Error != nil {
		return Receipt{}, fromProto(own.Error)
	}
	return Receipt{int(own.Partition), int64(own.Offset), time.UnixMilli(own.AppendTimeMs), own.Duplicate}, nil
}

// A batch holds serialized records of one partition, which are stored together or not at all.
type batch struct {
	list      []byte   // A serialized RecordList.
	keyHashes []uint32 // They spare the leader of an ordered queue from parsing the records.
	count     int
	countMax  int
	charged   int // The bytes that count against the producer's buffer.
	createdAt time.Time
	pinned    map[int]bool // The indexes of the records whose partition overrides their hash.
	isSealed  bool

	sequence   uint64
	isInFlight bool
	isInDoubt  bool   // An earlier attempt may have stored it, or may still do so.
	wasCut     bool   // An attempt may have ended at a proxy's body limit.
	isStale    bool   // The last attempt ended with STALE_PARTITIONS.
	wasFirst   bool   // All earlier batches were acknowledged when it was last sent.
	hasFailed  bool   // An attempt has failed since it was numbered.
	rejection  *Error // The reason why it will never be accepted as it is.

	// Either reply, err, or pieces and places are set before done is closed.
	done       chan struct{}
	isResolved bool
	reply      *pb.ProduceResponse
	err        *Error
	pieces     []*batch
	places     []Result // The piece and index of each record.
}

func newBatch(createdAt time.Time) *batch {
	return &batch{countMax: recordsMax, createdAt: createdAt, done: make(chan struct{})}
}

// isUnsettled reports whether it is unknown which records earlier attempts have stored.
func (b *batch) isUnsettled() bool { return b.isInDoubt && !b.isStale }

func (b *batch) wait(ctx context.Context) error {
	select {
	case <-b.done: // A known outcome takes precedence over an expired context.
		return nil
	default:
	}
	select {
	case <-b.done:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// waitAll also waits for the pieces into which the batch was split.
func (b *batch) waitAll(ctx context.Context) error {
	err := b.wait(ctx)
	for i := 0; err == nil && i < len(b.pieces); i++ {
		err = b.pieces[i].waitAll(ctx)
	}
	return err
}

// capacityFor returns the capacity that a list needs for size more bytes. It grows by doubling, so that many
// partitions with few records each take little memory.
func capacityFor(list []byte, size, bytesMax int) int {
	if needed := len(list) + size; needed > cap(list) {
		return max(needed, min(2*cap(list), bytesMax))
	}
	return cap(list)
}

func (b *batch) add(r *encodedRecord, capacity int) {
	if capacity > cap(b.list) {
		b.list = append(make([]byte, 0, capacity), b.list...)
	}
	b.list = r.appendTo(b.list)
	if r.key != nil {
		b.keyHashes = append(b.keyHashes, r.keyHash)
	}
	b.countRecord(r.isPinned)
}

func (b *batch) countRecord(isPinned bool) {
	if isPinned {
		b.pin(b.count)
	}
	b.count++
}

func (b *batch) pin(index int) {
	if b.pinned == nil {
		b.pinned = map[int]bool{}
	}
	b.pinned[index] = true
}

// records yields each serialized record, with and without its frame.
func (b *batch) records() iter.Seq2[[]byte, []byte] {
	return func(yield func(framed, record []byte) bool) {
		for rest := b.list; len(rest) > 0; {
			record, n := protowire.ConsumeBytes(rest[1:]) // The tag takes one byte.
			if !yield(rest[:1+n], record) {
				return
			}
			rest = rest[1+n:]
		}
	}
}

// newPiece returns an empty sealed batch that takes the place of some records.
func (b *batch) newPiece() *batch {
	piece := newBatch(b.createdAt)
	piece.isSealed = true
	b.pieces = append(b.pieces, piece)
	return piece
}

// moveNext copies the first record that has no place yet into a piece.
func (b *batch) moveNext(framed []byte, piece *batch) {
	isPinned := b.pinned[len(b.places)]
	b.places = append(b.places, Result{piece, piece.count})
	piece.list = append(piece.list, framed...)
	piece.countRecord(isPinned)
}

// split distributes the records over sealed batches of at most bytesMax. A record above recordBytesMax gets a batch of
// its own, which inherits the rejection.
func (b *batch) split(bytesMax, recordBytesMax int) {
	var piece *batch
	for framed, record := range b.records() {
		isOversized := len(record) > recordBytesMax
		if piece == nil || isOversized || piece.rejection != nil || len(piece.list)+len(framed) > bytesMax {
			piece = b.newPiece()
		}
		if isOversized {
			piece.rejection = errRecordTooLarge(len(record), recordBytesMax)
		}
		b.moveNext(framed, piece)
	}
}

func errRecordTooLarge(size, limit int) *Error {
	return newError("RECORD_TOO_LARGE", "the record has %d bytes, and the topic allows %d", size, limit)
}
