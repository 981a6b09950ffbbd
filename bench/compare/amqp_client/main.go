// Command amqp-client generates the load of the AMQP benchmarks with RabbitMQ's Go client,
// and with go-amqp for AMQP 1.0.
//
// Each invocation runs one command on one queue, verifies the outcome and prints a JSON object.
package main

import (
	"encoding/json"
	"flag"
	"fmt"
	"maps"
	"os"
	"syscall"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
)

// patience bounds every wait for the broker.
const patience = 60 * time.Second

var (
	url      = flag.String("url", "", "URL of the node")
	queue    = flag.String("queue", "", "name of the queue, or of the exchange of a fan-out")
	queues   = flag.Int("queues", 0, "declare-bound, check-bound, delete-bound: number of queues")
	seconds  = flag.Float64("seconds", 0, "publish: duration, instead of -messages")
	messages = flag.Int("messages", 0, "publish, consume, get: number of messages")
	window   = flag.Int("window", 1, "publish: maximum number of unconfirmed messages")
	workers  = flag.Int("workers", 1, "consume, hold: number of connections")
	prefetch = flag.Int("prefetch", 1, "consume, hold: prefetch count of each consumer")
	size     = flag.Int("bytes", 100, "size of a body, at least 8")
	varied   = flag.Bool("varied", false, "publish: give each message its own body, priority and TTL")
	batch    = flag.Int("batch", 1, "consume with one worker: messages per acknowledgement")
	kind     = flag.String("kind", "", "declare: a name in queueKinds")
	other    = flag.String("other", "", "name of the queue for dead letters or forwarded messages")
)

// result describes the timed part of a command. CPUSeconds covers the whole process.
type result struct {
	Messages   int     `json:"messages"`
	Seconds    float64 `json:"seconds"`
	P50Ms      float64 `json:"p50_ms"`
	CPUSeconds float64 `json:"cpu_s"`
}

var commands = map[string]func(*amqp.Channel) result{
	"declare": declare,
	"publish": publish,
	"consume": consume,
	"get":     get,
	"peek":    peek,
	"count":   countReady,
	"hold":    hold,
	"delete":  remove,

	"declare-bound": declareBound,
	"fan-out":       fanOut,
	"check-bound":   checkBound,
	"delete-bound":  deleteBound,

	"publish-1.0": publish10,
	"consume-1.0": consume10,

	"requeue":        requeue,
	"requeue-some":   requeueSome,
	"dead-letter":    deadLetter,
	"commit-ack":     commitAck,
	"commit-forward": commitForward,
	"declare-each":   declareAndPublish,
	"get-and-count":  getAndCount,
	"request":        request,
	"reopen":         reopen,
}

func main() {
	flag.Parse()
	command := commands[flag.Arg(0)]
	if command == nil || *url == "" || *queue == "" {
		fail("usage: amqp-client -url URL -queue NAME [FLAG...] COMMAND")
	}
	connection, channel := connect()
	outcome := command(channel)
	check(connection.Close())
	var usage syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	outcome.CPUSeconds = time.Duration(usage.Utime.Nano() + usage.Stime.Nano()).Seconds()
	check(json.NewEncoder(os.Stdout).Encode(outcome))
}

// connect opens a connection with one channel. The program fails if the broker closes either.
func connect() (*amqp.Connection, *amqp.Channel) {
	connection, err := amqp.Dial(*url)
	check(err)
	channel, err := connection.Channel()
	check(err)
	closed := channel.NotifyClose(make(chan *amqp.Error, 1))
	go func() {
		if reason := <-closed; reason != nil {
			fail("the channel was closed: %v", reason)
		}
	}()
	return connection, channel
}

func declare(channel *amqp.Channel) result {
	declareQueue(channel, *queue)
	return result{}
}

func declareQueue(channel *amqp.Channel, name string) {
	arguments := amqp.Table{
		"x-queue-type":                "quorum",
		"x-quorum-initial-group-size": 3,
		"x-queue-leader-locator":      "client-local",
	}
	maps.Copy(arguments, queueKinds()[*kind])
	_, err := channel.QueueDeclare(name, true, false, false, false, arguments)
	check(err)
}

// queueKinds returns the arguments that each kind of queue adds to those of a quorum queue.
func queueKinds() map[string]amqp.Table {
	return map[string]amqp.Table{
		"limited":       {"x-delivery-limit": 5, "x-message-ttl": time.Hour.Milliseconds()},
		"unlimited":     {"x-delivery-limit": -1},
		"short":         {"x-max-length": 2000},
		"single-active": {"x-single-active-consumer": true},
		// RabbitMQ's default strategy can lose a dead letter, and this one requires that overflow.
		"dead-lettered": {
			"x-dead-letter-exchange":    "",
			"x-dead-letter-routing-key": *other,
			"x-dead-letter-strategy":    "at-least-once",
			"x-overflow":                "reject-publish",
		},
	}
}

func remove(channel *amqp.Channel) result {
	_, err := channel.QueueDelete(*queue, false, false, false)
	check(err)
	return result{}
}

func countReady(channel *amqp.Channel) result {
	state, err := channel.QueueDeclarePassive(*queue, true, false, false, false, nil)
	check(err)
	return result{Messages: state.Messages}
}

// expect waits until the broker reports exactly these counts for the queue.
func expect(channel *amqp.Channel, name string, ready, consumers int) {
	for deadline := time.Now().Add(patience); ; time.Sleep(20 * time.Millisecond) {
		state, err := channel.QueueDeclarePassive(name, true, false, false, false, nil)
		check(err)
		if state.Messages == ready && state.Consumers == consumers {
			return
		}
		if time.Now().After(deadline) {
			fail("the queue has %d messages and %d consumers, expected %d and %d",
				state.Messages, state.Consumers, ready, consumers)
		}
	}
}

func check(err error) {
	if err != nil {
		fail("%v", err)
	}
}

func fail(format string, values ...any) {
	fmt.Fprintf(os.Stderr, format+"\n", values...)
	os.Exit(1)
}
