"""Scenarios of Metadata and of topic and config administration."""

from __future__ import annotations

from typing import Any
from uuid import UUID

from tests.kafka.parity.batches import numbered
from tests.kafka.parity.probe import LATEST, BrokerProbe, Observations, error
from tests.kafka.waiting import until

_TOPIC, _BROKER = 2, 4
_SET, _DELETE, _APPEND, _SUBTRACT = range(4)
_OWN_VALUE = 1  # This is the source of a config that was set on the topic.


def _topics(response: Any) -> list[tuple[str, list[int]]]:
    return [
        (error(topic.error_code), sorted(p.partition_index for p in topic.partitions))
        for topic in response.topics
    ]


def metadata(probe: BrokerProbe) -> Observations:
    probe.create(2)
    for version in range(13):
        yield f"version {version}", _topics(probe.metadata(probe.name, version=version))
    yield "unknown topic", _topics(probe.metadata(f"{probe.name}-none"))
    yield "invalid topic", _topics(probe.metadata("a b", create=True))
    yield "repeated topic", _topics(probe.metadata(probe.name, probe.name))
    yield "no topics", _topics(probe.metadata())
    yield "all in version 0", probe.name in [t.name for t in probe.metadata(version=0).topics]
    response = probe.call("Metadata", 12, topics=None)
    (topic,) = (topic for topic in response.topics if topic.name == probe.name)
    brokers = {broker.node_id for broker in response.brokers}
    yield "controller is a broker", response.controller_id in brokers
    yield "cluster id", bool(response.cluster_id)
    yield "internal", topic.is_internal
    yield "leaders in sync", all(p.leader_id in p.isr_nodes for p in topic.partitions)
    for label, topic_id in {"by id": topic.topic_id, "unknown id": UUID(int=77)}.items():
        found = probe.call("Metadata", 12, topics=[{"topic_id": topic_id, "name": None}])
        yield label, (_topics(found), found.topics[0].name == probe.name)

    name = f"{probe.name}-auto"
    found = until(lambda: _topics(probe.metadata(name, create=True)), lambda t: t[0][1])
    yield "created automatically", found


def topic_creation(probe: BrokerProbe) -> Observations:
    probe.create(2)
    name = f"{probe.name}-new"

    def result(*arguments: Any, **fields: Any) -> str:
        return error(probe.try_create(*arguments, **fields).error_code)

    yield "same again", result(probe.name, 2, configs={"retention.ms": "-1"})
    yield "other again", result(probe.name, 3)
    yield "validate existing", result(probe.name, validate_only=True)
    for bad in ("", ".", "..", "a b", "a/b", "ü", "n" * 250):
        yield f"name {bad[:5]!r}", result(bad)
    for label, unusual in {
        "leading underscore": f"_{name}",
        "leading dash": f"-{name}",
        "dots and capitals": f"{name}.A_b",
        "longest name": name.ljust(249, "n"),
    }.items():
        yield label, result(unusual)
    yield "no partitions", result(name, 0)
    yield "negative partitions", result(name, -2)
    yield "no replicas", result(name, 1, 0)
    yield "too many replicas", result(name, 1, 9)
    yield "unknown config", result(name, configs={"no.such": "1"})
    yield "bad number", result(name, configs={"retention.ms": "soon"})
    yield "bad policy", result(name, configs={"cleanup.policy": "never"})
    yield "null config", result(name, configs={"retention.ms": None})
    assignments = [{"partition_index": 0, "broker_ids": [1]}]
    yield "count and assignment", result(name, 1, 1, assignments=assignments)
    yield "assignment", result(name, -1, -1, assignments=assignments, validate_only=True)
    yield "validate", result(name, validate_only=True)
    twice = [{"name": name, "num_partitions": 1, "replication_factor": -1}] * 2
    twice = [{**topic, "assignments": [], "configs": []} for topic in twice]
    response = probe.call("CreateTopics", 5, topics=twice)
    yield "twice in a request", {error(topic.error_code) for topic in response.topics}
    yield "nothing was created", _topics(probe.metadata(name))
    created = probe.try_create(name, -1, configs={"retention.ms": "86400000"})
    own = {c.name: c.value for c in created.configs if c.config_source == _OWN_VALUE}
    yield "defaults", (error(created.error_code), created.num_partitions, own)


def topic_deletion(probe: BrokerProbe) -> Observations:
    def delete(name: str) -> str:
        response = probe.call("DeleteTopics", 5, topic_names=[name], timeout_ms=30_000)
        return error(response.responses[0].error_code)

    probe.create()
    probe.produce(numbered(3))
    first_id = probe.metadata(probe.name).topics[0].topic_id
    yield "unknown", delete(f"{probe.name}-none")
    yield "existing", delete(probe.name)
    until(lambda: probe.metadata(probe.name).topics[0].error_code)
    yield "again", delete(probe.name)
    yield "produce", probe.produce(numbered(1))
    probe.create()
    yield "recreated is empty", probe.offset(LATEST)
    second_id = probe.metadata(probe.name).topics[0].topic_id
    yield "recreated has another id", second_id != first_id
    for label, topic_id in {"old id": first_id, "by id": second_id}.items():
        topics = [{"name": None, "topic_id": topic_id}]
        response = probe.call("DeleteTopics", 6, topics=topics, timeout_ms=30_000)
        yield label, error(response.responses[0].error_code)


