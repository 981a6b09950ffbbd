// Command go-client runs RabbitMQ's AMQP 1.0 client. See programs.py for the arguments.
package main

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"strings"

	"github.com/Azure/go-amqp"
	rmq "github.com/rabbitmq/rabbitmq-amqp-go-client/pkg/rabbitmqamqp"
)

var ctx = context.Background()

func main() {
	var endpoints []rmq.Endpoint
	for node := range strings.SplitSeq(os.Args[2], ",") {
		// The library's own recovery returns only to the same node.
		options := rmq.AmqpConnOptions{RecoveryConfiguration: &rmq.RecoveryConfiguration{}}
		endpoints = append(endpoints, rmq.Endpoint{Address: "amqp://" + node, Options: &options})
	}
	environment := rmq.NewClusterEnvironmentWithStrategy(endpoints, rmq.StrategySequential)
	connection := must(environment.NewConnection(ctx))
	name := os.Args[3]
	if os.Args[1] == "failover" {
		sendNumbers(connection, name, 0, 20)
		fmt.Println("ready")
		must(fmt.Scanln())
		connection = must(environment.NewConnection(ctx))
		sendNumbers(connection, name, 20, 40)
		printAll(connection, name)
	} else {
		topology(connection, name)
		outcomes(connection, name)
		requests(connection, name)
		stream(connection, name+"-log")
	}
	check(connection.Close(ctx))
}

func topology(connection *rmq.AmqpConnection, name string) {
	management := connection.Management()
	queue := must(management.DeclareQueue(ctx, &rmq.QuorumQueueSpecification{Name: name}))
	expect(3, len(queue.Members()))
	must(management.DeclareExchange(ctx, &rmq.TopicExchangeSpecification{Name: name}))
	binding := must(management.Bind(ctx, &rmq.ExchangeToQueueBindingSpecification{
		SourceExchange: name, DestinationQueue: name, BindingKey: "a b.#",
	}))
	publisher := must(connection.NewPublisher(ctx, &rmq.ExchangeAddress{Exchange: name, Key: "a b.c"}, nil))
	send[*rmq.StateAccepted](publisher, rmq.NewMessage(nil))
	check(management.Unbind(ctx, binding))
	send[*rmq.StateReleased](publisher, rmq.NewMessage(nil))
	expect(1, must(management.PurgeQueue(ctx, name)))
	check(management.DeleteExchange(ctx, name))
	fmt.Println("topology")
}

func outcomes(connection *rmq.AmqpConnection, name string) {
	sendNumbers(connection, name, 0, 1)
	consumer := must(connection.NewConsumer(ctx, name, nil))
	check(must(consumer.Receive(ctx)).Requeue(ctx))
	check(must(consumer.Receive(ctx)).Discard(ctx, nil))
	check(consumer.Close(ctx))
	expect(0, must(connection.Management().QueueInfo(ctx, name)).MessageCount())
	fmt.Println("outcomes")
}

func requests(connection *rmq.AmqpConnection, name string) {
	// The library registers a request only after its confirmation, and loses an earlier direct reply.
	registered := make(chan struct{}, 1)
	echo := func(_ context.Context, request *amqp.Message) (*amqp.Message, error) {
		<-registered
		return amqp.NewMessage(request.GetData()), nil
	}
	must(connection.NewResponder(ctx, rmq.ResponderOptions{RequestQueue: name, Handler: echo}))
	for _, isDirect := range []bool{true, false} {
		options := rmq.RequesterOptions{RequestQueueName: name, DirectReplyTo: isDirect}
		requester := must(connection.NewRequester(ctx, &options))
		replies := must(requester.Publish(ctx, requester.Message([]byte("ping"))))
		registered <- struct{}{}
		reply := <-replies
		expect("ping", string(reply.GetData()))
	}
	fmt.Println("requests")
}

func stream(connection *rmq.AmqpConnection, name string) {
	must(connection.Management().DeclareQueue(ctx, &rmq.StreamQueueSpecification{Name: name}))
	sendNumbers(connection, name, 0, 4)
	consumer := must(connection.NewConsumer(ctx, name, &rmq.StreamConsumerOptions{
		Offset:              &rmq.OffsetFirst{},
		StreamFilterOptions: &rmq.StreamFilterOptions{Values: []string{"1", "3"}, SQL: "n > 1"},
	}))
	expect("3", string(must(consumer.Receive(ctx)).Message().GetData()))
	fmt.Println("stream")
}

func sendNumbers(connection *rmq.AmqpConnection, queue string, first, end int) {
	publisher := must(connection.NewPublisher(ctx, &rmq.QueueAddress{Queue: queue}, nil))
	for number := first; number < end; number++ {
		text := strconv.Itoa(number)
		message := rmq.NewMessageWithFilter([]byte(text), text)
		message.ApplicationProperties = map[string]any{"n": number}
		send[*rmq.StateAccepted](publisher, message)
	}
}

func printAll(connection *rmq.AmqpConnection, queue string) {
	consumer := must(connection.NewConsumer(ctx, queue, nil))
	for seen := map[string]bool{}; len(seen) < 40; {
		delivery := must(consumer.Receive(ctx))
		check(delivery.Accept(ctx))
		body := string(delivery.Message().GetData())
		seen[body] = true
		fmt.Println(body)
	}
}

func send[Outcome any](publisher *rmq.Publisher, message *amqp.Message) {
	_, matches := must(publisher.Publish(ctx, message)).Outcome.(Outcome)
	expect(true, matches)
}

func expect[T comparable](expected, actual T) {
	if expected != actual {
		panic(fmt.Sprintf("expected %v but got %v", expected, actual))
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
