"""Wraps a stomp.py connection with default settings, so that a test can wait for its frames."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import count
from queue import Empty, Queue

import stomp
from stomp.exception import NotConnectedException

PATIENCE_S = 30


class Rejected(Exception):
    """Reports an ERROR frame, or the end of the connection."""


class Peer(stomp.ConnectionListener):
    """`call` runs a method of the connection with a receipt header, and waits for the answer."""

    def __init__(self, connection, **login) -> None:
        self.connection = connection
        self._messages, self._answers, self._numbers = Queue(), Queue(), count()
        connection.set_listener("peer", self)
        connection.connect(wait=True, **login)

    def on_message(self, frame) -> None:
        self._messages.put(frame)

    def on_receipt(self, frame) -> None:
        self._answers.put(frame)

    on_error = on_receipt

    def on_disconnected(self) -> None:
        self._answers.put(None)

    def is_served(self) -> bool:
        """Returns whether the broker still answers, whatever errors it has sent."""
        with suppress(NotConnectedException, OSError):
            self.connection.begin(receipt="served")
            while answer := self._answers.get(timeout=PATIENCE_S):
                if answer.cmd == "RECEIPT":
                    return True
        return False

    def call(self, method: str, *arguments, **named):
        receipt = f"r{next(self._numbers)}"
        result = getattr(self.connection, method)(*arguments, receipt=receipt, **named)
        answer = self._answers.get(timeout=PATIENCE_S)
        if answer is None:
            if method == "disconnect":  # stomp.py reports this before the receipt.
                return result
            raise Rejected("the connection has closed")
        if answer.cmd == "ERROR":  # RabbitMQ's has no receipt-id.
            raise Rejected(answer.headers["message"])
        assert answer.headers["receipt-id"] == receipt, answer
        return result

    def send(self, destination: str, *bodies: str | bytes, **headers) -> None:
        for body in bodies:
            self.call("send", destination, body, persistent="true", **headers)

    def subscribe(self, destination: str, ack: str = "auto", id: str = "1", **headers) -> None:
        self.call("subscribe", destination, id=id, ack=ack, **headers)

    def settle(self, method: str, message, **named) -> None:
        headers = message.headers
        if self.connection.version == "1.2":
            self.call(method, headers["ack"], **named)
        elif self.connection.version == "1.1":
            self.call(method, headers["message-id"], headers["subscription"], **named)
        else:
            self.call(method, headers["message-id"], **named)

    def take(self, number: int = 1) -> list:
        return [self._messages.get(timeout=PATIENCE_S) for _ in range(number)]

    def poll(self, timeout_s: float) -> list:
        """Returns the next message, or none."""
        try:
            return [self._messages.get(timeout=timeout_s)]
        except Empty:
            return []

    def bodies(self, number: int) -> list[str]:
        return [message.body for message in self.take(number)]

    def close(self) -> None:
        self.call("disconnect")


@contextmanager
def peers(endpoints: Sequence[str]) -> Iterator[Callable[..., Peer]]:
    """Provides a function whose connections go to each `host:port` in turn."""
    opened: list[Peer] = []

    def connect(kind=stomp.Connection, **login) -> Peer:
        host, _, port = endpoints[len(opened) % len(endpoints)].rpartition(":")
        opened.append(Peer(kind([(host, int(port))]), **login))
        return opened[-1]

    try:
        yield connect
    finally:
        for peer in opened:
            with suppress(NotConnectedException, OSError):
                peer.connection.disconnect()
