"""The settings of RabbitMQ 4.2, whether or not quorumq implements them, with values to draw.

A duration is either over at once or longer than any run, so that results do not depend on timing.
The generator adds the settings whose values are names, such as the dead-letter exchange.
"""

from typing import NamedTuple

HOUR_MS = 3_600_000
CLASSIC = ("classic",)
QUORUM = ("quorum",)
STREAM = ("stream",)


class Setting(NamedTuple):
    values: tuple
    queue_types: tuple[str, ...] = CLASSIC + QUORUM
    chance: float = 0.12


_ARGUMENTS_AND_POLICY_KEYS = {
    "message-ttl": Setting((0, 0, HOUR_MS, HOUR_MS + 1), chance=0.25),
    "expires": Setting((HOUR_MS, 2 * HOUR_MS + 1)),
    "max-length": Setting((0, 1, 1, 2, 3, 1000), chance=0.5),
    "max-length-bytes": Setting((0, 9, 14, 5_000_000), CLASSIC + QUORUM + STREAM, 0.2),
    "overflow": Setting(("drop-head", *["reject-publish"] * 2, "reject-publish-dlx"), chance=0.5),
    "delivery-limit": Setting((-1, 0, 1, 2, 20, 100_000), QUORUM, 0.5),
    "dead-letter-strategy": Setting(("at-most-once", *["at-least-once"] * 3), QUORUM, 0.6),
    "consumer-timeout": Setting((HOUR_MS,)),
    "max-in-memory-length": Setting((0, 1), QUORUM),
    "max-in-memory-bytes": Setting((0, 1000), QUORUM),
    "queue-mode": Setting(("default", "lazy"), CLASSIC),
    "queue-version": Setting((1, 2), CLASSIC),
    "queue-master-locator": Setting(("client-local", "min-masters"), CLASSIC),
    "queue-leader-locator": Setting(("client-local", "balanced"), CLASSIC + QUORUM + STREAM),
    "max-age": Setting(("1h", "60m", "3600s", "7D", "1M", "1Y"), STREAM, 0.5),
    "stream-max-segment-size-bytes": Setting((1_000_000, 500_000_000), STREAM),
    "stream-filter-size-bytes": Setting((16, 255), STREAM),
    "initial-cluster-size": Setting((1, 3), STREAM),
}
# These names lack their prefix `x-`.
QUEUE_ARGUMENTS = _ARGUMENTS_AND_POLICY_KEYS | {
    "max-priority": Setting((0, 1, 5, 10, 255), CLASSIC, 0.25),
    "single-active-consumer": Setting((True, False)),
    "quorum-initial-group-size": Setting((1, 3), QUORUM),
    "quorum-target-group-size": Setting((1, 3), QUORUM),
    "application-defined": Setting(("", "text", 7, True), CLASSIC + QUORUM + STREAM),
}
POLICY_KEYS = _ARGUMENTS_AND_POLICY_KEYS | {"target-group-size": Setting((1, 3), QUORUM)}
OPERATOR_POLICY_KEYS = (
    *("expires", "message-ttl", "max-length", "max-length-bytes", "overflow", "delivery-limit"),
    *("max-in-memory-length", "max-in-memory-bytes", "queue-version", "target-group-size"),
)
QUEUE_APPLY_TO = ("queues", "classic_queues", "quorum_queues", "streams")
EXCHANGE_TYPES = ("direct", "fanout", "topic", "headers")
PLUGIN_EXCHANGE_TYPES = ("x-consistent-hash", "x-delayed-message")

ROUTING_KEYS = ("a", "a.b", "")
TOPIC_PATTERNS = ("#", "#", "*", "a.*", "a.#", "#.b")
HEADER_MATCHES = ("all", "any", "all-with-x", "any-with-x")
HEADERS = {"colour": ("red", "blue", ""), "size": (1, 2), "x-region": ("eu", "us")}
# A binding can also ask for what only the broker or another protocol adds to a message.
BINDING_HEADERS = HEADERS | {"x-first-death-reason": ("rejected", "expired"), "subject": ("a",)}
STREAM_FILTER_VALUES = ("red", "blue")
PROPERTIES = {
    "message_id": ("", "id-1", "id-2"),
    "correlation_id": ("", "request-1"),
    "content_type": ("", "text/plain"),
    "content_encoding": ("", "identity"),
    "reply_to": ("", "replies"),
    "type": ("", "order"),
    "app_id": ("", "shop"),
    "subject": ("", "a"),
    "group_id": ("", "group-1", "group-2"),
    "priority": (0, 1, 4, 9),
    "ttl_ms": (0, HOUR_MS),
    "timestamp_s": (1_700_000_000,),
}
CONSUMER_ARGUMENTS = {"x-priority": (-1, 0, 5), "x-consumer-timeout": (HOUR_MS,)}
STREAM_CONSUMER_ARGUMENTS = {
    "x-stream-offset": ("first", "first", "next", 0, 1, "1h"),
    "x-stream-filter": STREAM_FILTER_VALUES,
    "x-stream-match-unfiltered": (True, False),
}
# "release" returns a message as untried and "fail" as a failed attempt, in a protocol that has
# both. "commit" and "rollback" acknowledge it in a transaction. "hold" leaves it unsettled.
OUTCOMES = ("ack", "reject", "release", "fail", "commit", "rollback", "hold")
