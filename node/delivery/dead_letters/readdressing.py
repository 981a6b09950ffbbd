"""Gives a record that moves to another queue the routing key of that queue.

A client that publishes a message again, as Celery does for a retry, uses the exchange and the
routing key of its delivery. If these still led to the former queue, the retry would wait where no
worker is, or be lost. Other routing keys stay, because consumers choose their handlers by them.
"""

from __future__ import annotations

from node.base.records.headers import exchange_of, remove_route
from node.store.metadata.topics.model import QUEUE_SUBSCRIPTION
from node.store.metadata.topics.names import escape
from quorumq.v1.records_pb2 import Record

_CELERY_HEADERS = frozenset(("task", "id", "retries"))


def readdressed(data: bytes, former_topic: str, former_subscription: str, queue: str) -> bytes:
    """Returns a record as if it had been sent to `queue`, if its route only named its former one.
    That holds for any Celery task, whose worker finds the function by a header."""
    record = Record.FromString(data)
    is_task = _CELERY_HEADERS.issubset(header.name for header in record.headers)
    if not (is_task or _names_queue(record, former_topic, former_subscription)):
        return data
    remove_route(record)
    record.subject = queue
    return record.SerializeToString()


def _names_queue(record: Record, topic: str, subscription: str) -> bool:
    """Returns whether the record came through the default exchange, with its queue as the key."""
    if subscription != QUEUE_SUBSCRIPTION or not record.subject or exchange_of(record):
        return False
    return escape(record.subject) == topic.partition("/")[2]
