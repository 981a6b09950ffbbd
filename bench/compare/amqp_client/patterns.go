package main

import (
	"encoding/binary"

	amqp "github.com/rabbitmq/amqp091-go"
)

const (
	directReplyTo = "amq.rabbitmq.reply-to"
	requeueEvery  = 20
	// helperPrefetch is that of the consumer that answers requests or receives dead letters.
	helperPrefetch = 100
)

// requeue has one message for each worker, so a worker waits for a redelivery after each nack.
func requeue(channel *amqp.Channel) result {
	send(channel, "", *workers, 0)
	outcome := runConsumers(false, func(_ *amqp.Channel, delivery amqp.Delivery) []byte {
		body := nextBody()
		if body != nil {
			check(delivery.Nack(false, true))
		}
		return body
	})
	expect(channel, *queue, *workers, 0)
	return outcome
}

// requeueSome drains a backlog, in which some messages fail at their first attempt.
func requeueSome(channel *amqp.Channel) result {
	outcome := runConsumers(false, func(_ *amqp.Channel, delivery amqp.Delivery) []byte {
		if !delivery.Redelivered && binary.BigEndian.Uint64(delivery.Body)%requeueEvery == 0 {
			check(delivery.Nack(false, true))
			return nil
		}
		check(delivery.Ack(false))
		return delivery.Body
	})
	expect(channel, *queue, 0, 0)
	return outcome
}

// deadLetter rejects each message of a backlog, and then waits for a message of the other queue.
func deadLetter(channel *amqp.Channel) result {
	letters := subscribe(channel, *other, helperPrefetch)
	outcome := runConsumers(false, func(_ *amqp.Channel, delivery amqp.Delivery) []byte {
		check(delivery.Reject(false))
		letter := <-letters
		check(letter.Ack(false))
		return letter.Body
	})
	expect(channel, *queue, 0, 0)
	return outcome
}

// commitAck acknowledges each message of a backlog in a transaction of its own.
func commitAck(channel *amqp.Channel) result {
	outcome := runConsumers(true, func(worker *amqp.Channel, delivery amqp.Delivery) []byte {
		check(delivery.Ack(false))
		check(worker.TxCommit())
		return delivery.Body
	})
	expect(channel, *queue, 0, 0)
	return outcome
}

// commitForward moves each message of a backlog to the other queue in a transaction of its own.
func commitForward(channel *amqp.Channel) result {
	outcome := runConsumers(true, func(worker *amqp.Channel, delivery amqp.Delivery) []byte {
		check(worker.Publish("", *other, false, false, persistent(delivery.Body)))
		check(delivery.Ack(false))
		check(worker.TxCommit())
		return delivery.Body
	})
	expect(channel, *queue, 0, 0)
	expect(channel, *other, *messages, 0)
	return outcome
}

// declareAndPublish declares the queue again before each confirmed message.
func declareAndPublish(channel *amqp.Channel) result {
	outcome := runSteps(func(worker *amqp.Channel) func([]byte) []byte {
		check(worker.Confirm(false))
		confirms := worker.NotifyPublish(make(chan amqp.Confirmation, 1))
		return func(body []byte) []byte {
			declareQueue(worker, *queue)
			check(worker.Publish("", *queue, false, false, persistent(body)))
			if !(<-confirms).Ack {
				fail("a message was not confirmed")
			}
			return body
		}
	})
	expect(channel, *queue, *messages, 0)
	return outcome
}

// getAndCount drains a backlog with basic.get, and reads the queue's depth after each message.
func getAndCount(channel *amqp.Channel) result {
	outcome := runSteps(func(worker *amqp.Channel) func([]byte) []byte {
		return func([]byte) []byte {
			delivery, found, err := worker.Get(*queue, false)
			check(err)
			if !found {
				fail("basic.get found no message")
			}
			check(delivery.Ack(false))
			countReady(worker)
			return delivery.Body
		}
	})
	expect(channel, *queue, 0, 0)
	return outcome
}

// request sends persistent requests through the queue, and gets the answers by direct reply-to.
func request(channel *amqp.Channel) result {
	requests := subscribe(channel, *queue, helperPrefetch)
	go func() {
		for asked := range requests {
			check(asked.Ack(false))
			check(channel.Publish("", asked.ReplyTo, false, false, amqp.Publishing{Body: asked.Body}))
		}
	}()
	return runSteps(func(worker *amqp.Channel) func([]byte) []byte {
		replies, err := worker.Consume(directReplyTo, consumerTag, true, false, false, false, nil)
		check(err)
		return func(body []byte) []byte {
			message := persistent(body)
			message.ReplyTo = directReplyTo
			check(worker.Publish("", *queue, false, false, message))
			return (<-replies).Body
		}
	})
}

// reopen starts and cancels consumers of an empty queue.
func reopen(channel *amqp.Channel) result {
	outcome := runSteps(func(worker *amqp.Channel) func([]byte) []byte {
		return func(body []byte) []byte {
			subscribe(worker, *queue, *prefetch)
			check(worker.Cancel(consumerTag, false))
			return body
		}
	})
	expect(channel, *queue, 0, 0)
	return outcome
}
