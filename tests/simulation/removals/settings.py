"""Has the rows of the settings of topics, subscriptions, declared queues and policies.

A name such as `TopicConfig.retention_ms` is a field of the public protos. Settings that remove
nothing share a row, which shows that.
"""

from contextlib import suppress
from functools import partial

from quorumq.errors import InvalidRequest
from quorumq.v1.admin_pb2 import SubscriptionConfig, TopicConfig
from quorumq.v1.policies_pb2 import PolicySettings
from quorumq.v1.queues_pb2 import QueueConfig
from tests.simulation.removals import table as t
from tests.simulation.removals.native import GRPC
from tests.simulation.removals.rpcs import confirm, over_grpc
from tests.simulation.removals.scenes import (
    LIMIT_MS,
    BareTopic,
    LargeTopic,
    Queue,
    Scene,
    Stream,
    StreamQueue,
    Subscription,
    Topic,
)
from tests.simulation.removals.table import Row, Table

_MIB = 1 << 20
_DAY_MS = 86_400_000
_confirm = partial(confirm, over_grpc)


def _alter_topic(scene, config):
    mask = {"paths": list(config)}
    return _confirm(scene, "AlterTopic", name=scene.topic, config=config, update_mask=mask)


def _alter_subscription(scene, config, prefix=""):
    mask = {"paths": [prefix + name for name in config]}
    config = {"declared": config} if prefix else config
    address = {"topic": scene.topic, "name": scene.subscription}
    return _confirm(scene, "AlterSubscription", **address, config=config, update_mask=mask)


def _declare_policy(scene, policy):
    config = {"durable": True}
    return _confirm(scene, "DeclareQueue", name=scene.name, config=config, policy=policy)


def _policy(scene, settings, **fields):
    return {"name": scene.name, "pattern": f"^{scene.name}$", "settings": settings, **fields}


def _set_policy(scene, settings, **fields):
    return _confirm(scene, "SetPolicy", policy=_policy(scene, settings, **fields))


def _row(message, change, how, settings, removes=t.nothing, *, note="", **options):
    covers = " ".join(f"{message.DESCRIPTOR.name}.{name}" for name in settings)
    note = f"{how} {note}".strip()
    return Row(covers, lambda scene: change(scene, settings), removes, note=note, **options)


_topic = partial(_row, TopicConfig, _alter_topic, "", on=(Topic, Queue))
_subscription = partial(_row, SubscriptionConfig, _alter_subscription, "", on=(Queue, Subscription))
_alter_declared = partial(_alter_subscription, prefix="declared.")
_altered = partial(_row, QueueConfig, _alter_declared, "altered")
_declared = partial(_row, QueueConfig, _declare_policy, "declared")
_by_policy = partial(_row, PolicySettings, _set_policy, "")
_by_operator = partial(_row, PolicySettings, partial(_set_policy, is_operator=True), "operator")


def _keep_old_backlog(scene):
    return _alter_topic(scene, {"retention_ms": LIMIT_MS, "retention_keeps_backlog": True})


_TOPIC_ROWS = [
    _topic({"retention_keeps_backlog": False}, t.waiting, prepare=_keep_old_backlog),
    _topic({"retention_ms": LIMIT_MS, "protected": False}, t.waiting, on=(Topic,)),
    _topic({"retention_ms": _DAY_MS}, note="long"),
    _topic({"retention_ms": LIMIT_MS}, t.waiting, on=(Topic, Queue, BareTopic)),
    _topic({"retention_ms": LIMIT_MS, "retention_keeps_backlog": True}),
    _topic({"retention_bytes": _MIB}, t.over_a_mebibyte, on=(LargeTopic,)),
    _topic({"retention_consumed": True}),
    _topic(
        {"compaction": True, "compaction_lag_ms": 1, "tombstone_retention_ms": 1}, needs_space=True
    ),
    _topic({"compaction": True}, t.all_but_newest(1), on=(BareTopic,), needs_space=True),
    _topic({"partitions": 2, "placement": "PLACEMENT_DEDICATED"}, on=(Queue,), needs_space=True),
    _topic({"local_retention_ms": 1_000, "local_retention_bytes": _MIB}, error="remote_store"),
    _topic({"protected": True}),
    _topic(
        {
            **{"replication_factor": 1, "record_bytes_max": 1, "batch_bytes_max": 1_000},
            **{"dedup_window_count": 1, "dedup_window_ms": 1_000, "key_hash": "KEY_HASH_CRC32"},
            **{"dedup_overflow": "DEDUP_OVERFLOW_EVICT_OLDEST", "producer_expiry_ms": _DAY_MS},
        }
    ),
]


