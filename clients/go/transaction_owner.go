package quorumq

import (
	"context"
	"crypto/rand"
	"sync"
	"time"

	pb "quorumq.io/client/quorumqv1"
)

// A transactionOwner is a session or a named producer. It runs one transaction at a time, which alone uses its fields.
type transactionOwner struct {
	session  string
	producer *pb.TransactionalProducer // It is nil for a session, and until the name is opened.
	number   uint64                    // The number of its latest transaction.
	fenced   *Error
	turn     chan struct{} // It is full while a named producer runs a transaction.
}

func (o *transactionOwner) sign(request *pb.TransactRequest) *pb.TransactRequest {
	request.Number = o.number
	if o.session != "" {
		request.Owner = &pb.TransactRequest_Session{Session: o.session}
	} else {
		request.Owner = &pb.TransactRequest_Producer{Producer: o.producer}
	}
	return request
}

// transactionOwners reuses the sessions of a client, because the cluster remembers each for a while.
type transactionOwners struct {
	mu    sync.Mutex
	idle  []*transactionOwner
	named map[[2]string]*transactionOwner
}

func (s *transactionOwners) acquire(ctx context.Context, c *cluster, o TransactionOptions) (*transactionOwner, error) {
	if o.TransactionalID == "" {
		return s.session(), nil
	}
	owner := s.producer(o.Namespace, o.TransactionalID)
	select {
	case owner.turn <- struct{}{}:
	case <-ctx.Done():
		return nil, ctx.Err()
	case <-time.After(o.CommitTimeout):
		err := newError("TIMEOUT", "the previous transaction of %q has not ended", o.TransactionalID)
		err.OutcomeKnown = true
		return nil, err
	}
	err := owner.fenced.orNil()
	if err == nil && owner.producer == nil {
		ctx, cancel := context.WithTimeout(ctx, o.CommitTimeout)
		defer cancel()
		var reply *pb.OpenTransactionalProducerResponse
		request := &pb.OpenTransactionalProducerRequest{TransactionalId: o.TransactionalID, Namespace: o.Namespace}
		reply, err = c.transactions.OpenTransactionalProducer(ctx, request)
		owner.producer, owner.number = reply.GetProducer(), 0
	}
	if err != nil {
		<-owner.turn
		return nil, err
	}
	return owner, nil
}

func (s *transactionOwners) session() (owner *transactionOwner) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.idle) == 0 {
		return &transactionOwner{session: rand.Text()}
	}
	owner, s.idle = s.idle[len(s.idle)-1], s.idle[:len(s.idle)-1]
	return owner
}

func (s *transactionOwners) producer(namespace, id string) *transactionOwner {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.named == nil {
		s.named = map[[2]string]*transactionOwner{}
	}
	key := [2]string{namespace, id}
	if s.named[key] == nil {
		s.named[key] = &transactionOwner{turn: make(chan struct{}, 1)}
	}
	return s.named[key]
}

// release makes the owner available after its transaction has ended with the given failure, or nil. A session whose
// transaction lingers in the cluster is dropped, because its next one would have to wait.
func (s *transactionOwners) release(owner *transactionOwner, failure *Error, lingers bool) {
	if owner.session != "" {
		s.mu.Lock()
		defer s.mu.Unlock()
		if !lingers {
			s.idle = append(s.idle, owner)
		}
		return
	}
	switch valueOf(failure).AbortReason {
	case "PRODUCER_FENCED": // Opening the name again would fence the successor in turn.
		owner.fenced = failure
	case "PRODUCER_EXPIRED", "TRANSACTION_NOT_FOUND":
		owner.producer = nil
	}
	<-owner.turn
}
