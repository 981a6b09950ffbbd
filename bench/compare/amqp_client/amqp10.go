package main

import (
	"context"
	"time"

	amqp10 "github.com/Azure/go-amqp"
	amqp "github.com/rabbitmq/amqp091-go"
)

var background = context.Background()

func connect10() (*amqp10.Conn, *amqp10.Session) {
	connection, err := amqp10.Dial(background, *url, nil)
	check(err)
	session, err := connection.NewSession(background, nil)
	check(err)
	return connection, session
}

// publish10 is publish over AMQP 1.0. The channel only checks the queue.
func publish10(channel *amqp.Channel) result {
	connection, session := connect10()
	sender, err := session.NewSender(background, "/queues/"+*queue, nil)
	check(err)
	duration := time.Duration(*seconds * float64(time.Second))
	limit, cancel := context.WithTimeout(background, duration+10*patience)
	defer cancel()
	receipts := make(chan amqp10.SendReceipt, *window)
	transmit := func(body []byte) {
		message := amqp10.Message{Header: &amqp10.MessageHeader{Durable: true}, Data: [][]byte{body}}
		receipt, err := sender.SendWithReceipt(limit, &message, nil)
		check(err)
		receipts <- receipt
	}
	isAccepted := func() bool {
		receipt := <-receipts
		state, err := receipt.Wait(limit)
		check(err)
		_, accepted := state.(*amqp10.StateAccepted)
		return accepted
	}
	outcome := pipeline(transmit, isAccepted, *messages, duration)
	check(connection.Close())
	expect(channel, *queue, outcome.Messages, 0)
	return outcome
}

// consume10 is consume over AMQP 1.0, with one receiver that accepts each message individually.
func consume10(channel *amqp.Channel) result {
	connection, session := connect10()
	options := amqp10.ReceiverOptions{Credit: int32(*prefetch)}
	receiver, err := session.NewReceiver(background, "/queues/"+*queue, &options)
	check(err)
	received := newTally(*messages)
	go func() {
		for range *messages {
			message, err := receiver.Receive(background, nil)
			check(err)
			check(receiver.AcceptMessage(background, message))
			received.add(message.GetData())
		}
	}()
	outcome := received.wait()
	check(receiver.Close(background))
	check(connection.Close())
	expect(channel, *queue, 0, 0)
	return outcome
}
