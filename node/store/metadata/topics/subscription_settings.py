"""Validates, stores and interprets the settings of a subscription (`SubscriptionConfig`).

Unsupported settings are rejected by name, so that no client relies on one that would be ignored.

`check` validates a request, and `stored` serializes its explicit fields for the catalog.
`with_defaults` reads them back, and `queue_settings` turns them into the QueueSettings that
partition leaders use. A *declared* queue, which DeclareQueue has created, also has RabbitMQ's
settings in a nested QueueConfig, from which its QueueRules come. A stream subscription shares the
FAILURE_FIELDS and a pause with queues. Its QueueSettings give that pause and its dead-letter topic.
"""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from functools import lru_cache

from node.base.filters.cel import FILTER_BYTES_MAX, FilterError, record_filter, stored_form
from node.base.filters.selector import SelectorError, compile_selector
from node.base.records.ingest import HEADER_NAME_BYTES_MAX, SUBJECT_BYTES_MAX
from node.base.rpc.errors import RequestRefused, check_within, not_enabled
from node.base.rpc.field_masks import refuse_unknown_fields
from node.partition.queues.update import backoff_ms
from node.store.metadata.former_queues import former_queue
from node.store.metadata.topics.delivery_controls import (
    CONTROL_FIELDS,
    PAUSE_FIELDS,
    RateLimit,
    clear_unused_controls,
    control_violations,
    pause_end_ms,
    rate_limit_of,
)
from node.store.metadata.topics.delivery_limits import wide_delivery_limit
from node.store.metadata.topics.model import SUBSCRIPTIONS_MAX
from node.store.metadata.topics.names import full_name
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.queues_pb2 import (
    DEAD_LETTER_STRATEGY_AT_LEAST_ONCE,
    DEAD_LETTER_STRATEGY_AT_MOST_ONCE,
    QUEUE_OVERFLOW_REJECT_PUBLISH,
    QUEUE_OVERFLOW_REJECT_PUBLISH_DLX,
    QueueConfig,
)

REVOKE_TIMEOUT_MS = 10_000
LEASED_RECORDS_MAX = 1_000_000  # the upper bound of the setting `leased_records_max`
LEASE_MS_MIN = 1_000
_LEASE_MS_MAX = 43_200_000
_YEAR_MS = 31_536_000_000
IDLE_EXPIRY_MS_MIN = 5_000
IDLE_EXPIRY_MS_MAX = _YEAR_MS
RETRY_DELAY_MS_MAX = _YEAR_MS
RETRY_DELAY_MS_LONGEST = 60_000  # the default of `retry_delay_ms_max`

# The defaults that do not depend on other settings, by kind of subscription.
_DEFAULTS: dict[int, dict[str, int]] = {
    pb.SUBSCRIPTION_KIND_STREAM: {
        "revoke_timeout_ms": REVOKE_TIMEOUT_MS,
        "idle_expiry_ms": 0,
        "retry_delay_ms": 1_000,
    },
    pb.SUBSCRIPTION_KIND_QUEUE: {
        "idle_expiry_ms": 0,
        "lease_ms": 0,
        "retry_delay_ms": 1_000,
        "leased_records_max": 100_000,
    },
}
_MAXIMA = {
    "revoke_timeout_ms": 300_000,
    "lease_ms": _LEASE_MS_MAX,
    "failed_attempts_max": 10_000,
    "retry_delay_ms": RETRY_DELAY_MS_MAX,
    "retry_delay_ms_max": RETRY_DELAY_MS_MAX,
    "leased_records_max": LEASED_RECORDS_MAX,
    "idle_expiry_ms": IDLE_EXPIRY_MS_MAX,
    "lease_total_ms_max": _LEASE_MS_MAX,
}
_MINIMA = {
    "lease_ms": LEASE_MS_MIN,
    "lease_total_ms_max": LEASE_MS_MIN,
    "idle_expiry_ms": IDLE_EXPIRY_MS_MIN,
    "leased_records_max": 1,
}
_FAILED_ATTEMPTS_MAX = 20  # the default if there is a dead-letter topic
# An empty value turns these settings off, so every kind of subscription accepts that value.
_OFF_WHEN_EMPTY = (
    "subject_filter",
    "ordered_by_key",
    "single_active_consumer",
    "filter",
    "tenant_header",
    "dead_letter_expired",
    "accept_late_acks",
    "count_every_delivery",
    "lease_total_ms_max",
    "message_groups",
    "selector",
    *CONTROL_FIELDS,
)


