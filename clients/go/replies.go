package quorumq

import (
	"context"
	"errors"
	"io"
	"sync"
)

// A replyReader reads a reply topic, and hands each reply to the request of this client that waits for it.
type replyReader struct {
	ctx     context.Context // It ends with the reading, and its cause is the reason.
	cancel  context.CancelCauseFunc
	awaited sync.Map // It holds an *awaitedReply for each correlation id.
}

type awaitedReply struct {
	reader  *replyReader
	arrived chan *Record
}

func (c *Client) openReplyReader(topic string) (*replyReader, error) {
	reader, err := c.NewReader(context.Background(), topic, &ReaderOptions{Start: Latest(), isShared: true})
	if err != nil {
		return nil, err
	}
	r := &replyReader{}
	r.ctx, r.cancel = context.WithCancelCause(context.Background())
	go func() { r.cancel(r.follow(c, topic, reader)) }()
	return r, nil
}

// Close ends the reading.
func (r *replyReader) Close() error {
	r.cancel(nil)
	return nil
}

// follow reads until that is impossible, and returns the reason.
func (r *replyReader) follow(c *Client, topic string, reader *Reader) error {
	for {
		err := r.dispatch(reader)
		if failure, ok := errors.AsType[*Error](err); !ok || !isTopicGone(failure) {
			return err
		}
		formerID := reader.fetcher.topicID
		// A new topic of this name may already hold the replies.
		next, openErr := c.NewReader(r.ctx, topic, &ReaderOptions{Start: Earliest(), isShared: true})
		if openErr != nil {
			return openErr
		}
		if reader = next; reader.fetcher.topicID == formerID { // The node has yet to learn of the deletion.
			sleep(r.ctx, tickInterval)
		}
	}
}

// dispatch passes replies on until an error that would make it miss later ones. It closes the reader.
func (r *replyReader) dispatch(reader *Reader) error {
	defer reader.Close()
	for {
		record, err := reader.Next(r.ctx)
		failure, isFailure := errors.AsType[*Error](err)
		switch {
		case err == nil:
			if awaited, ok := r.awaited.LoadAndDelete(record.Headers.Get(correlationHeader)); ok {
				awaited.(*awaitedReply).arrived <- record
			}
		case err == io.EOF:
			return newError("CLOSED", "no partition of the reply topic can be read")
		case isFailure && (!failure.final() || failure.Class == ErrCorrupt || failure.Reason == "RECORD_TOO_LARGE"):
			// The reader continues.
		default:
			return err
		}
	}
}

func (a *awaitedReply) wait(ctx context.Context) (*Record, error) {
	select {
	case reply := <-a.arrived:
		return reply, nil
	case <-a.reader.ctx.Done():
		return nil, context.Cause(a.reader.ctx)
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}
