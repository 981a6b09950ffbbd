package quorumq

import (
	"slices"
	"time"
)

// errorsMax bounds the errors that wait for a program that is not receiving.
const errorsMax = 100

// A lease is a group of records that arrived together. In a stream, its id is zero.
type lease struct {
	partition uint32
	id        uint64
	records   []Delivery
	open      int // The number of records that are buffered or taken.
	arrivedAt time.Time
}

// An inbox holds what has arrived for a consumer, and counts its records by state. The window bounds its size.
type inbox struct {
	entries   []inboxEntry // A record that has left the state buffered is skipped when its turn comes.
	errors    int
	leases    map[*lease]struct{} // Those with open records.
	counts    [lost + 1]int
	available signal // An entry was added, or the consumer has changed its state.
	confirmed signal // A record was settled, confirmed or lost.
}

// An inboxEntry is an error, or the records of a lease that have not had their turn.
type inboxEntry struct {
	records []Delivery
	err     *Error
}

// skip drops the leading records that are no longer buffered, and reports whether the entry is used up.
func (e *inboxEntry) skip() bool {
	for len(e.records) > 0 && e.records[0].state != buffered {
		e.records = e.records[1:]
	}
	return e.err == nil && len(e.records) == 0
}

// admit counts the records of a new lease, which are all buffered.
func (in *inbox) admit(l *lease) {
	if l.open = len(l.records); l.open == 0 {
		return
	}
	if in.leases == nil {
		in.leases = map[*lease]struct{}{}
	}
	in.leases[l] = struct{}{}
	in.counts[buffered] += l.open
}

func (in *inbox) put(l *lease) {
	in.entries = append(in.entries, inboxEntry{records: l.records})
	in.available.broadcast()
}

func (in *inbox) putFirst(l *lease) {
	in.entries = slices.Insert(in.entries, 0, inboxEntry{records: l.records})
	in.available.broadcast()
}

func (in *inbox) putError(err *Error) {
	if in.errors < errorsMax {
		in.errors++
		in.entries = append(in.entries, inboxEntry{err: err})
		in.available.broadcast()
	}
}

// pop returns the next record or error, or neither if there is none.
func (in *inbox) pop() (d *Delivery, err *Error) {
	for len(in.entries) > 0 && d == nil && err == nil {
		first := &in.entries[0]
		if err = first.err; err != nil {
			in.errors--
		} else if !first.skip() {
			d, first.records = &first.records[0], first.records[1:]
		}
		if len(first.records) == 0 {
			*first, in.entries = inboxEntry{}, in.entries[1:]
		}
	}
	return d, err
}

// prune drops the entries that pop would skip, so that they do not pile up while the program receives nothing.
func (in *inbox) prune() {
	in.entries = slices.DeleteFunc(in.entries, func(e inboxEntry) bool { return e.skip() })
}

// move is the only way in which a record changes its state.
func (in *inbox) move(d *Delivery, state deliveryState) {
	if d.state >= settled {
		return
	}
	if d.state <= taken && state > taken {
		if d.lease.open--; d.lease.open == 0 {
			delete(in.leases, d.lease)
		}
	}
	if state > taken {
		in.confirmed.broadcast()
	}
	in.counts[d.state]--
	in.counts[state]++
	d.state = state
}

// open returns the number of records that are buffered or taken.
func (in *inbox) open() int { return in.counts[buffered] + in.counts[taken] }

// openRecords yields the records that are buffered or taken. The loop may change their states.
func (in *inbox) openRecords(yield func(*Delivery) bool) {
	for l := range in.leases {
		for i := range l.records {
			if d := &l.records[i]; d.state <= taken && !yield(d) {
				return
			}
		}
	}
}
