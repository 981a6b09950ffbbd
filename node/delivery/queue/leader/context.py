"""Defines what the parts of a queue's leader have in common."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from node.partition.queues.queue import Queue
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.store.replica.store import PartitionStore


class QueueContext(NamedTuple):
    queue: Queue  # The leader only reads it.
    store: PartitionStore
    settings: Callable[[], QueueSettings]  # returns the current ones
    wake: Callable[[], None]  # requests a turn