FIXED_FIELDS = "kind", "ordered_by_key", "message_groups"  # These cannot be altered.
DECLARED_FIELDS = ("declared", "policy")  # Only DeclareQueue sets these.
FAILURE_FIELDS = "failed_attempts_max", "dead_letter_topic", "retry_delay_ms", "retry_delay_ms_max"


@dataclass(frozen=True, slots=True)
class TtlPeriod:
    """Holds the TTL of the messages that were appended up to a time. None means no limit."""

    until_ms: int
    ttl_ms: int | None


@dataclass(frozen=True, slots=True)
class QueueRules:
    """Holds the limits that a declaration or a policy gives to a queue. None means no limit."""

    auto_delete: bool = False
    priority_max: int = 0
    overflow: int = 0  # a QUEUE_OVERFLOW_ value
    message_ttl_ms: int | None = None
    idle_expiry_ms: int | None = None
    length_max: int | None = None
    length_bytes_max: int | None = None
    dead_letter_exchange: str | None = None
    dead_letter_routing_key: str | None = None
    dead_letter_strategy: int = 0  # a DEAD_LETTER_STRATEGY_ value
    earlier_ttls: tuple[TtlPeriod, ...] = ()  # those before `message_ttl_ms`, oldest first

    def ttl_ms_of(self, appended_ms: int) -> int | None:
        for period in self.earlier_ttls:
            if appended_ms <= period.until_ms:
                return period.ttl_ms
        return self.message_ttl_ms

    @property
    def is_at_least_once(self) -> bool:
        """Whether waiting dead letters count toward the length limit. As in RabbitMQ, the queue
        must reject publishers, since dead-lettering its excess would then make no room."""
        return (
            self.dead_letter_strategy == DEAD_LETTER_STRATEGY_AT_LEAST_ONCE
            and self.overflow == QUEUE_OVERFLOW_REJECT_PUBLISH
            and self.dead_letter_exchange is not None
        )

    @property
    def has_length_limit(self) -> bool:
        return self.length_max is not None or self.length_bytes_max is not None

    @property
    def rejects_overflow(self) -> bool:
        rejecting = QUEUE_OVERFLOW_REJECT_PUBLISH, QUEUE_OVERFLOW_REJECT_PUBLISH_DLX
        return self.overflow in rejecting and self.has_length_limit

    @property
    def drops_head(self) -> bool:
        """Whether a full queue makes room by removing the messages at its head."""
        return self.has_length_limit and not self.rejects_overflow

    @property
    def needs_rows(self) -> bool:
        """Whether the leader must track even records without attributes before it delivers them."""
        return self.message_ttl_ms is not None or self.priority_max > 0 or self.drops_head

    @property
    def is_watched(self) -> bool:
        """Whether the leader must act promptly even while the queue has no consumer."""
        return (
            self.auto_delete
            or self.has_length_limit
            or self.message_ttl_ms is not None
            or self.idle_expiry_ms is not None
            or self.dead_letter_exchange is not None
        )


