package quorumq

import (
	"context"
	"io"
	"sync"
	"time"
)

// sharedMax is the number of topics beyond which the endpoint that has been unused for longest is closed.
const sharedMax = 100

// sharedEndpoints holds one producer or reader per topic for all calls of a client. Each is opened on first use, in the
// background, so that the context of one caller does not decide for the others.
type sharedEndpoints[E io.Closer] struct {
	open func(topic string) (E, error)

	mu      sync.Mutex
	byTopic map[string]*sharedEndpoint[E]
}

type sharedEndpoint[E io.Closer] struct {
	topic    string
	opened   chan struct{} // It is closed once endpoint and err are set.
	endpoint E
	err      error

	users  int // The mutex of the owner guards this field and the next.
	usedAt time.Time
}

// acquire returns the open endpoint of a topic, which the caller must release.
func (s *sharedEndpoints[E]) acquire(ctx context.Context, topic string) (*sharedEndpoint[E], error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	shared := s.join(topic)
	select {
	case <-shared.opened:
		if shared.err != nil {
			return nil, shared.err
		}
		return shared, nil
	case <-ctx.Done():
		s.release(shared)
		return nil, ctx.Err()
	}
}

func (s *sharedEndpoints[E]) join(topic string) *sharedEndpoint[E] {
	s.mu.Lock()
	defer s.mu.Unlock()
	shared := s.byTopic[topic]
	if shared == nil {
		s.makeRoom()
		shared = &sharedEndpoint[E]{topic: topic, opened: make(chan struct{})}
		s.byTopic[topic] = shared
		go func() {
			defer close(shared.opened)
			if shared.endpoint, shared.err = s.open(topic); shared.err != nil {
				s.retire(shared)
			}
		}()
	}
	shared.users++
	return shared
}

func (s *sharedEndpoints[E]) makeRoom() {
	if s.byTopic == nil {
		s.byTopic = map[string]*sharedEndpoint[E]{}
	}
	for len(s.byTopic) >= sharedMax {
		var oldest *sharedEndpoint[E]
		for _, shared := range s.byTopic {
			if shared.users == 0 && (oldest == nil || shared.usedAt.Before(oldest.usedAt)) {
				oldest = shared
			}
		}
		if oldest == nil {
			return
		}
		delete(s.byTopic, oldest.topic)
		go oldest.close()
	}
}

func (s *sharedEndpoints[E]) release(shared *sharedEndpoint[E]) {
	s.mu.Lock()
	defer s.mu.Unlock()
	shared.users--
	shared.usedAt = time.Now()
	if shared.users == 0 && s.byTopic[shared.topic] != shared {
		go shared.close()
	}
}

// retire makes later callers open a new endpoint. The old one is closed when its last user releases it.
func (s *sharedEndpoints[E]) retire(shared *sharedEndpoint[E]) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.byTopic[shared.topic] == shared {
		delete(s.byTopic, shared.topic)
	}
}

func (shared *sharedEndpoint[E]) close() {
	if <-shared.opened; shared.err == nil {
		shared.endpoint.Close()
	}
}
