package quorumq

import (
	"context"
	"errors"
)

// Send sends one message to a topic, and returns when it is stored. The client keeps a producer for each topic, so
// concurrent calls share batches. If the topic has been deleted and created again, the message goes to the new one.
//
// It fails with [ErrDeliveryTimeout] at the deadline of ctx, or after two minutes. Unless the error's OutcomeKnown is
// true, the message may have been stored, or may still be.
func (c *Client) Send(ctx context.Context, topic string, m Message) (receipt Receipt, err error) {
	if c.telemetry != nil {
		var end func(SendOutcome)
		m.Headers, end = c.telemetry.StartSend(ctx, topic, m.Headers)
		defer func() { end(outcomeOf(receipt, err)) }()
	}
	if err := m.convertBody(c.codec); err != nil {
		return Receipt{}, err
	}
	receipt, mayRepeat, first := c.sendShared(ctx, topic, m)
	if !mayRepeat {
		return receipt, first
	}
	if receipt, _, err = c.sendShared(ctx, topic, m); err != nil && !isOutcomeKnown(first) {
		return Receipt{}, first // The former topic may have stored the record.
	}
	return receipt, err
}

func (c *Client) openSharedProducer(topic string) (*Producer, error) {
	return c.NewProducer(context.Background(), topic, &ProducerOptions{Linger: NoLinger, isShared: true})
}

// sendShared makes one attempt. If the producer turns out to be unusable, it also reports whether a new one can send
// the message without duplicating it.
func (c *Client) sendShared(ctx context.Context, topic string, m Message) (_ Receipt, mayRepeat bool, _ error) {
	shared, err := c.senders.acquire(ctx, topic)
	if err != nil {
		return Receipt{}, false, sendError(err, topic, true)
	}
	defer c.senders.release(shared)
	p := shared.endpoint
	var receipt Receipt
	result, err := p.Send(ctx, m)
	isAccepted := err == nil
	if isAccepted {
		receipt, err = result.Wait(ctx)
	}
	failure, ok := errors.AsType[*Error](err)
	if !ok {
		return receipt, false, sendError(err, topic, !isAccepted)
	}
	topicID, stop := p.condition()
	switch {
	case stop != nil:
		mayRepeat = failure.OutcomeKnown || isTopicGone(stop)
	case !isAccepted && c.isReplaced(ctx, topic, topicID): // The limits of the former topic have rejected the message.
		mayRepeat = true
	default:
		return Receipt{}, false, failure
	}
	c.senders.retire(shared)
	return Receipt{}, mayRepeat, failure
}

// condition returns the id of the producer's topic, and the reason if the producer has stopped on its own.
func (p *Producer) condition() (topicID string, failure *Error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.topic.TopicId, p.failure
}

func (c *Client) isReplaced(ctx context.Context, topic, id string) bool {
	current, err := c.cluster.topic(ctx, topic)
	return err == nil && current.TopicId != id
}

func isTopicGone(err *Error) bool {
	return err.Reason == "TOPIC_NOT_FOUND" || err.Reason == "TOPIC_REPLACED"
}

func isOutcomeKnown(err error) bool {
	e, ok := errors.AsType[*Error](err)
	return ok && e.OutcomeKnown
}

// sendError replaces the error of an expired context with one that tells whether the record may be stored.
func sendError(err error, topic string, isOutcomeKnown bool) error {
	if err != context.DeadlineExceeded {
		return err
	}
	timeout := newError("DELIVERY_TIMEOUT", "the record for %s was not acknowledged in time", topic)
	timeout.OutcomeKnown, timeout.cause = isOutcomeKnown, err
	return timeout
}