def _even(scene):
    """A queue with a delayed message has accepted its backlog already."""
    return () if scene.delayed else scene.waiting & {0, 2, 4, 6}


_SUBSCRIPTION_ROWS = [
    _subscription({"subject_filter": "odd"}, _even),
    _subscription({"filter": "headers.parity == 'odd'"}, _even),
    _subscription({"selector": "parity = 'odd'"}, _even),
    _subscription(
        {"idle_expiry_ms": 5_000}, t.everything, is_postponed=True, on=(Subscription, Stream)
    ),
    _subscription({"dead_letter_topic": "missing", "dead_letter_expired": True}),
    _subscription(
        {"paused": True, "paused_until_ms": 10**12, "rate_limit": 999, "rate_period_ms": 1_000}
    ),
    _subscription(
        {"revoke_timeout_ms": 0, "paused": True, "paused_until_ms": 10**12}, on=(Stream,)
    ),
    _subscription(
        {"dead_letter_topic": "missing", "failed_attempts_max": 1, "retry_delay_ms": 1},
        on=(Stream,),
    ),
    _subscription(
        {
            **{"lease_ms": 1_000, "lease_total_ms_max": 1_000, "leased_records_max": 1},
            **{"failed_attempts_max": 1, "retry_delay_ms": 1, "retry_delay_ms_max": 1},
            **{"single_active_consumer": True, "tenant_header": "parity"},
            **{"accept_late_acks": True, "count_every_delivery": True},
        },
        on=(Subscription,),
    ),
]


_DROPPING = {"overflow": "QUEUE_OVERFLOW_DROP_HEAD"}
_REJECTING = {"length_max": 2, "overflow": "QUEUE_OVERFLOW_REJECT_PUBLISH"}


def _fixed(message, change, settings, **options):
    """Returns a row that tries to change each of these settings, which a queue has for life."""

    async def try_each(scene, settings):
        for name, value in settings.items():
            with suppress(InvalidRequest):
                await change(scene, {name: value})
                raise AssertionError(f"{name} can be changed, and needs a row of its own")

    return _row(message, try_each, "fixed", settings, **options)


_FIXED_ROWS = [
    _fixed(
        SubscriptionConfig,
        _alter_subscription,
        {"kind": "SUBSCRIPTION_KIND_STREAM", "ordered_by_key": True, "message_groups": True},
    ),
    _fixed(
        QueueConfig,
        _alter_declared,
        {
            **{"auto_delete": True, "stream": True, "retention_ms": LIMIT_MS},
            **{"priority_max": 3, "high_priority_from": 3, "message_groups": True},
            **{"shows_delivery_count": True, "default_delivery_limit": 0},
        },
    ),
]


def _limits(row):
    """Returns the rows of the settings that declared queues and policies have in common."""
    return [
        row({"message_ttl_ms": LIMIT_MS}, t.waiting),
        row({"length_max": 2}, t.all_but_newest(2)),
        row({"length_bytes_max": 2}, t.all_but_newest(2)),
        row(_REJECTING),
        row({"idle_expiry_ms": 5_000}, t.everything, **t.EXPIRING),
        row({"delivery_limit": 0, "ack_timeout_ms": 1_000}),
    ]


def _dead_lettering(row):
    nowhere = {"dead_letter_exchange": "", "dead_letter_routing_key": "missing"}
    dropping = {**nowhere, "dead_letter_strategy": "DEAD_LETTER_STRATEGY_AT_MOST_ONCE"}
    return [row(nowhere), row(dropping, t.kept)]


async def _route_by_policy(scene):
    settings = {"dead_letter_exchange": "", "dead_letter_routing_key": scene.name}
    await _set_policy(scene, settings, pattern=f"^{scene.neighbours[0]}$")


def _add_routed_source(scene):
    route = {"dead_letter_exchange": "", "dead_letter_routing_key": scene.name}
    return scene.add_source(keeps_letters=False, **route)


