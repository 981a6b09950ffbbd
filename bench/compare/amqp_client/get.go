package main

import amqp "github.com/rabbitmq/amqp091-go"

// get drains a backlog with basic.get, and acknowledges each message before it asks for the next.
func get(channel *amqp.Channel) result {
	received := newTally(*messages)
	connection, worker := connect()
	for count := range *messages + 1 {
		delivery, found, err := worker.Get(*queue, false)
		check(err)
		if found != (count < *messages) {
			fail("basic.get number %d of a backlog of %d: found is %t", count+1, *messages, found)
		}
		if found {
			check(delivery.Ack(false))
			received.add(delivery.Body)
		}
	}
	check(connection.Close())
	expect(channel, *queue, 0, 0)
	return received.wait()
}

// peek takes one message and returns it to the queue.
func peek(channel *amqp.Channel) result {
	delivery, found, err := channel.Get(*queue, false)
	check(err)
	if !found {
		fail("basic.get found no message")
	}
	check(delivery.Reject(true))
	return result{Messages: 1}
}
