package main

import (
	"context"

	quorumq "quorumq.io/client"
)

func openProducer(ctx context.Context, c *command) (any, error) {
	compression, ok := map[string]quorumq.Compression{"": quorumq.NoCompression, "zstd": quorumq.Zstd}[c.Compression]
	if !ok {
		compression = -1
	}
	producer, err := c.client().NewProducer(ctx, c.Topic, &quorumq.ProducerOptions{
		Name: c.Name, Linger: explicitDuration(c.LingerMs), BatchBytes: explicit(c.BatchBytesMax, 1),
		MaxInFlight: explicit(c.InFlightMax, 1), BufferBytes: explicit(c.BufferBytesMax, 1),
		Compression: compression, DeliveryTimeout: duration(c.DeliveryTimeoutMs),
	})
	if err != nil {
		return nil, err
	}
	producers.put(c.Producer, producer)
	sequences := make([]*int64, producer.Partitions())
	for partition, last := range producer.LastSequences() {
		sequences[partition] = &last
	}
	return object{"last_sequences": sequences}, nil
}

type sendOutcome struct {
	result quorumq.Result
	err    error
}

func send(ctx context.Context, c *command) (any, error) {
	producer := producers.get(c.Producer)
	outcomes := each(decode[[]outgoing](c.Records), func(record outgoing) sendOutcome {
		result, err := producer.Send(ctx, record.message())
		return sendOutcome{result, err}
	})
	if c.Wait != nil && !*c.Wait {
		return nil, nil
	}
	return object{"results": each(outcomes, func(o sendOutcome) object { return o.await(ctx) })}, nil
}

func (o sendOutcome) await(ctx context.Context) object {
	if o.err != nil {
		return object{"error": errorJSON(o.err)}
	}
	r, err := o.result.Wait(ctx)
	if err != nil {
		return object{"error": errorJSON(err)}
	}
	return receiptJSON(r)
}

func receiptJSON(r quorumq.Receipt) object {
	return object{"partition": r.Partition, "offset": r.Offset, "append_time_ms": timeJSON(r.AppendTime), "duplicate": r.Duplicate}
}
