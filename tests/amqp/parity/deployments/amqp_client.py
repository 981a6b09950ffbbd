"""Plays steps through AMQP 0-9-1."""

from contextlib import closing
from datetime import UTC, datetime
from itertools import count

from tests.amqp.parity.deployments.management_client import Refused
from tests.amqp.parity.probe import CLOSE
from tests.amqp.parity.wire import ProbeConnection

_CONFIRMS = ["Basic.Ack", "Basic.Nack"]
_ENVELOPE = ("body", "exchange", "routing_key", "redelivered")


class _Channel:
    def __init__(self, connection):
        self._connection = connection
        self._number = next(one for one in count(1) if one not in connection.channels)
        self.received = connection.received[self._number] = []
        connection.open_channel(self._number)

    def call(self, name, **fields):
        self._raise_if_closed()
        self._connection.call(self._number, name, fields)
        self._raise_if_closed()

    def wait(self, names):
        self._connection.wait(self._number, names)
        self._raise_if_closed()

    def close(self):
        if not self._refusal():
            self._connection.call(self._number, "Channel.Close", CLOSE)

    def _refusal(self):
        methods = (*self.received, *self._connection.received[0])
        return next((one.fields for one in methods if one.name.endswith(".Close")), None)

    def _raise_if_closed(self):
        if close := self._refusal():
            raise Refused(close["reply_code"], close["reply_text"])


class AmqpClient:
    """Each step has a new channel, because RabbitMQ's channels remember rights and full queues."""

    def __init__(self, address, vhost, *login):
        self._connection = ProbeConnection(address, vhost, *login)

    def close(self, *, is_abrupt=False):
        if not is_abrupt:
            self._connection.call(0, "Connection.Close", CLOSE)
        self._connection.close()

    def declare_queue(self, step):
        flag = "exclusive" if step.type == "exclusive" else "durable"
        self._call("Queue.Declare", queue=step.queue, arguments=step.arguments, **{flag: True})

    def declare_exchange(self, step):
        fields = {"exchange_type": step.type, "durable": True, "arguments": step.arguments}
        self._call("Exchange.Declare", exchange=step.exchange, **fields)

    def delete_queue(self, name):
        self._call("Queue.Delete", queue=name)

    def delete_exchange(self, name):
        self._call("Exchange.Delete", exchange=name)

    def purge(self, name):
        self._call("Queue.Purge", queue=name)

    def bind(self, step, method="Bind"):
        fields = {"routing_key": step.key, "arguments": step.arguments}
        if step.destination_kind == "queue":
            fields |= {"exchange": step.exchange, "queue": step.destination}
        else:
            fields |= {"source": step.exchange, "destination": step.destination}
        self._call(f"{step.destination_kind.title()}.{method}", **fields)

    def unbind(self, step):
        self.bind(step, "Unbind")

    def publish(self, step):
        """Returns the names of the confirms and returns."""
        fields = {"exchange": step.exchange, "routing_key": step.key, "mandatory": True}
        with closing(_Channel(self._connection)) as channel:
            channel.call("Tx.Select" if step.transaction else "Confirm.Select")
            for body in step.bodies:
                channel.call("Basic.Publish", body=body, properties=_properties(step), **fields)
            if step.transaction:
                channel.call(f"Tx.{step.transaction.title()}")
            else:
                channel.wait(_CONFIRMS)
        return [one.name for one in channel.received if one.name.startswith("Basic.")]

    def consumer(self):
        return AmqpConsumer(_Channel(self._connection))

    def _call(self, name, **fields):
        with closing(_Channel(self._connection)) as channel:
            channel.call(name, **fields)


class AmqpConsumer:
    def __init__(self, channel):
        self._channel = channel
        self._held = []
        self._is_transacted = False

    def close(self):
        self._channel.close()

    def subscribe(self, step):
        self._channel.call("Basic.Qos", prefetch_count=step.prefetch)
        fields = {"queue": step.queue, "arguments": step.arguments}
        self._channel.call("Basic.Consume", consumer_tag="c", **fields)

    def fetch(self, queue, limit):
        for _ in range(limit):
            self._channel.call("Basic.Get", queue=queue)

    def pause(self):
        self._channel.call("Basic.Cancel", consumer_tag="c")

    def refill(self):
        """Settling has already made room for the next message."""

    def settle(self, outcome):
        if outcome in ("commit", "rollback"):
            self._channel.call("Tx.Select")
            self._is_transacted = True
        tag = self._held[0] if outcome == "rollback" else self._held.pop(0)
        if outcome in ("reject", "release"):
            self._channel.call("Basic.Reject", delivery_tag=tag, requeue=outcome == "release")
        elif outcome == "fail":
            self._channel.call("Basic.Nack", delivery_tag=tag, requeue=True)
        else:
            self._channel.call("Basic.Ack", delivery_tag=tag)
        if self._is_transacted:
            self._channel.call("Tx.Rollback" if outcome == "rollback" else "Tx.Commit")

    def new_messages(self):
        self._channel.call("Basic.Cancel", consumer_tag="barrier")
        deliveries = [one.fields for one in self._channel.received if "body" in one.fields]
        self._channel.received.clear()
        self._held += [one["delivery_tag"] for one in deliveries]
        return [_described(one) for one in deliveries]


def _properties(step):
    properties = {"delivery_mode": 2 if step.is_persistent else 1, "headers": step.headers or None}
    for name, value in step.properties.items():
        if name == "ttl_ms":
            properties["expiration"] = str(value)
        elif name == "timestamp_s":
            properties["timestamp"] = datetime.fromtimestamp(value, UTC)
        elif name == "type":
            properties["message_type"] = value
        elif name not in ("subject", "group_id"):
            properties[name] = value
    return properties


def _described(delivery):
    properties = delivery["properties"]
    headers = properties.pop("headers", {})
    for death in headers.get("x-death", ()):
        death["time"] = type(death["time"]).__name__
    return {name: delivery[name] for name in _ENVELOPE} | properties | {"headers": headers}
