"""Subscriptions of the broker in memory, by name."""

from __future__ import annotations

from typing import Any

from quorumq import methods
from quorumq.testing.backlog import QueueRow
from quorumq.testing.catalog import Answer, MemoryCatalog
from quorumq.testing.letters import dead_letter
from quorumq.testing.queue import MemoryQueue
from quorumq.testing.refusing import check_subscription
from quorumq.testing.stream import MemoryStream
from quorumq.testing.subscription import MemorySubscription
from quorumq.testing.tables import BrokerRefusal, MemoryClock
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import messaging_pb2

# Their defaults, by kind. What is not here is not served.
_SETTINGS: dict[int, dict[str, int | str]] = {
    pb.SUBSCRIPTION_KIND_STREAM: {
        "revoke_timeout_ms": 10_000,
        "retry_delay_ms": 1_000,
        "retry_delay_ms_max": 60_000,
    },
    pb.SUBSCRIPTION_KIND_QUEUE: {
        "lease_ms": 0,
        "failed_attempts_max": 0,
        "retry_delay_ms": 1_000,
        "retry_delay_ms_max": 60_000,
        "dead_letter_topic": "",
        "ordered_by_key": False,
        "subject_filter": "",
    },
}
_LETTER_SETTINGS = "failed_attempts_max", "dead_letter_topic"  # Both kinds have them.
_FAILED_ATTEMPTS_MAX = 20  # with a dead-letter topic


class MemorySubscriptions:
    def __init__(self, clock: MemoryClock, catalog: MemoryCatalog) -> None:
        self._clock = clock
        self._catalog = catalog
        self._known: dict[tuple[str, str], MemorySubscription] = {}  # by topic_id and name
        self.answers = [
            Answer(methods.CREATE_SUBSCRIPTION, self._create),
            Answer(methods.LIST_SUBSCRIPTIONS, self._list),
        ]

    def find(self, request: Any, name: str = "") -> MemorySubscription:
        """`request` names it, or its topic alone if there is a `name`."""
        topic = self._catalog.topic(request.topic, getattr(request, "topic_id", ""))
        name = name or request.subscription
        subscription = self._known.get((topic.info.topic_id, name))
        if subscription is None:
            message = f"{request.topic} has no subscription {name}"
            raise BrokerRefusal("SUBSCRIPTION_NOT_FOUND", message)
        subscription.expire()
        return subscription

    def queue(self, request: Any) -> MemoryQueue:
        subscription = self.find(request)
        if not isinstance(subscription, MemoryQueue):
            raise BrokerRefusal("BAD_REQUEST", f"{request.subscription} is of kind STREAM")
        return subscription

    def stream(self, request: Any) -> MemoryStream:
        subscription = self.find(request)
        if not isinstance(subscription, MemoryStream):
            raise BrokerRefusal("BAD_REQUEST", f"{request.subscription} is of kind QUEUE")
        return subscription

    async def _create(self, request: Any, _call: object) -> pb.CreateSubscriptionResponse:
        check_subscription(request)
        topic = self._catalog.topic(request.topic)
        config = _with_defaults(request.config)
        info = pb.SubscriptionInfo(
            name=request.name,
            subscription_id=f"subscription-{self._clock.new_id()}",
            topic=topic.info.name,
            topic_id=topic.info.topic_id,
            config=config,
        )
        starts = [partition.find(request.start) for partition in topic.partitions]
        made: MemorySubscription
        if config.kind == pb.SUBSCRIPTION_KIND_STREAM:
            made = MemoryStream(info, topic.partitions, starts, self._clock, self._dead_letter)
        else:
            made = MemoryQueue(info, topic.partitions, starts, self._clock, self._dead_letter)
        known = self._known.setdefault((info.topic_id, info.name), made).info
        if request.keep_existing:
            lacks_order = config.ordered_by_key and not known.config.ordered_by_key
            differs = known.config.kind != config.kind or lacks_order
        else:
            differs = known.config != config
        if differs:
            raise BrokerRefusal("ALREADY_EXISTS", f"{request.name} has other settings")
        return pb.CreateSubscriptionResponse(subscription=known, already_existed=known is not info)

    async def _list(self, request: Any, _call: object) -> pb.ListSubscriptionsResponse:
        wanted = self._catalog.topic(request.topic).info.name if request.topic else ""
        infos = [one.info for one in self._known.values() if wanted in ("", one.info.topic)]
        return pb.ListSubscriptionsResponse(subscriptions=infos)

    def _dead_letter(
        self,
        queue: MemorySubscription,
        place: tuple[int, int],
        row: QueueRow,
        letter: messaging_pb2.DeadLetter,
    ) -> None:
        """If the subscription names no dead-letter topic, the record is dropped."""
        if not queue.info.config.dead_letter_topic:
            return
        record = queue.partitions[place[0]].rows[place[1]].record
        self._catalog.store_letter(
            dead_letter(record, place, row, letter, queue.info),
            topic=queue.info.config.dead_letter_topic,
            source=place[0],
        )


def _with_defaults(wanted: pb.SubscriptionConfig) -> pb.SubscriptionConfig:
    """Raises BrokerRefusal for what would be ignored."""
    settings = _SETTINGS.get(wanted.kind, {})
    for field, value in wanted.ListFields():
        if value and field.name not in ("kind", *settings, *_LETTER_SETTINGS):
            message = f"the broker in memory does not serve {field.name}"
            raise BrokerRefusal("FEATURE_NOT_ENABLED", message)
    config = pb.SubscriptionConfig(**settings)  # type: ignore[arg-type]
    if wanted.dead_letter_topic:
        config.failed_attempts_max = _FAILED_ATTEMPTS_MAX
    elif wanted.kind == pb.SUBSCRIPTION_KIND_STREAM:
        if wanted.failed_attempts_max:
            raise BrokerRefusal("BAD_CONFIG", "failed_attempts_max: needs a dead_letter_topic")
        has_delay = wanted.HasField("retry_delay_ms")
        config.retry_delay_ms_max = (wanted if has_delay else config).retry_delay_ms
    config.MergeFrom(wanted)
    return config
