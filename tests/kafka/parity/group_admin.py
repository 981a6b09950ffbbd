"""Scenarios of group configs, the members and offsets of share groups, and listings by type."""

from __future__ import annotations

from typing import Any

from node.protocols.kafka.errors import KafkaCode
from tests.kafka.parity.batches import numbered
from tests.kafka.parity.groups import ProbedMember
from tests.kafka.parity.probe import BrokerProbe, Observations
from tests.kafka.waiting import until

_TOPIC, _GROUP = 2, 32
_SET, _DELETE, _APPEND = range(3)
_OWN_SOURCE = 8


def _error(result: Any) -> str:
    return KafkaCode(result.error_code).name


def _alter(probe: BrokerProbe, name: str, value: str | None, **options: Any) -> str:
    config = {"name": name, "value": value, "config_operation": options.pop("operation", _SET)}
    group = options.pop("group", probe.name)
    resources = [{"resource_type": _GROUP, "resource_name": group, "configs": [config]}]
    response = probe.call("IncrementalAlterConfigs", 1, resources=resources, **options)
    return _error(response.responses[0])


def _configs(probe: BrokerProbe) -> dict[str, tuple[str, int, int]]:
    resources = [{"resource_type": _GROUP, "resource_name": probe.name, "configuration_keys": None}]
    (result,) = probe.call("DescribeConfigs", 4, resources=resources).results
    return {one.name: (one.value, one.config_type, one.config_source) for one in result.configs}


def _overrides(probe: BrokerProbe) -> dict[str, str]:
    return {name: one[0] for name, one in _configs(probe).items() if one[2] == _OWN_SOURCE}


def _resources(probe: BrokerProbe, *types: int) -> tuple[str, list[int]]:
    response = probe.call("ListConfigResources", 1, resource_types=list(types))
    own = (one for one in response.config_resources if one.resource_name == probe.name)
    return _error(response), sorted(one.resource_type for one in own)


class ProbedShareGroup:
    """Talks to the coordinator of the scenario's group."""

    def __init__(self, probe: BrokerProbe) -> None:
        self.name, self.classic = probe.name, ProbedMember(probe)
        self.call = self.classic.connection.call
        self.epoch = 0

    def beat(self, epoch: int, member: str = "one", **fields: Any) -> Any:
        fields = {"group_id": self.name, "member_id": member, "member_epoch": epoch} | fields
        return self.call("ShareGroupHeartbeat", 1, **fields)

    def enter(self) -> list[int]:
        """Returns the partitions that the only member receives."""

        def assigned() -> list[int]:
            response = self.beat(self.epoch, subscribed_topic_names=[self.name])
            assert not response.error_code, response
            self.epoch = response.member_epoch
            topics = response.assignment.topic_partitions if response.assignment else ()
            return sorted(n for topic in topics for n in topic.partitions)

        return until(assigned)

    def described(self) -> Any:
        fields = {"group_ids": [self.name], "include_authorized_operations": True}
        return self.call("ShareGroupDescribe", 1, **fields).groups[0]

    def listed(self, **filters: list[str]) -> list[tuple[str, str, str]]:
        groups = (
            g for g in self.call("ListGroups", 5, **filters).groups if g.group_id == self.name
        )
        return [(group.group_type, group.protocol_type, group.group_state) for group in groups]

    def offsets(self, *partitions: int, topic: str = "") -> tuple[str, list[object]]:
        topics = [{"topic_name": topic or self.name, "partitions": list(partitions)}]
        groups = [{"group_id": self.name, "topics": topics if partitions else None}]
        (group,) = self.call("DescribeShareGroupOffsets", 1, groups=groups).groups
        found = (one for topic in group.topics for one in topic.partitions)
        return _error(group), sorted(
            (one.partition_index, _error(one), one.start_offset, one.lag) for one in found
        )

    def alter(self, starts: dict[int, int], topic: str = "") -> list[str]:
        partitions = [{"partition_index": n, "start_offset": at} for n, at in starts.items()]
        topics = [{"topic_name": topic or self.name, "partitions": partitions}]
        response = self.call("AlterShareGroupOffsets", 0, group_id=self.name, topics=topics)
        found = [one for topic in response.responses for one in topic.partitions]
        found.sort(key=lambda one: one.partition_index)
        return [_error(one) for one in ([response] if response.error_code else found)]

    def delete_offsets(self, topic: str = "") -> list[str]:
        topics = [{"topic_name": topic or self.name}]
        response = self.call("DeleteShareGroupOffsets", 0, group_id=self.name, topics=topics)
        return [_error(one) for one in (response, *response.responses)]

    def delete(self) -> str:
        return _error(self.call("DeleteGroups", 2, groups_names=[self.name]).results[0])