@dataclass(frozen=True, slots=True)
class QueueSettings:
    """Holds the fields of a queue's `SubscriptionConfig` that partition leaders need."""

    lease_ms: int
    failed_attempts_max: int
    retry_delay_ms: int
    retry_delay_ms_max: int
    dead_letter_topic: str
    leased_records_max: int
    subject_filter: str
    ordered_by_key: bool
    single_active_consumer: bool
    filter: str
    tenant_header: str
    dead_letter_expired: bool
    accept_late_acks: bool
    count_every_delivery: bool
    lease_total_ms_max: int
    message_groups: bool
    selector: str
    idle_expiry_ms: int = 0  # of the subscription, whose use is polled
    rules: QueueRules | None = None
    is_declared: bool = False  # DeclareQueue created it, so it has rules and a strict order.
    is_quorum: bool = False  # It was declared as RabbitMQ's quorum queue.
    is_fifo: bool = False  # An SQS FIFO queue, where a delayed record blocks its key.
    ack_timeout_ms: int = 0
    high_priority_from: int = 0  # If it is set, the queue has two priorities.
    by_policy: frozenset[str] = frozenset()  # the fields of PolicySettings that a policy decides
    pause_end_ms: int = 0  # a wall time, which may have passed, or UNTIL_RESUMED
    rate: RateLimit | None = None
    former_name: str = ""  # It is set for a remnant, which only holds a deleted queue's letters.

    def is_paused(self, wall_ms: int) -> bool:
        return wall_ms < self.pause_end_ms

    @property
    def ranks_consumers(self) -> bool:
        """Whether the priorities of adapters' consumers apply. As in RabbitMQ, they choose a single
        active consumer only in a quorum queue."""
        return not self.single_active_consumer or self.is_quorum

    @property
    def admits_excess_letters(self) -> bool:
        """Whether dead letters may exceed the length limit, as in RabbitMQ's quorum queues: by one
        if their source offers them again, and without bound if a refusal would drop them."""
        rejects = self.rules is not None and self.rules.overflow == QUEUE_OVERFLOW_REJECT_PUBLISH
        return self.is_quorum and rejects

    @property
    def message_ttl_ms(self) -> int | None:
        return None if self.rules is None else self.rules.message_ttl_ms

    @property
    def delays_every_retry(self) -> bool:
        """Whether expired leases and counted releases wait too, which are the only failures that
        some protocols have."""
        return self.retry_delay_ms > 0 and "retry_delay_ms" in self.by_policy

    @property
    def keeps_dead_letters(self) -> bool:
        return self._has_exchange or bool(self.dead_letter_topic)

    @property
    def gives_up_expired(self) -> bool:
        """Whether expired records become dead letters."""
        return (self.dead_letter_expired or self._has_exchange) and not self.former_name

    @property
    def _has_exchange(self) -> bool:
        return self.rules is not None and self.rules.dead_letter_exchange is not None

    @property
    def delay_ms(self) -> int | None:
        """The TTL of a delay queue, which passes expired records to an exchange, or else None."""
        if self.rules is None or self.rules.dead_letter_exchange is None:
            return None
        return self.rules.message_ttl_ms

    @property
    def is_at_least_once(self) -> bool:
        return self.rules is not None and self.rules.is_at_least_once

    @property
    def drops_dead_letters(self) -> bool:
        """Whether the queue was told to drop the dead letters that have nowhere to go."""
        strategy = 0 if self.rules is None else self.rules.dead_letter_strategy
        return strategy == DEAD_LETTER_STRATEGY_AT_MOST_ONCE

    def retry_after_ms(self, failed_attempts: int) -> int:
        """Returns the retry delay without jitter, which doubles with each earlier failure."""
        return backoff_ms(failed_attempts, self.retry_delay_ms, self.retry_delay_ms_max)


# These fields of QueueSettings are computed. The others are copied from SubscriptionConfig by name.
_DERIVED_FIELDS = (
    "rules",
    "is_declared",
    "is_quorum",
    "is_fifo",
    "ack_timeout_ms",
    "high_priority_from",
    "by_policy",
    "pause_end_ms",
    "rate",
    "former_name",
)
_QUEUE_FIELDS = tuple(f.name for f in fields(QueueSettings) if f.name not in _DERIVED_FIELDS)
_STREAM_FIELDS = ("revoke_timeout_ms", "idle_expiry_ms")
_FIELDS = {
    pb.SUBSCRIPTION_KIND_STREAM: (*_STREAM_FIELDS, *FAILURE_FIELDS, *PAUSE_FIELDS),
    pb.SUBSCRIPTION_KIND_QUEUE: (*_QUEUE_FIELDS, *DECLARED_FIELDS, *CONTROL_FIELDS),
}


def check(config: pb.SubscriptionConfig, *, topic: str) -> None:
    """Raises RequestRefused BAD_CONFIG or FEATURE_NOT_ENABLED unless `config` suits `topic`."""
    refuse_unknown_fields(config, "config")
    if config.kind == pb.SUBSCRIPTION_KIND_UNSPECIFIED:
        raise bad_config("config.kind", "is required: STREAM or QUEUE")
    allowed = _FIELDS.get(config.kind)
    if allowed is None:
        raise not_enabled(f"kind_{config.kind}")
    for field, value in config.ListFields():
        if field.name == "kind" or (field.name in _OFF_WHEN_EMPTY and not value):
            continue
        name = f"config.{field.name}"
        if field.name not in allowed:
            kind = pb.SubscriptionKind.Name(config.kind).removeprefix("SUBSCRIPTION_KIND_")
            raise bad_config(name, f"is no setting of a subscription of kind {kind}")
        if field.name in _MAXIMA:
            _check_range(field.name, value)
    _check_constraints(config, topic)


def _check_range(name: str, value: int) -> None:
    least = _MINIMA.get(name, 0)
    most = _MAXIMA[name]
    if value and not least <= value <= most:
        zero = ", or 0" if least > 1 else ""
        raise bad_config(f"config.{name}", f"{value} is not within {least} to {most}{zero}")


