module quorumq.io/bench/amqp-client

go 1.27.0

require (
	github.com/Azure/go-amqp v1.7.0
	github.com/rabbitmq/amqp091-go v1.17.0
)
