package main

import (
	"encoding/binary"
	"sync"
	"sync/atomic"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
)

const consumerTag = "worker"

// tally checks that each message of a backlog arrives once. It times the middle 80%, which
// excludes the workers' start and their uneven finish.
type tally struct {
	seen         []atomic.Bool
	count        atomic.Int64
	first, last  int64
	began, ended time.Time
	pending      sync.WaitGroup
}

func newTally(total int) *tally {
	t := &tally{seen: make([]atomic.Bool, total), first: int64(max(1, total/10))}
	t.last = int64(total) - t.first
	t.pending.Add(total)
	return t
}

func (t *tally) add(body []byte) {
	if len(body) != *size {
		fail("a body has %d bytes", len(body))
	}
	number := binary.BigEndian.Uint64(body)
	if number >= uint64(len(t.seen)) || t.seen[number].Swap(true) {
		fail("message %d was delivered twice or never sent", number)
	}
	switch t.count.Add(1) {
	case t.first:
		t.began = time.Now()
	case t.last:
		t.ended = time.Now()
	}
	t.pending.Done()
}

// wait returns when all messages have arrived, and fails if the deliveries stop before that.
func (t *tally) wait() result {
	done := make(chan struct{})
	go func() {
		t.pending.Wait()
		close(done)
	}()
	for before := int64(0); ; before = t.count.Load() {
		select {
		case <-done:
			return result{Messages: int(t.last - t.first), Seconds: t.ended.Sub(t.began).Seconds()}
		case <-time.After(patience):
			if t.count.Load() == before {
				fail("only %d of %d messages were delivered", before, len(t.seen))
			}
		}
	}
}

// startWorkers gives each worker a connection, a channel and a consumer. The function that it
// returns closes them.
func startWorkers(received *tally) (stop func()) {
	connections := make([]*amqp.Connection, *workers)
	channels := make([]*amqp.Channel, *workers)
	for i := range connections {
		connections[i], channels[i] = connect()
		check(channels[i].Qos(*prefetch, 0, false))
	}
	for _, channel := range channels {
		deliveries, err := channel.Consume(*queue, consumerTag, false, false, false, false, nil)
		check(err)
		go func() {
			for delivery := range deliveries {
				number := int(delivery.DeliveryTag)
				if number%*batch == 0 || number == len(received.seen) {
					check(delivery.Ack(*batch > 1))
				}
				received.add(delivery.Body)
			}
		}()
	}
	return func() {
		for i, connection := range connections {
			// Without the cancel, RabbitMQ can drop the last acknowledgements of a closing channel.
			check(channels[i].Cancel(consumerTag, false))
			check(channels[i].Close())
			check(connection.Close())
		}
	}
}

// consume drains a backlog. A message whose acknowledgement had no effect would return to the
// queue when its worker closes.
func consume(channel *amqp.Channel) result {
	received := newTally(*messages)
	stop := startWorkers(received)
	outcome := received.wait()
	stop()
	expect(channel, *queue, 0, 0)
	return outcome
}

// hold keeps all workers connected while it sends ten messages for each of them.
func hold(channel *amqp.Channel) result {
	total := 10 * *workers
	received := newTally(total)
	stop := startWorkers(received)
	expect(channel, *queue, 0, *workers)
	send(channel, "", total, 0)
	outcome := received.wait()
	stop()
	expect(channel, *queue, 0, 0)
	return outcome
}
