"""Presents a queue of the broker with its SQS attributes and tags.

They are stored in the queue's catalog object, under `STORED_AS`, as a JSON object with the members
`attributes` and `tags`. Every later release must read that. Settings that the broker enforces are
read from the topic and the subscription, because other protocols can change them there.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import orjson

from node.api.queues.calls import Queue
from node.protocols.sqs import queue_attributes
from node.protocols.sqs.errors import NOT_TEXT, SqsError
from node.protocols.sqs.queue_attributes import (
    DEFAULTS,
    FIFO_DEFAULTS,
    KEY_REUSE_DEFAULT,
    RETENTION_S_MAX,
)

STORED_AS = "sqs"
FIFO_SUFFIX = ".fifo"


class SqsQueue:
    """Parses one version of a queue once, for all the requests that use it."""

    def __init__(self, queue: Queue) -> None:
        self.queue = queue
        self.name = queue.name
        self.is_fifo = queue.name.endswith(FIFO_SUFFIX) and queue.subscription_config.ordered_by_key
        self.stored, self.tags = _decoded(queue.attributes.get(STORED_AS, b""))
        self.attributes = attributes = self._effective()
        self.delay_s = int(attributes["DelaySeconds"])
        self.visibility_s = int(attributes["VisibilityTimeout"])
        self.wait_s = int(attributes["ReceiveMessageWaitTimeSeconds"])
        self.message_bytes_max = int(attributes["MaximumMessageSize"])
        self.deduplicates_content = attributes.get("ContentBasedDeduplication") == "true"
        self.deduplicates_per_group = attributes.get("DeduplicationScope") == "messageGroup"

    def _effective(self) -> dict[str, str]:
        """Returns the writable attributes with their defaults, except RedrivePolicy."""
        queue = self.queue
        attributes = DEFAULTS | FIFO_DEFAULTS if self.is_fifo else dict(DEFAULTS)
        if lease_ms := queue.subscription_config.lease_ms:
            attributes["VisibilityTimeout"] = str(lease_ms // 1000)
        attributes |= self.stored
        attributes.pop("RedrivePolicy", None)
        if queue.owns_topic or "MessageRetentionPeriod" not in self.stored:
            retention_s = queue.topic_config.retention_ms // 1000
            attributes["MessageRetentionPeriod"] = str(retention_s or RETENTION_S_MAX)
        reuse_s = attributes.pop("KmsDataKeyReusePeriodSeconds", KEY_REUSE_DEFAULT)
        if "KmsMasterKeyId" in attributes or reuse_s != KEY_REUSE_DEFAULT:
            attributes["KmsDataKeyReusePeriodSeconds"] = reuse_s
        return attributes


def encoded(attributes: Mapping[str, str], tags: Mapping[str, str]) -> dict[str, bytes]:
    """Returns the entry of the queue's catalog object."""
    return {STORED_AS: orjson.dumps({"attributes": attributes, "tags": tags})}


def _decoded(data: bytes) -> tuple[dict[str, str], dict[str, str]]:
    """Skips what this release does not understand, so that the queue stays usable."""
    document = None
    with suppress(orjson.JSONDecodeError):
        document = orjson.loads(data)
    attributes = {}
    for name, value in _texts(document, "attributes").items():
        if name in queue_attributes.WRITABLE:
            with suppress(SqsError):
                attributes[name] = queue_attributes.normalized_value(name, value)
    return attributes, _texts(document, "tags")


def _texts(document: Any, member: str) -> dict[str, str]:
    found = document.get(member) if isinstance(document, dict) else None
    return {
        name: value
        for name, value in (found.items() if isinstance(found, dict) else ())
        if isinstance(value, str) and not NOT_TEXT.search(name + value)
    }
