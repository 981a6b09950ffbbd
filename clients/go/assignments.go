package quorumq

import (
	"cmp"
	"slices"
	"time"

	pb "quorumq.io/client/quorumqv1"
)

// An assignment is a partition of a stream subscription that belongs to this consumer. Its offsets satisfy
// committed <= sent <= reached() <= next.
type assignment struct {
	generation      uint64
	records         []*Delivery // Those that are not committed, in order.
	acked           int         // The number of leading records that are acknowledged.
	next            int64       // Everything before it has arrived.
	unreadableEnd   int64       // The offset after the last batch that could not be decoded.
	committed       int64
	sent            int64 // The last position sent on this stream.
	sentEver        int64 // The highest position sent on any stream.
	retryAt         time.Time
	withheld        []*lease                 // What waits for the end of the pause after a rewind.
	pause           *time.Timer              // It runs during the delay of a rewind. The pause also lasts while there are reports.
	reports         map[int64]*failureReport // By offset.
	unsent          []int64                  // The offsets of the reports that the current stream's node has yet to get.
	acceptsFailures bool                     // The current stream's node takes reports.
	isTransactional bool                     // A transaction has acknowledged one of its records.
	isAttached      bool                     // The current stream's node has confirmed the assignment.
}

// reached returns the offset of the first record that is not acknowledged.
func (a *assignment) reached() int64 {
	for ; a.acked < len(a.records); a.acked++ {
		if d := a.records[a.acked]; d.state != settling {
			return d.offset
		}
	}
	return a.next
}

// replace puts a redelivery in the place of its predecessor.
func (a *assignment) replace(again *Delivery) { a.records[a.index(again.offset)] = again }

func (a *assignment) index(offset int64) int {
	i, _ := slices.BinarySearchFunc(a.records, offset, func(d *Delivery, offset int64) int { return cmp.Compare(d.offset, offset) })
	return i
}

// An assignmentChange is reported to the program's callbacks.
type assignmentChange struct {
	partition  int
	isAssigned bool
}

// assignments turns the acknowledgements of a stream consumer into commits. It does no I/O.
type assignments struct {
	inbox      *inbox
	partitions map[uint32]*assignment
	unanswered map[uint32][]uint64 // The generations of the commits on this stream, which replies do not repeat.
	changes    []assignmentChange
}

func newAssignments(in *inbox) *assignments {
	return &assignments{inbox: in, partitions: map[uint32]*assignment{}, unanswered: map[uint32][]uint64{}}
}

// assign keeps the records of a partition whose generation is unchanged, because nobody else has had it.
func (s *assignments) assign(event *pb.Assigned) {
	if a := s.partitions[event.Partition]; a != nil && a.generation == event.Generation {
		a.isAttached, a.acceptsFailures = true, event.AcceptsFailures
		a.resendReports()
		return
	}
	s.revoke(event.Partition)
	at := int64(event.Position)
	s.partitions[event.Partition] = &assignment{
		generation: event.Generation, next: at, committed: at, sent: at, isAttached: true, acceptsFailures: event.AcceptsFailures,
	}
	s.changes = append(s.changes, assignmentChange{int(event.Partition), true})
}

func (s *assignments) revoke(partition uint32) {
	a := s.partitions[partition]
	if a == nil {
		return
	}
	delete(s.partitions, partition)
	for _, d := range a.records {
		d.isInDoubt = d.isInDoubt || d.offset < a.sentEver
		s.inbox.move(d, lost)
	}
	for _, r := range a.reports {
		if r.failed != nil {
			r.failed.isInDoubt = true
			s.inbox.move(r.failed, lost)
		}
	}
	a.reports, a.withheld = nil, nil
	s.inbox.prune()
	s.changes = append(s.changes, assignmentChange{int(partition), false})
}

func (s *assignments) revokeAll() {
	for partition := range s.partitions {
		s.revoke(partition)
	}
}

// resume prepares for a new stream, and returns what has arrived so far.
func (s *assignments) resume() (arrived []*pb.LastOffset) {
	clear(s.unanswered)
	for partition, a := range s.partitions {
		a.sent, a.isAttached = a.committed, false
		arrived = append(arrived, &pb.LastOffset{Partition: partition, Generation: a.generation, NextOffset: uint64(a.next)})
	}
	return arrived
}

func (s *assignments) areAttached() bool {
	for _, a := range s.partitions {
		if !a.isAttached {
			return false
		}
	}
	return true
}

// collect returns the commits that can be sent now, or all if isLast is set, and reports whether others remain.
func (s *assignments) collect(now time.Time, isLast bool) (requests []*pb.ConsumeRequest, remaining bool) {
	for partition, a := range s.partitions {
		position := a.reached()
		if position <= a.sent {
			continue
		}
		if !isLast && (a.retryAt.After(now) || len(s.unanswered[partition]) >= unansweredPerPartitionMax) {
			remaining = true
			continue
		}
		a.sent, a.sentEver = position, max(a.sentEver, position)
		s.unanswered[partition] = append(s.unanswered[partition], a.generation)
		commit := &pb.CommitPosition{Partition: partition, Generation: new(a.generation), Position: uint64(position)}
		requests = append(requests, &pb.ConsumeRequest{Command: &pb.ConsumeRequest_Commit{Commit: commit}})
	}
	return requests, remaining
}

func (s *assignments) answered(result *pb.CommitResult, now time.Time) {
	partition := result.GetPartition()
	a, generations := s.partitions[partition], s.unanswered[partition]
	if len(generations) == 0 {
		return
	}
	s.unanswered[partition] = generations[1:]
	switch err := fromProto(result.GetError()); {
	case a == nil || a.generation != generations[0]:
	case err == nil:
		s.commit(a, int64(result.GetPosition()))
	case err.final():
		s.revoke(partition)
	default:
		a.sent, a.retryAt = a.committed, now.Add(cmp.Or(err.RetryAfter, resendDelay))
	}
}

func (s *assignments) commit(a *assignment, position int64) {
	a.committed = max(a.committed, position)
	n := 0
	for ; n < a.acked && a.records[n].offset < position; n++ {
		s.inbox.move(a.records[n], settled)
	}
	clear(a.records[:n])
	a.records, a.acked = a.records[n:], a.acked-n
}