def group_configs(probe: BrokerProbe) -> Observations:
    defaults = _configs(probe)
    # Kafka shows this internal config only because the reference broker sets it.
    defaults.pop("consumer.assignor.offload.enable", None)
    yield "streams configs", any(name.startswith("streams.") for name in defaults)
    shared = sorted(name for name in defaults if not name.startswith("streams."))
    yield "names", shared
    for name in shared:
        yield f"default of {name}", defaults[name]
    for name, value in (
        ("nonsense", "1"),
        ("share.delivery.count.limit", "1"),
        ("share.delivery.count.limit", "many"),
        ("share.auto.offset.reset", "none"),
        ("share.auto.offset.reset", "EARLIEST"),
        ("share.auto.offset.reset", "by_duration:P"),
        ("share.auto.offset.reset", "by_duration:-PT1H"),
        ("share.auto.offset.reset", "by_duration:P1DT2H3M4.5S"),
        ("share.isolation.level", "serializable"),
        ("share.isolation.level", "read_uncommitted"),
        ("share.partition.max.record.locks", "20000"),
        ("consumer.heartbeat.interval.ms", "45000"),
        ("errors.deadletterqueue.topic.name", "__failed"),
        ("errors.deadletterqueue.topic.name", "a b"),
        ("streams.num.standby.replicas", "1"),
    ):
        yield f"{name}={value}", _alter(probe, name, value, validate_only=True)
    reset = "share.auto.offset.reset"
    yield "no value", _alter(probe, reset, None)
    yield "append", _alter(probe, reset, "latest", operation=_APPEND)
    yield "empty group id", _alter(probe, reset, "latest", group="")
    yield "only validated", (_overrides(probe), _resources(probe))
    yield "set", _alter(probe, reset, "earliest")
    yield "reads back", until(lambda: _overrides(probe))
    probe.create()
    yield "resources", [_resources(probe, *types) for types in ((), (_GROUP,), (_TOPIC,), (1,))]
    yield "remove", _alter(probe, reset, None, operation=_DELETE)
    until(lambda: not _overrides(probe))
    yield "resources afterwards", _resources(probe, _GROUP)


def share_group_members(probe: BrokerProbe) -> Observations:
    probe.create(2)
    group, topics = ProbedShareGroup(probe), {"subscribed_topic_names": [probe.name]}
    yield "describe a missing group", _error(group.described())
    yield "heartbeat to a missing group", _error(group.beat(1))
    yield "join without topics", _error(group.beat(0))
    yield "join with no topics", _error(group.beat(0, subscribed_topic_names=[]))
    yield "join without an id", _error(group.beat(0, "", **topics))
    yield "empty group id", _error(group.beat(0, group_id="", **topics))
    yield "empty rack", _error(group.beat(0, rack_id="", **topics))
    yield "epoch of a static member", _error(group.beat(-2))
    yield "assigned", group.enter()
    steady = group.beat(group.epoch)
    yield "steady", (_error(steady), steady.heartbeat_interval_ms, steady.assignment)
    yield "unknown member", _error(group.beat(group.epoch, "other"))
    shown = group.described()
    yield "described", (shown.group_state, shown.assignor_name, sorted(shown.authorized_operations))
    (member,) = shown.members
    (assigned,) = member.assignment.topic_partitions
    yield "member", (member.member_id, member.client_host, sorted(assigned.partitions))
    yield "listed", group.listed()
    yield "listed by type", [group.listed(types_filter=[one]) for one in ("Share", "consumer")]
    yield "listed by state", [group.listed(states_filter=[one]) for one in ("stable", "Empty")]
    for version in (5, 6):
        (classic,) = group.call("DescribeGroups", version, groups=[probe.name]).groups
        yield f"DescribeGroups {version}", (_error(classic), classic.group_state)
    yield "classic join", group.classic.join(3)
    yield "commit", group.classic.commit(0, member_id="", generation_id_or_member_epoch=-1)
    yield "changes with members", [group.alter({0: 0}), group.delete_offsets(), group.delete()]
    yield "future epoch", _error(group.beat(group.epoch + 5))
    left = group.beat(-1)
    yield "leave", (_error(left), left.member_epoch, group.listed())
    yield "classic join when empty", group.classic.join(3)
    yield "delete", (group.delete(), group.listed())
    yield "commit afterwards", group.classic.commit(0, member_id="")
    yield "join a classic group", _error(group.beat(0, **topics))
    yield "describe a classic group", _error(group.described())
    yield (
        "offsets of a classic group",
        [group.offsets(), group.alter({0: 0}), group.delete_offsets()],
    )


def share_group_offsets(probe: BrokerProbe) -> Observations:
    probe.create(2)
    probe.produce(numbered(5))
    group, missing = ProbedShareGroup(probe), f"{probe.name}-missing"
    yield "missing group", [group.offsets(), group.offsets(0), group.delete_offsets()]
    yield "alter creates the group", (group.alter({0: 2}), group.listed())
    yield "altered", group.offsets(0)
    yield "other partition", group.offsets(1)
    yield "missing partition", [group.alter({0: 1, 7: 0}), group.offsets(0, 7)]
    yield "missing topic", [group.alter({0: 0}, missing), group.offsets(0, topic=missing)]
    yield "beyond the end", group.alter({0: 100})
    yield "all", (group.alter({0: 5, 1: 0}), group.offsets())
    yield "delete a missing topic", group.delete_offsets(missing)
    yield "delete offsets", (group.delete_offsets(), group.offsets(), group.offsets(0))
    yield "delete them again", group.delete_offsets()
    yield "delete the group", [group.delete(), group.delete()]


SCENARIOS = (group_configs, share_group_members, share_group_offsets)