def _check_constraints(config: pb.SubscriptionConfig, topic: str) -> None:
    """Checks the texts, and the settings that exclude or need each other."""
    if config.accept_late_acks and config.ordered_by_key:
        raise bad_config("config.accept_late_acks", "cannot be combined with ordered_by_key")
    if config.HasField("leased_records_max") and not config.leased_records_max:
        raise bad_config("config.leased_records_max", f"0 is not within 1 to {LEASED_RECORDS_MAX}")
    if config.tenant_header and config.ordered_by_key:
        raise bad_config("config.tenant_header", "does not go together with ordered_by_key")
    _check_length("config.tenant_header", config.tenant_header, HEADER_NAME_BYTES_MAX)
    _check_length("config.subject_filter", config.subject_filter, SUBJECT_BYTES_MAX)
    if config.dead_letter_topic:
        _check_dead_letter_topic(config.dead_letter_topic, topic)
    elif config.dead_letter_expired:
        raise bad_config("config.dead_letter_expired", "needs a dead_letter_topic")
    elif config.failed_attempts_max and config.kind == pb.SUBSCRIPTION_KIND_STREAM:
        text = "needs a dead_letter_topic, because a stream subscription cannot keep dead letters"
        raise bad_config("config.failed_attempts_max", text)
    if config.filter:
        _check_filter(config.filter)
    for name in ("ordered_by_key", "tenant_header"):
        if config.message_groups and getattr(config, name):
            raise bad_config("config.message_groups", f"cannot be combined with {name}")
    check_selector_setting(config.selector)
    for name, text in control_violations(config):
        raise bad_config(f"config.{name}", text)


def check_selector_setting(text: str) -> None:
    """Raises RequestRefused BAD_CONFIG unless the text is empty or a selector."""
    try:
        if text:
            compile_selector(text)
    except SelectorError as error:
        raise bad_config("config.selector", str(error)) from error


def _check_length(field: str, text: str, bytes_max: int) -> None:
    if len(text.encode()) > bytes_max:
        raise bad_config(field, f"is longer than {bytes_max} bytes")


def _check_filter(expression: str) -> None:
    _check_length("config.filter", expression, FILTER_BYTES_MAX)
    try:
        record_filter(expression)
    except FilterError as error:
        raise bad_config("config.filter", str(error)) from error


def with_stored_filter(config: pb.SubscriptionConfig, current: bytes) -> pb.SubscriptionConfig:
    """Returns a checked `config` with its filter in stored form. Raises RequestRefused BAD_CONFIG.

    `current` holds the subscription's stored settings, if it exists. A filter that is stored there
    keeps its text and meaning, so programs can declare their subscriptions again after an upgrade.
    """
    if config.filter in ("", pb.SubscriptionConfig.FromString(current).filter):
        return config
    result = pb.SubscriptionConfig()
    result.CopyFrom(config)
    try:
        result.filter = stored_form(config.filter)
    except FilterError as error:
        raise bad_config("config.filter", str(error)) from error
    _check_filter(result.filter)  # it may have become longer or more deeply nested
    return result


def check_lease(field: str, lease_ms: int) -> None:
    """Raises RequestRefused if the duration of a timed lease is out of range."""
    check_within(field, lease_ms, LEASE_MS_MIN, _LEASE_MS_MAX)


def _check_dead_letter_topic(name: str, topic: str) -> None:
    """Validates the name only, because the topic need not exist yet."""
    field = "config.dead_letter_topic"
    try:
        full = full_name(name)
    except RequestRefused as refused:
        text = f"{refused.error.message}. Dead letters could never be stored there"
        raise bad_config(field, text) from refused
    if full == full_name(topic):
        text = "is the subscription's own topic, which would deliver them again. Name another one"
        raise bad_config(field, text)


def stored(config: pb.SubscriptionConfig) -> bytes:
    """Serializes the explicit fields for the catalog, which stores the kind separately."""
    without_kind = pb.SubscriptionConfig()
    without_kind.CopyFrom(config)
    without_kind.ClearField("kind")
    clear_unused_controls(without_kind)
    return without_kind.SerializeToString(deterministic=True)


def with_own_policy(settings: bytes, policy: QueueConfig) -> bytes:
    """Returns stored settings with another `policy`, as a repeated declaration gives it."""
    config = pb.SubscriptionConfig.FromString(settings)
    config.policy.CopyFrom(policy)
    return stored(config)


