"""Defines what the parts of a queue's leader have in common."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from node.delivery.queue.leader.consumer_table import ConsumerTable
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.isolation import SuspectIsolation
from node.delivery.queue.scheduling.scheduler import LeaseScheduler
from node.partition.queues.queue import Queue
from node.store.metadata.topics.subscription_settings import QueueSettings


class QueueContext(NamedTuple):
    queue: Queue  # the replicated state, which the leader only reads
    reader: BatchReader
    settings: Callable[[], QueueSettings]  # returns the current settings
    wake: Callable[[], None]  # requests a QueueUpdate
    consumers: ConsumerTable
    isolation: SuspectIsolation
    scheduler: LeaseScheduler


class LeaderPart:
    """Gives a part of a queue's leader the shared context as its own attributes."""

    def __init__(self, context: QueueContext) -> None:
        self._queue = context.queue
        self._store = context.reader.store
        self._settings = context.settings
        self._wake = context.wake
        self._consumers = context.consumers
        self._isolation = context.isolation
        self._scheduler = context.scheduler
