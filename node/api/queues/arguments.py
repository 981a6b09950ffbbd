"""Offers adapters the catalog's rules for the arguments of declarations."""

from cluster.controller.model import REPLICATION_FACTOR_MAX
from node.messaging.routing.sns.model import TOPIC_ATTRIBUTES as SNS_TOPIC_ATTRIBUTES
from node.store.metadata.routing.model import SNS_TOPIC_BYTES_MAX
from node.store.metadata.topics.delivery_limits import DELIVERY_LIMIT_MAX
from node.store.metadata.topics.queue_settings import queue_type
from node.store.metadata.topics.recorded_arguments import (
    ARGUMENTS_BYTES_MAX,
    with_recorded,
)

__all__ = [
    "ARGUMENTS_BYTES_MAX",
    "DELIVERY_LIMIT_MAX",
    "REPLICATION_FACTOR_MAX",
    "SNS_TOPIC_ATTRIBUTES",
    "SNS_TOPIC_BYTES_MAX",
    "queue_type",
    "with_recorded",
]
