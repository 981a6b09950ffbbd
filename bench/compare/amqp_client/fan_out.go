package main

import (
	"fmt"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
)

func boundQueue(number int) string {
	return fmt.Sprintf("%s-%d", *queue, number)
}

// declareBound creates a fanout exchange and its queues.
func declareBound(channel *amqp.Channel) result {
	check(channel.ExchangeDeclare(*queue, amqp.ExchangeFanout, true, false, false, false, nil))
	for number := range *queues {
		declareQueue(channel, boundQueue(number))
		check(channel.QueueBind(boundQueue(number), "", *queue, false, nil))
	}
	return result{}
}

func fanOut(channel *amqp.Channel) result {
	return send(channel, *queue, 0, time.Duration(*seconds*float64(time.Second)))
}

// checkBound fails unless every queue holds a copy of every confirmed message.
func checkBound(channel *amqp.Channel) result {
	for number := range *queues {
		expect(channel, boundQueue(number), *messages, 0)
	}
	return result{}
}

func deleteBound(channel *amqp.Channel) result {
	check(channel.ExchangeDelete(*queue, false, false))
	for number := range *queues {
		_, err := channel.QueueDelete(boundQueue(number), false, false, false)
		check(err)
	}
	return result{}
}
