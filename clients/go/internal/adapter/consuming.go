package main

import (
	"context"
	"errors"
	"io"
	"sync/atomic"

	quorumq "quorumq.io/client"
)

var (
	lastToken  atomic.Int64
	deliveries registry[int64, *quorumq.Delivery]
	handlers   registry[int64, chan *command]
)

func openReader(ctx context.Context, c *command) (any, error) {
	options := &quorumq.ReaderOptions{
		Start: c.Start.Start, Starts: map[int]quorumq.Start{}, Partitions: decode[[]int](c.Partitions),
		StopAtEnd: c.Follow != nil && !*c.Follow, MaxMessageBytes: c.MaxMessageBytes,
	}
	for partition, start := range c.Starts {
		options.Starts[partition] = start.Start
	}
	reader, err := c.client().NewReader(ctx, c.Topic, options)
	if err == nil {
		readers.put(c.Reader, reader)
	}
	return nil, err
}

func read(ctx context.Context, c *command) (any, error) {
	records := []object{}
	for record, err := range readers.get(c.Reader).All(ctx) {
		if err != nil {
			return object{"records": records, "ended": false, "error": errorJSON(err)}, nil
		}
		if records = append(records, recordJSON(record)); len(records) == c.RecordsMax {
			return object{"records": records, "ended": false}, nil
		}
	}
	return object{"records": records, "ended": true}, nil
}

func openConsumer(ctx context.Context, c *command) (any, error) {
	announce := func(event string) func(int) {
		return func(partition int) { emit(object{"event": event, "consumer": c.Consumer, "partition": partition}) }
	}
	consumer, err := c.client().NewConsumer(ctx, c.Topic, c.Subscription, &quorumq.ConsumerOptions{
		Window: explicit(c.WindowRecords, 1), Lease: explicitDuration(c.LeaseMs),
		MaxProcessing: duration(c.MaxProcessingMs), SessionTimeout: duration(c.SessionTimeoutMs),
		Priority: c.Priority, Name: c.Name, Selector: c.Selector, MaxMessageBytes: c.MaxMessageBytes,
		OnAssigned: announce("assigned"), OnRevoked: announce("revoked"),
	})
	if err == nil {
		consumers.put(c.Consumer, consumer)
	}
	return nil, err
}

func leasedJSON(d *quorumq.Delivery, token int64) object {
	deliveries.put(token, d)
	record := recordJSON(&d.Record)
	record["delivery_count"], record["failed_attempts"], record["token"] = d.DeliveryCount, d.FailedAttempts, token
	return record
}

func receive(ctx context.Context, c *command) (any, error) {
	d, err := consumers.get(c.Consumer).Receive(ctx)
	switch err {
	case nil:
		return object{"record": leasedJSON(d, lastToken.Add(1))}, nil
	case context.DeadlineExceeded, io.EOF:
		return object{"record": nil}, nil
	}
	return nil, err
}

func run(ctx context.Context, c *command) (any, error) {
	return nil, consumers.get(c.Consumer).Run(ctx, c.Concurrency, func(ctx context.Context, d *quorumq.Delivery) error {
		_, err := awaitFinish(ctx, object{"consumer": c.Consumer}, d, nil)
		return err
	})
}

// awaitFinish is the body of every handler. It announces the record, and does what handler.finish says.
func awaitFinish(ctx context.Context, event object, d *quorumq.Delivery, client *quorumq.Client) (reply any, _ error) {
	token, finished := lastToken.Add(1), make(chan *command, 1)
	handlers.put(token, finished)
	event["event"], event["record"] = "handle", leasedJSON(d, token)
	emit(event)
	select {
	case c := <-finished:
		if c.Forward != nil {
			if err := c.Forward.send(ctx, client, d); err != nil {
				return nil, err
			}
		}
		if c.Failure != nil {
			return nil, errors.New(*c.Failure)
		}
		return c.Reply.value(), nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func finishHandler(_ context.Context, c *command) (any, error) {
	handlers.get(decode[int64](c.Token)) <- c
	return nil, nil
}

func settle(ctx context.Context, c *command) (_ any, err error) {
	d := deliveries.get(decode[int64](c.Token))
	switch {
	case c.Action == "extend":
		return nil, d.Extend(explicitDuration(c.LeaseMs))
	case c.Action == "ack":
		d.Ack()
	case c.Action == "release":
		d.Release()
	case c.Action == "discard":
		err = d.Discard()
	case c.Action == "dead_letter":
		err = d.DeadLetter(c.Reason, each(c.Headers, header.convert)...)
	case c.DelayMs != nil:
		err = d.RetryAfter(duration(*c.DelayMs), c.Reason)
	default:
		d.Retry(c.Reason)
	}
	if err == nil && c.Confirm {
		err = d.Confirm(ctx)
	}
	return nil, err
}