def added_partitions(probe: BrokerProbe) -> Observations:
    def grow(count: int, name: str = probe.name, validate_only: bool = False) -> str:
        topics = [{"name": name, "count": count, "assignments": None}]
        fields = {"topics": topics, "timeout_ms": 30_000, "validate_only": validate_only}
        return error(probe.call("CreatePartitions", 3, **fields).results[0].error_code)

    probe.create(2)
    probe.produce(numbered(3))
    yield "fewer", grow(1)
    yield "as many", grow(2)
    yield "unknown topic", grow(3, f"{probe.name}-none")
    yield "validate", grow(5, validate_only=True)
    yield "more", grow(3)
    probe.wait_for_partitions(3)
    yield "old partition", probe.offset(LATEST)
    yield "new partition", probe.produce(numbered(1), partition=2)


def _describe(probe: BrokerProbe, *keys: str, name: str = "", kind: int = _TOPIC) -> Any:
    """Returns each config's value and whether the topic has its own value, or the error."""
    resource = {"resource_type": kind, "resource_name": name or probe.name}
    resources = [{**resource, "configuration_keys": list(keys) or None}]
    (result,) = probe.call("DescribeConfigs", 4, resources=resources).results
    if result.error_code:
        return error(result.error_code)
    return {c.name: (c.value, c.config_source == _OWN_VALUE) for c in result.configs}


def _alter(probe: BrokerProbe, key: str, operation: int, value: str | None, **fields: Any) -> str:
    configs = [{"name": key, "config_operation": operation, "value": value}]
    resource = {"resource_type": _TOPIC, "resource_name": fields.pop("name", probe.name)}
    resources = [{**resource, "configs": configs}]
    response = probe.call("IncrementalAlterConfigs", 1, resources=resources, **fields)
    return error(response.responses[0].error_code)


def default_configs(probe: BrokerProbe) -> Observations:
    assert probe.try_create(probe.name).error_code == 0
    probe.wait_for_partitions(1)
    found = _describe(probe)
    for key in (
        "cleanup.policy",
        "delete.retention.ms",
        "max.message.bytes",
        "message.timestamp.type",
        "min.compaction.lag.ms",
        "retention.bytes",
        "retention.ms",
    ):
        yield key, found.get(key)
    yield "names", sorted(found)
    yield "unknown key", _describe(probe, "no.such")
    yield "unknown topic", _describe(probe, name=f"{probe.name}-none")
    yield "invalid topic", _describe(probe, name="a b")
    broker = next(b for b in probe.metadata().brokers if probe.address.endswith(f":{b.port}"))
    yield "broker", _describe(probe, "num.partitions", name=str(broker.node_id), kind=_BROKER)


def altered_configs(probe: BrokerProbe) -> Observations:
    def change(key: str, operation: int, value: str | None) -> object:
        before = _describe(probe, key)
        if (result := _alter(probe, key, operation, value)) != "NONE":
            return result
        return until(lambda: _describe(probe, key), lambda after: after != before)[key]

    probe.create()
    for key, value in {
        "retention.ms": "3600000",
        "retention.bytes": "1000000000",
        "max.message.bytes": "2000000",
        "delete.retention.ms": "5000",
        "min.compaction.lag.ms": "7000",
    }.items():
        yield f"set {key}", change(key, _SET, value)
    tuning = {"segment.bytes": "10000000", "min.insync.replicas": "1", "compression.type": "lz4"}
    for key, value in tuning.items():
        yield f"set {key}", _alter(probe, key, _SET, value)
    yield "delete", change("retention.bytes", _DELETE, None)
    yield "tuning", _describe(probe, *tuning)
    yield "append to a number", _alter(probe, "retention.ms", _APPEND, "1")
    yield "unknown key", _alter(probe, "no.such", _SET, "1")
    yield "bad number", _alter(probe, "retention.ms", _SET, "soon")
    yield "number out of range", _alter(probe, "retention.ms", _SET, "-2")
    yield "null value", _alter(probe, "retention.ms", _SET, None)
    yield "unknown topic", _alter(probe, "retention.ms", _SET, "1000", name=f"{probe.name}-none")
    yield "validate", _alter(probe, "retention.ms", _SET, "7200000", validate_only=True)
    yield "append", change("cleanup.policy", _APPEND, "compact")
    yield "unchanged by the refusals", _describe(probe, "retention.ms")
    yield "subtract", change("cleanup.policy", _SUBTRACT, "delete")
    yield "unused retention", _describe(probe, "retention.ms")
    yield "no policy", change("cleanup.policy", _SUBTRACT, "compact")
    yield "set to the default", change("segment.ms", _SET, "604800000")
    yield "bad boolean", _alter(probe, "preallocate", _SET, "yes")
    yield "bad replicas", _alter(probe, "leader.replication.throttled.replicas", _SET, "0-1")
    yield "append a replica", change("leader.replication.throttled.replicas", _APPEND, "0:1")


SCENARIOS = (
    metadata,
    topic_creation,
    topic_deletion,
    added_partitions,
    default_configs,
    altered_configs,
)
