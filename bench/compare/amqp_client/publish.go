package main

import (
	"crypto/rand"
	"encoding/binary"
	mathrand "math/rand"
	"slices"
	"strconv"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
)

// publish fills an empty queue, and checks that it then holds every confirmed message.
func publish(channel *amqp.Channel) result {
	outcome := send(channel, "", *messages, time.Duration(*seconds*float64(time.Second)))
	expect(channel, *queue, outcome.Messages, 0)
	return outcome
}

// send publishes persistent messages.
func send(channel *amqp.Channel, exchange string, count int, duration time.Duration) result {
	check(channel.Confirm(false))
	confirms := channel.NotifyPublish(make(chan amqp.Confirmation, *window))
	transmit := func(body []byte) {
		message := amqp.Publishing{DeliveryMode: amqp.Persistent, Body: body}
		if *varied {
			vary(&message)
		}
		check(channel.Publish(exchange, *queue, false, false, message))
	}
	return pipeline(transmit, func() bool { return (<-confirms).Ack }, count, duration)
}

// vary makes one message in 50 urgent. It draws a TTL of one to two days, and the part of the body
// after its number.
func vary(message *amqp.Publishing) {
	day := (24 * time.Hour).Milliseconds()
	if mathrand.Intn(50) == 0 {
		message.Priority = 9
	}
	message.Expiration = strconv.FormatInt(day+mathrand.Int63n(day), 10)
	rand.Read(message.Body[8:])
}

// pipeline transmits numbered bodies until it has reached both the count and the duration.
// isConfirmed awaits the oldest outstanding result. The clock stops at the last one.
func pipeline(transmit func([]byte), isConfirmed func() bool, count int, duration time.Duration) result {
	body := make([]byte, *size)
	rand.Read(body)
	sentAt := make([]time.Duration, *window)
	var latencies []time.Duration
	began := time.Now()
	awaitConfirm := func() {
		if !isConfirmed() {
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
		transmit(body)
	}
	for len(latencies) < sent {
		awaitConfirm()
	}
	elapsed := time.Since(began)
	slices.Sort(latencies)
	return result{Messages: sent, Seconds: elapsed.Seconds(), P50Ms: 1000 * latencies[sent/2].Seconds()}
}
