"""Offers adapters the types that describe a queue, without the calls that manage one."""

from node.messaging.queues.replicated.directory import NamedQueue as Queue
from node.messaging.queues.spec import QueueChange, QueueSpec

__all__ = ["Queue", "QueueChange", "QueueSpec"]
