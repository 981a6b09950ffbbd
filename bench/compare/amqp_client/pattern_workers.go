package main

import (
	"encoding/binary"
	"sync/atomic"

	amqp "github.com/rabbitmq/amqp091-go"
)

var numbersTaken atomic.Int64

// nextBody returns a body with an unused number, or nil once there were -messages of them.
func nextBody() []byte {
	number := numbersTaken.Add(1) - 1
	if number >= int64(*messages) {
		return nil
	}
	body := make([]byte, *size)
	binary.BigEndian.PutUint64(body, uint64(number))
	return body
}

// runPattern gives each worker a connection, and returns when they have completed -messages operations.
// prepare returns a worker's loop. An operation ends by adding its body to the tally, so the channels
// are idle when they are closed.
func runPattern(prepare func(*amqp.Channel) func(*tally)) result {
	completed := newTally(*messages)
	connections := make([]*amqp.Connection, *workers)
	channels := make([]*amqp.Channel, *workers)
	loops := make([]func(*tally), *workers)
	for i := range connections {
		connections[i], channels[i] = connect()
		loops[i] = prepare(channels[i])
	}
	for _, loop := range loops {
		go loop(completed)
	}
	outcome := completed.wait()
	for i, connection := range connections {
		// Without the cancel, RabbitMQ can drop the last acknowledgements of a closing channel.
		check(channels[i].Cancel(consumerTag, false))
		check(channels[i].Close())
		check(connection.Close())
	}
	return outcome
}

// A handler settles a delivery. It returns the body of the operation that this has completed, if any.
type handler func(*amqp.Channel, amqp.Delivery) []byte

// runConsumers passes each delivery of the queue to handle.
func runConsumers(isTransacted bool, handle handler) result {
	return runPattern(func(worker *amqp.Channel) func(*tally) {
		if isTransacted {
			check(worker.Tx())
		}
		deliveries := subscribe(worker, *queue, *prefetch)
		return func(completed *tally) {
			for delivery := range deliveries {
				if body := handle(worker, delivery); body != nil {
					completed.add(body)
				}
			}
		}
	})
}

// runSteps calls the step that prepare returns for a worker, each time with a new body.
func runSteps(prepare func(*amqp.Channel) func([]byte) []byte) result {
	return runPattern(func(worker *amqp.Channel) func(*tally) {
		step := prepare(worker)
		return func(completed *tally) {
			for body := nextBody(); body != nil; body = nextBody() {
				completed.add(step(body))
			}
		}
	})
}

func subscribe(channel *amqp.Channel, name string, prefetchCount int) <-chan amqp.Delivery {
	check(channel.Qos(prefetchCount, 0, false))
	deliveries, err := channel.Consume(name, consumerTag, false, false, false, false, nil)
	check(err)
	return deliveries
}

func persistent(body []byte) amqp.Publishing {
	return amqp.Publishing{DeliveryMode: amqp.Persistent, Body: body}
}
