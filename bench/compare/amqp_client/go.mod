module quorumq.io/bench/amqp-client

go 1.26.0

require github.com/rabbitmq/amqp091-go v1.17.0

require github.com/Azure/go-amqp v1.7.0