def with_defaults(kind: int, settings: bytes) -> pb.SubscriptionConfig:
    """Returns the effective settings. Those of other kinds of subscription stay unset."""
    config = pb.SubscriptionConfig(kind=pb.SubscriptionKind.Name(kind))
    config.MergeFromString(settings)
    for name, value in _DEFAULTS[kind].items():
        if not config.HasField(name):
            setattr(config, name, value)
    may_give_up = kind == pb.SUBSCRIPTION_KIND_QUEUE or config.dead_letter_topic
    if may_give_up and not config.HasField("failed_attempts_max"):
        config.failed_attempts_max = _default_attempts_max(config)
    if not config.HasField("retry_delay_ms_max"):
        # A stream without a dead-letter topic waits for the record, so its delay does not grow.
        config.retry_delay_ms_max = RETRY_DELAY_MS_LONGEST if may_give_up else config.retry_delay_ms
    return config


def _default_attempts_max(config: pb.SubscriptionConfig) -> int:
    """Returns the default attempt limit, which is 0 (none) unless there is a dead-letter topic or
    the queue's type has a limit."""
    if config.dead_letter_topic:
        return _FAILED_ATTEMPTS_MAX
    if config.declared.HasField("default_delivery_limit"):
        return config.declared.default_delivery_limit + 1
    return 0


@lru_cache(maxsize=SUBSCRIPTIONS_MAX)  # Leaders call this on every tick.
def queue_settings(settings: bytes) -> QueueSettings:
    """Parses the stored settings of a subscription."""
    config = with_defaults(pb.SUBSCRIPTION_KIND_QUEUE, settings)
    values = {name: getattr(config, name) for name in _QUEUE_FIELDS}
    values["pause_end_ms"] = pause_end_ms(config)
    values["rate"] = rate_limit_of(config)
    if not config.HasField("declared"):
        return QueueSettings(**values)
    declared = effective_config(config)
    if not declared.priority_max:
        values["high_priority_from"] = declared.high_priority_from
    # A very large delivery limit is stored only among the arguments of the declaration.
    limit = wide_delivery_limit(declared)
    if limit and not pb.SubscriptionConfig.FromString(settings).HasField("failed_attempts_max"):
        values["failed_attempts_max"] = limit + 1  # The limit counts only redeliveries.
    if former := former_queue(settings):
        values["former_name"] = former.name
    values["is_quorum"] = config.declared.shows_delivery_count
    parsed = QueueSettings(**values, rules=rules_of(declared), is_declared=True)
    return with_ack_timeout(parsed, declared.ack_timeout_ms)


def with_ack_timeout(settings: QueueSettings, timeout_ms: int) -> QueueSettings:
    """Sets the acknowledgement timeout, and limits lease extensions so that they cannot exceed
    it."""
    if not timeout_ms:
        return settings
    timeout_ms = max(LEASE_MS_MIN, timeout_ms)
    total_ms = min(settings.lease_total_ms_max or timeout_ms, timeout_ms)
    return replace(settings, ack_timeout_ms=timeout_ms, lease_total_ms_max=total_ms)


def effective_config(config: pb.SubscriptionConfig) -> QueueConfig:
    """Returns the declared settings of a queue, with those of its policy in their place."""
    effective = QueueConfig()
    effective.CopyFrom(config.declared)
    effective.MergeFrom(config.policy)
    return effective


def rules_of(config: QueueConfig) -> QueueRules:
    """Returns the limits of a replicated or a transient queue."""
    given = {field.name: value for field, value in config.ListFields()}
    return QueueRules(**{f.name: given[f.name] for f in fields(QueueRules) if f.name in given})


def refuse_declared_fields(config: pb.SubscriptionConfig, current: pb.SubscriptionConfig) -> None:
    """Raises RequestRefused BAD_CONFIG if `config` changes what only DeclareQueue may set."""
    for name in DECLARED_FIELDS:
        is_same = getattr(config, name) == getattr(current, name)
        if not is_same or config.HasField(name) != current.HasField(name):
            raise bad_config(f"config.{name}", "can be set only by DeclareQueue")


def revoke_timeout_ms(settings: bytes) -> int:
    """Returns the revoke timeout from the stored settings of a stream subscription."""
    return with_defaults(pb.SUBSCRIPTION_KIND_STREAM, settings).revoke_timeout_ms


@lru_cache(maxsize=1_024)
def idle_expiry_ms(settings: bytes) -> int:
    """Returns the idle expiry from the stored settings of any subscription, or 0 for never."""
    return pb.SubscriptionConfig.FromString(settings).idle_expiry_ms


def bad_config(field: str, description: str) -> RequestRefused:
    return RequestRefused(
        "BAD_CONFIG", f"{field}: {description}", violations=[(field, description)]
    )
