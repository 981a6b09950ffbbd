package quorumq

import (
	"context"
	"crypto/rand"
	"errors"
	"slices"
	"time"
)

// These headers are specified in docs/protocols/grpc.md.
const replyToHeader, correlationHeader, replyErrorHeader = "reply-to", "correlation-id", "reply-error"

// Request sends a message to a topic, waits for the reply in replyTopic, and decodes that as [Client.Decode] does. To
// get the reply's headers too, ask for a *Record. Clients can share a reply topic, but each then reads all its replies.
//
// The call lasts until the deadline of ctx, or for 30 seconds if there is none, and the request expires with it. The
// error then has the reason TIMEOUT. A failure of the responder is [ErrHandlerFailed].
func (c *Client) Request[T any](ctx context.Context, topic, replyTopic string, m Message) (value T, _ error) {
	reply, err := c.request(ctx, topic, replyTopic, m)
	if err != nil {
		return value, err
	}
	if record, ok := any(&value).(**Record); ok {
		*record = reply
		return value, nil
	}
	value, err = c.Decode[T](reply.Value)
	if failure, ok := err.(*Error); ok {
		failure.OutcomeKnown = false // The responder has done its work.
	}
	return value, err
}

func (c *Client) request(ctx context.Context, topic, replyTopic string, m Message) (*Record, error) {
	if replyTopic == "" || replyTopic == topic {
		return nil, invalid("the replies to requests in %s need a topic of their own", topic)
	}
	ctx, cancel := withDefaultTimeout(ctx, callTimeout)
	defer cancel()
	id := rand.Text()
	awaited, release, err := c.expectReply(ctx, replyTopic, id)
	if err != nil {
		return nil, requestError(err, true, "the request was not sent, because its reply topic %s cannot be read", replyTopic)
	}
	defer release()
	m.Headers.Set(replyToHeader, replyTopic)
	m.Headers.Set(correlationHeader, id)
	if err := c.sendExpiring(ctx, topic, m); err != nil {
		return nil, requestError(err, isOutcomeKnown(err), "the request to %s was not acknowledged", topic)
	}
	reply, err := awaited.wait(ctx)
	if err != nil {
		return nil, requestError(err, false, "the request is stored in %s, but no reply came in %s", topic, replyTopic)
	}
	if header, ok := reply.Headers.Lookup(replyErrorHeader); ok {
		return nil, newError("HANDLER_FAILED", "%s", header.Value).inDoubt(true)
	}
	return reply, nil
}

// sendExpiring keeps queues from delivering a request after the deadline of ctx, unless it has an expiry of its own.
func (c *Client) sendExpiring(ctx context.Context, topic string, m Message) error {
	expiring := m
	if deadline, _ := ctx.Deadline(); m.TTL == 0 && m.ExpiresAt.IsZero() {
		expiring.TTL = min(max(time.Until(deadline), time.Millisecond), year)
	}
	_, err := c.Send(ctx, topic, expiring)
	if errors.Is(err, ErrFeatureNotEnabled) && expiring.TTL != m.TTL { // The topic's feature level has no expiry.
		_, err = c.Send(ctx, topic, m)
	}
	return err
}

// requestError names the step of a request that has failed.
func requestError(err error, isOutcomeKnown bool, format string, args ...any) error {
	failure, ok := errors.AsType[*Error](err)
	if err == context.DeadlineExceeded || errors.Is(err, ErrDeliveryTimeout) {
		failure = newError("TIMEOUT", "the time is up")
		failure.cause = context.DeadlineExceeded
	} else if !ok {
		return err
	}
	failure = failure.at(format, args...)
	failure.OutcomeKnown = isOutcomeKnown
	return failure
}

// IsRequest reports whether the record has the headers of a request, so that [Client.Reply] can answer it.
func (r *Record) IsRequest() bool {
	replyTo, _ := r.Headers.Lookup(replyToHeader)
	id, _ := r.Headers.Lookup(correlationHeader)
	return replyTo.Type == HeaderString && replyTo.Value != nil && id.Value != nil
}

// Reply answers a request, and returns when the reply is stored. Acknowledge the request afterwards. If a request is
// answered twice, the requester uses the first reply. See also [Runner.HandleRequests].
func (c *Client) Reply(ctx context.Context, request *Record, m Message) error {
	if !request.IsRequest() {
		return invalid("the record at %s %d:%d is not a request: it lacks the header %s or %s",
			request.Topic, request.Partition, request.Offset, replyToHeader, correlationHeader)
	}
	topic := request.Headers.Get(replyToHeader)
	id, _ := request.Headers.Lookup(correlationHeader)
	m.Headers = append(slices.Clip(m.Headers), id)
	_, err := c.Send(ctx, topic, m)
	if failure, ok := errors.AsType[*Error](err); ok {
		return failure.at("the reply to %s", topic)
	}
	return err
}

// ReplyError is like [Client.Reply], but makes the request fail with [ErrHandlerFailed] and up to 1,000 bytes of the
// error's text.
func (c *Client) ReplyError(ctx context.Context, request *Record, err error) error {
	return c.Reply(ctx, request, Message{Headers: Headers{StringHeader(replyErrorHeader, cutReason(err.Error()))}})
}

// expectReply returns once the reply with this correlation id cannot be missed. The caller must call release.
func (c *Client) expectReply(ctx context.Context, topic, id string) (_ *awaitedReply, release func(), _ error) {
	for {
		shared, err := c.replies.acquire(ctx, topic)
		if err != nil {
			return nil, nil, err
		}
		if reader := shared.endpoint; reader.ctx.Err() == nil {
			awaited := &awaitedReply{reader, make(chan *Record, 1)}
			reader.awaited.Store(id, awaited)
			return awaited, func() {
				reader.awaited.Delete(id)
				c.replies.release(shared)
			}, nil
		}
		c.replies.retire(shared)
		c.replies.release(shared)
	}
}
