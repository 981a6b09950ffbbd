package quorumq

import (
	"context"
	"strconv"
	"testing"
	"testing/synctest"
	"time"
)

type closable struct{ isClosed bool }

func (c *closable) Close() error {
	c.isClosed = true
	return nil
}

func TestTheOldestIdleEndpointMakesRoom(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := sharedEndpoints[*closable]{open: func(string) (*closable, error) { return &closable{}, nil }}
		var all []*closable
		for i := range sharedMax + 1 {
			shared, err := s.acquire(t.Context(), strconv.Itoa(i))
			is(t, err, nil)
			if all = append(all, shared.endpoint); i > 0 { // The first stays in use.
				s.release(shared)
			}
			time.Sleep(time.Second)
		}
		synctest.Wait()
		for i, endpoint := range all {
			equal(t, endpoint.isClosed, i == 1)
		}
	})
}

func TestAnImpatientCallerDoesNotFailTheOpening(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		openings := 0
		s := sharedEndpoints[*closable]{open: func(string) (*closable, error) {
			openings++
			time.Sleep(time.Minute)
			return &closable{}, nil
		}}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := s.acquire(ctx, "t")
		is(t, err, context.DeadlineExceeded)
		shared, err := s.acquire(t.Context(), "t")
		is(t, err, nil)
		equal(t, openings, 1)

		s.retire(shared)
		synctest.Wait()
		equal(t, shared.endpoint.isClosed, false)
		s.release(shared)
		synctest.Wait()
		equal(t, shared.endpoint.isClosed, true)
	})
}