def _expire_source(scene):
    return _set_policy(scene, {"message_ttl_ms": LIMIT_MS}, pattern=f"^{scene.neighbours[0]}$")


async def _route_by_topic(scene):
    address = {"topic": scene.neighbours[0], "name": "queue"}
    await _confirm(scene, "AlterSubscription", **address, config={"dead_letter_topic": scene.topic})


async def _route_by_declaration(scene):
    policy = {"dead_letter_exchange": "", "dead_letter_routing_key": scene.name}
    await _confirm(
        scene, "DeclareQueue", name=scene.neighbours[0], config={"durable": True}, policy=policy
    )


async def _hide_a_limit(scene):
    await over_grpc(scene, "SetPolicy", policy=_policy(scene, {"length_max": 99}, priority=1))
    hidden = _policy(scene, {"length_max": 2}, name=f"{scene.name}-hidden")
    await over_grpc(scene, "SetPolicy", policy=hidden)


def _uncovering(note, act):
    covers = "PolicySettings.length_max"
    return Row(covers, act, t.all_but_newest(2), note=note, prepare=_hide_a_limit)


_releasing = partial(t.releasing_letters, prepare=Scene.add_source)
_POLICY_ROWS = [
    *_limits(partial(_by_policy, on=(Queue, Subscription))),
    _by_operator({"message_ttl_ms": LIMIT_MS}, t.waiting),
    _by_operator({"length_max": 2}, t.all_but_newest(2)),
    *_dead_lettering(_by_policy),
    _by_policy({"retention_ms": LIMIT_MS}, t.waiting, on=(Topic,)),
    _by_policy({"retention_bytes": _MIB}, t.over_a_mebibyte, on=(LargeTopic,)),
    _by_policy({"protected": True}),
    _by_policy(
        {"paused": True, "paused_until_ms": 10**12, "rate_limit": 999, "rate_period_ms": 1_000}
    ),
    _by_policy({"local_retention_ms": 1_000, "local_retention_bytes": _MIB}, error="remote_store"),
    _by_policy(
        {
            **{"retry_delay_ms": 1, "retry_delay_ms_max": 1, "replication_factor": 3},
            **{"alternate_exchange": "amq.direct", "placement": "PLACEMENT_DEDICATED"},
        }
    ),
    _by_policy(
        _REJECTING | _DROPPING,
        t.all_but_newest(2),
        prepare=partial(_set_policy, settings=_REJECTING),
        note="was rejecting",
    ),
    _by_policy({"retention_ms": LIMIT_MS}, t.everything, on=(StreamQueue,)),
    t.releasing_letters(
        "PolicySettings.message_ttl_ms", _expire_source, prepare=_add_routed_source
    ),
    _uncovering("deleted", lambda scene: _confirm(scene, "DeletePolicy", name=scene.name)),
    _uncovering("narrowed", lambda scene: _set_policy(scene, {"length_max": 99}, pattern="^$")),
    _releasing("PolicySettings.dead_letter_exchange", _route_by_policy),
]


def _fields(messages, _clients):
    return [
        f"{one.DESCRIPTOR.name}.{field.name}" for one in messages for field in one.DESCRIPTOR.fields
    ]


SETTINGS = Table(
    "settings",
    partial(_fields, (TopicConfig, SubscriptionConfig, QueueConfig)),
    [
        *_TOPIC_ROWS,
        *_SUBSCRIPTION_ROWS,
        *_FIXED_ROWS,
        _altered({"selector": "parity = 'odd'"}, _even),
        _altered({"durable": False, "single_active_consumer": True}),
        *(
            row
            for kind in (_altered, _declared)
            for row in (*_limits(kind), *_dead_lettering(kind))
        ),
        _releasing("SubscriptionConfig.dead_letter_topic", _route_by_topic),
        _releasing("QueueConfig.dead_letter_exchange", _route_by_declaration),
    ],
    {
        "The rows of QueueConfig set it.": "SubscriptionConfig.declared SubscriptionConfig.policy",
        "It can only rise, which admits more kinds of records.": "TopicConfig.feature_level",
        "It is only reported back.": "QueueConfig.arguments_json QueueConfig.arguments_added_later",
    },
    GRPC.refusal,
)

POLICIES = Table("policies", partial(_fields, (PolicySettings,)), _POLICY_ROWS, {}, GRPC.refusal)
