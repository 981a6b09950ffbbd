"""Lists the user's clients."""

from tests.simulation.rights.protocols import (
    amqp,
    amqp10,
    grpc,
    http,
    kafka,
    mqtt,
    openwire,
    pubsub,
    redis,
    sqs,
    stomp,
)

PROTOCOLS = {
    module.__name__.rpartition(".")[2]: module
    for module in (amqp, amqp10, grpc, http, kafka, mqtt, openwire, pubsub, redis, sqs, stomp)
}
