"""Runs steps on one broker and reports what its clients can observe."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Any, NamedTuple
from uuid import uuid4

from tests.amqp.parity.wire import ProbeConnection, ReceivedMethod

# Channels 1 and 2 belong to the first connection, and 3 and 4 to the second.
CHANNELS = (1, 2, 3, 4)
# `@` stands for a prefix that is unique to a run. Only the first connection owns exclusive queues.
QUEUES = ("@q0", "@q1", "@q2", "@own", "@dead0", "@dead1")
EXCHANGES = ("@x0", "@x1", "@x2", "@dlx", "@unbound")
CLOSE = {"reply_code": 200, "reply_text": "", "class_id": 0, "method_id": 0}
_BARRIER = {"consumer_tag": "barrier"}


class MethodCall(NamedTuple):
    channel: int
    name: str
    fields: dict[str, Any]

    def __repr__(self) -> str:
        fields = "".join(f", {key}={value!r}" for key, value in self.fields.items())
        return f"call({self.channel}, {self.name!r}{fields})"


def call(channel: int, name: str, **fields: object) -> MethodCall:
    return MethodCall(channel, name, fields)


def _replaced(value: Any, old: str, new: str) -> Any:
    match value:
        case str():
            return value.replace(old, new)
        case dict():
            return {key: _replaced(each, old, new) for key, each in value.items()}
        case list():
            return [_replaced(each, old, new) for each in value]
        case datetime():
            return value if old == "@" else "a time"  # Only a received time varies.
    return value


class AmqpProbe:
    """Holds two connections, and reopens whatever the broker closes.

    `events` has the methods received since the step began, by channel and name, because the
    protocol does not order, for example, a confirm and a delivery. Its key `queues` has the
    message and consumer count of each queue that exists.
    """

    def __init__(self, addresses: Sequence[str]) -> None:
        self._addresses, self._prefix = addresses, f"p{uuid4().hex[:10]}-"
        self._connections = [ProbeConnection(address) for address in addresses]
        self._confirmed: dict[int, set[int]] = {channel: set() for channel in CHANNELS}
        self._declared: dict[str, int] = {}  # Each queue has a channel for counting.
        self.events: dict[str, Any] = {}

    def close(self) -> None:
        for queue in self._declared:
            self._call(call(1, "Queue.Delete", queue=queue))
        for exchange in EXCHANGES:
            self._call(call(1, "Exchange.Delete", exchange=exchange))
        for connection in self._connections:
            connection.call(0, "Connection.Close", CLOSE)

    def run(self, step: Sequence[MethodCall]) -> None:
        """Makes the calls of a step without waiting for their effects in between."""
        self.events = {}
        connection = self._connection(step[0].channel)
        for channel, name, fields in step:
            if name == "Queue.Declare" and fields["queue"] in QUEUES:
                self._declared.setdefault(fields["queue"], 10 + len(self._declared))
            number = 0 if name.startswith("Connection.") else channel
            connection.call(number, name, _replaced(fields, "@", self._prefix))
        self._flush(step[0].channel)

    def observe(self) -> dict[str, Any]:
        """Adds what has happened since the last call to `events`, and returns a copy."""
        self.events["queues"] = self._counts()
        for channel in CHANNELS:
            self._flush(channel)
        return {key: value.copy() for key, value in sorted(self.events.items())}

    def _connection(self, channel: int) -> ProbeConnection:
        index = int(channel in CHANNELS[2:])
        if not self._connections[index].channels:
            self._collect(index)
            self._connections[index] = ProbeConnection(self._addresses[index])
        if channel not in self._connections[index].channels:
            self._collect(index)
            self._confirmed[channel] = set()
        self._connections[index].open_channel(channel)
        return self._connections[index]

    def _call(self, method: MethodCall) -> None:
        fields = _replaced(method.fields, "@", self._prefix)
        self._connection(method.channel).call(method.channel, method.name, fields)

    def _flush(self, channel: int) -> None:
        """Cancelling an unknown consumer is a round trip that has no effect."""
        self._call(call(channel, "Basic.Cancel", **_BARRIER))
        self._collect(int(channel in CHANNELS[2:]))

    def _counts(self) -> dict[str, tuple[int, int]]:
        connection = self._connection(1)
        for channel in self._declared.values():
            connection.open_channel(channel)
        for queue, channel in self._declared.items():
            name = queue.replace("@", self._prefix)
            connection.send(channel, "Queue.Declare", {"queue": name, "passive": True})
        connection.wait_for_any(list(self._declared.values()))
        counts = {}
        for queue, channel in self._declared.items():
            assert connection.received[channel], connection.received[0]
            ((name, fields),) = connection.received.pop(channel)
            if name == "Queue.DeclareOk":
                counts[queue] = (fields["message_count"], fields["consumer_count"])
            elif fields["reply_code"] != 404:
                counts[queue] = fields["reply_code"]
        return counts

    def _collect(self, index: int) -> None:
        received = self._connections[index].received
        for channel in (0, *CHANNELS):
            for method in received.pop(channel, []):
                if method.fields != _BARRIER:
                    self._record(channel or CHANNELS[2 * index], method)

    def _record(self, channel: int, method: ReceivedMethod) -> None:
        fields = _replaced(method.fields, self._prefix, "@")
        seen = self.events.setdefault(f"{channel} {method.name}", [])
        if method.name in ("Basic.Ack", "Basic.Nack"):
            # A broker may confirm in any order, and several messages at once.
            last = fields["delivery_tag"]
            earlier = set(range(1, last)) - self._confirmed[channel] if fields["multiple"] else ()
            self._confirmed[channel] |= {*earlier, last}
            seen[:] = sorted([*seen, *earlier, last])
            return
        if "reply_text" in fields:  # Only the name of the reply code is the same.
            fields["reply_text"] = fields["reply_text"].split(" ")[0]
        seen.append(fields)
