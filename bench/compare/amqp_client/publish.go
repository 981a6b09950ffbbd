package main

import (
	"crypto/rand"
	"encoding/binary"
	"slices"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
)

const bodyBytes = 100

// publish fills an empty queue, and checks that it then holds every confirmed message.
func publish(channel *amqp.Channel) result {
	outcome := send(channel, "", *messages, time.Duration(*seconds*float64(time.Second)))
	expect(channel, *queue, outcome.Messages, 0)
	return outcome
}

// send publishes numbered, persistent messages until it has reached both the count and the
// duration. The clock stops at the last confirmation.
func send(channel *amqp.Channel, exchange string, count int, duration time.Duration) result {
	check(channel.Confirm(false))
	confirms := channel.NotifyPublish(make(chan amqp.Confirmation, *window))
	body := make([]byte, bodyBytes)
	rand.Read(body)
	message := amqp.Publishing{DeliveryMode: amqp.Persistent, Body: body}
	sentAt := make([]time.Duration, *window)
	var latencies []time.Duration
	began := time.Now()
	awaitConfirm := func() {
		if !(<-confirms).Ack {
			fail("message %d was not confirmed", len(latencies))
		}
		latencies = append(latencies, time.Since(began)-sentAt[len(latencies)%*window])
	}
	sent := 0
	for ; sent < max(count, 1) || time.Since(began) < duration; sent++ {
		if sent-len(latencies) == *window {
			awaitConfirm()
		}
		binary.BigEndian.PutUint64(body, uint64(sent))
		sentAt[sent%*window] = time.Since(began)
		check(channel.Publish(exchange, *queue, false, false, message))
	}
	for len(latencies) < sent {
		awaitConfirm()
	}
	elapsed := time.Since(began)
	slices.Sort(latencies)
	return result{Messages: sent, Seconds: elapsed.Seconds(), P50Ms: 1000 * latencies[sent/2].Seconds()}
}
