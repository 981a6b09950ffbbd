package main

import (
	"context"
	"errors"
	"runtime"
	"time"

	quorumq "quorumq.io/client"
)

func (c *command) benchMessage() quorumq.Message {
	return quorumq.Message{Value: make([]byte, c.ValueBytes)}
}

func benchProduce(ctx context.Context, c *command) (any, error) {
	return c.produceRepeatedly(ctx, c.benchMessage())
}

func benchProduceValues(ctx context.Context, c *command) (any, error) {
	return c.produceRepeatedly(ctx, quorumq.Message{Body: bodyTypes[c.Type].sample(c.ValueBytes)})
}

func benchHandle(ctx context.Context, c *command) (any, error) {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	runner, left, began := &quorumq.Runner{Client: c.client()}, decode[int](c.Records), time.Now()
	spec := handlerSpec{Topic: c.Topic, Subscription: c.Subscription}
	bodyTypes[c.Type].register(runner, spec, func(context.Context, any, *quorumq.Delivery) (any, error) {
		if left--; left == 0 {
			stop()
		}
		return nil, nil
	})
	err := runner.Run(ctx)
	return object{"seconds": time.Since(began).Seconds()}, err
}

func (c *command) produceRepeatedly(ctx context.Context, message quorumq.Message) (any, error) {
	producer, began := producers.get(c.Producer), time.Now()
	for range decode[int](c.Records) {
		if _, err := producer.Send(ctx, message); err != nil {
			return nil, err
		}
	}
	err := producer.Flush(ctx)
	return object{"seconds": time.Since(began).Seconds()}, err
}

func benchLatency(ctx context.Context, c *command) (any, error) {
	producer, message := producers.get(c.Producer), c.benchMessage()
	latencies := make([]float64, decode[int](c.Records))
	for i := range latencies {
		began := time.Now()
		if _, err := producer.SendAndWait(ctx, message); err != nil {
			return nil, err
		}
		latencies[i] = 1000 * time.Since(began).Seconds()
	}
	return object{"latencies_ms": latencies}, nil
}

func benchDrain(ctx context.Context, c *command) (_ any, err error) {
	consumer, began := consumers.get(c.Consumer), time.Now()
	var last *quorumq.Delivery
	for range decode[int](c.Records) {
		if last, err = consumer.Receive(ctx); err != nil {
			return nil, err
		}
		last.Ack()
	}
	err = last.Confirm(ctx)
	return object{"seconds": time.Since(began).Seconds()}, err
}

func benchFill(_ context.Context, c *command) (any, error) {
	producer, message := producers.get(c.Producer), c.benchMessage()
	for records := 0; ; records++ {
		if _, err := producer.TrySend(message); errors.Is(err, quorumq.ErrResourceExhausted) {
			return object{"records": records}, nil
		} else if err != nil {
			return nil, err
		}
	}
}

func benchMemory(context.Context, *command) (any, error) {
	runtime.GC()
	runtime.GC() // Pools keep their contents for one more cycle.
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return object{"bytes": stats.HeapAlloc + stats.StackInuse}, nil
}
