"""Creates confluent-kafka clients with default settings, and has the steps that tests share."""

from __future__ import annotations

from collections.abc import Iterable
from concurrent.futures import Future
from contextlib import ExitStack
from typing import Any

from confluent_kafka import Consumer, Message, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from tests.kafka.waiting import PATIENCE_S, until


def result(futures: dict[Any, Future[Any]]) -> Any:
    """Returns the result of an administrative call that names one resource."""
    (future,) = futures.values()
    return future.result(PATIENCE_S)


def receive(consumer: Consumer, count: int) -> list[Message]:
    messages: list[Message] = []

    def poll() -> int:
        messages.extend(consumer.consume(count - len(messages), 0.1))
        assert [message.error() for message in messages if message.error()] == []
        return len(messages)

    until(poll, lambda received: received == count)
    return messages


def values(messages: Iterable[Message]) -> list[bytes | None]:
    return [message.value() for message in messages]


def numbers(start: int, stop: int) -> list[bytes]:
    return [b"%d" % number for number in range(start, stop)]


class ConfluentClients(ExitStack):
    """Closes its consumers on exit. In the names of settings, underscores stand for dots."""

    def __init__(self, bootstrap: str, **settings: object) -> None:
        super().__init__()
        self._common = {"bootstrap_servers": bootstrap, **settings}
        self.admin = AdminClient(self._settings())

    def _settings(self, **own: object) -> dict[str, Any]:
        return {name.replace("_", "."): value for name, value in (self._common | own).items()}

    def producer(self, **settings: object) -> Producer:
        return Producer(self._settings(**settings))

    def consumer(self, group: str, **settings: object) -> Consumer:
        settings = {"group_id": group, "auto_offset_reset": "earliest", **settings}
        consumer = Consumer(self._settings(**settings))
        self.callback(consumer.close)
        return consumer

    def reader(self, topic: str, offset: int = 0, **settings: object) -> Consumer:
        """Returns a consumer of the first partition that joins no group."""
        consumer = self.consumer(f"{topic}-reader", enable_auto_commit=False, **settings)
        consumer.assign([TopicPartition(topic, 0, offset)])
        return consumer

    def create(self, topic: str, partitions: int = 1, config: dict[str, str] | None = None) -> None:
        result(self.admin.create_topics([NewTopic(topic, partitions, config=config or {})]))

    def send(self, topic: str, records: Iterable[dict[str, Any]], **settings: object) -> list[Any]:
        """Returns the delivery reports, all of which are successes."""
        producer, reports = self.producer(**settings), []
        for record in records:
            producer.produce(topic, on_delivery=lambda _, sent: reports.append(sent), **record)
        assert producer.flush(PATIENCE_S) == 0
        assert [report.error() for report in reports if report.error()] == []
        return reports

    def send_numbers(self, topic: str, start: int, stop: int) -> list[Any]:
        """Sends numbers, each of which is also its own key."""
        return self.send(topic, ({"key": text, "value": text} for text in numbers(start, stop)))
