"""Finds the arguments that RabbitMQ accepts in some place, and quorumq refuses there."""

from contextlib import closing
from uuid import uuid4

import pika
from pika.exceptions import ChannelClosedByBroker

ARGUMENTS = {
    "x-expires": 10**7,
    "x-message-ttl": 9,
    "x-max-length": 9,
    "x-max-length-bytes": 10**7,
    "x-max-priority": 5,
    "x-overflow": "reject-publish",
    "x-single-active-consumer": True,
    "x-dead-letter-exchange": "",
    "x-dead-letter-strategy": "at-least-once",
    "x-delivery-limit": 3,
    "x-consumer-timeout": 60_000,
    "x-consumer-disconnected-timeout": 9,
    "x-delayed-retry-type": "failed",
    "x-queue-mode": "lazy",
    "x-queue-leader-locator": "balanced",
    "x-max-age": "1h",
    "x-stream-filter-size-bytes": 32,
    "x-stream-offset": "first",
    "x-stream-filter": "a",
    "x-stream-match-unfiltered": True,
    "x-priority": 5,
    "x-cancel-on-ha-failover": True,
    "activemq.exclusive": True,
    "description": "long " * 2_000,
}
# RabbitMQ does not compare these with an existing queue, because its type ignores them.
REFUSED_REDECLARATIONS = {
    "classic": {"x-delivery-limit"},
    "exclusive": {"x-delivery-limit"},
    "quorum": {"x-max-priority"},
    "stream": {
        *("x-expires", "x-message-ttl", "x-max-length", "x-max-priority", "x-overflow"),
        *("x-single-active-consumer", "x-dead-letter-exchange", "x-dead-letter-strategy"),
        "x-delivery-limit",
    },
}


class Uses:
    """Has a method for each place in which a client can give arguments."""

    NAMES = ("declare", "redeclare", "consume", "bind", "declare_exchange")

    def __init__(self, address, kind):
        self._connection = pika.BlockingConnection(pika.URLParameters(f"amqp://{address}"))
        self._kind = kind
        self._queue = uuid4().hex
        self.redeclare(self._connection.channel(), {})

    def close(self):
        self._connection.channel().queue_delete(self._queue)
        self._connection.close()

    def accepts(self, use, arguments):
        channel = self._connection.channel()
        try:
            getattr(self, use)(channel, arguments)
        except ChannelClosedByBroker:
            return False
        channel.close()
        return True

    def declare(self, channel, arguments):
        self._declare(channel, f"{self._queue}-new", arguments)
        channel.queue_delete(f"{self._queue}-new")

    def redeclare(self, channel, arguments):
        self._declare(channel, self._queue, arguments)

    def consume(self, channel, arguments):
        channel.basic_qos(prefetch_count=1)
        channel.basic_consume(self._queue, print, arguments=arguments)

    def bind(self, channel, arguments):
        channel.queue_bind(self._queue, "amq.direct", arguments=arguments)

    def declare_exchange(self, channel, arguments):
        channel.exchange_declare(self._queue, arguments=arguments)
        channel.exchange_delete(self._queue)

    def _declare(self, channel, name, arguments):
        if self._kind == "exclusive":
            channel.queue_declare(name, exclusive=True, arguments=arguments)
        else:
            typed = {"x-queue-type": self._kind, **arguments}
            channel.queue_declare(name, durable=True, arguments=typed)


def refused_only_by(node, reference, kind):
    with (
        closing(Uses(reference, kind)) as theirs,
        closing(Uses(node, kind)) as ours,
    ):
        return {
            (use, name)
            for use in Uses.NAMES
            for name, value in ARGUMENTS.items()
            if not ours.accepts(use, {name: value}) and theirs.accepts(use, {name: value})
        }
