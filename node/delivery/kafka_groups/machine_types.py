"""Names the state machine of each type of group."""

from __future__ import annotations

from node.base.work.steps import Steps
from node.delivery.kafka_groups.consumer_group import ConsumerGroupMachine
from node.delivery.kafka_groups.group import GroupMachine
from node.delivery.kafka_groups.machine import Machine
from node.delivery.kafka_groups.model import GroupType
from node.delivery.kafka_groups.share_group import ShareGroupMachine
from node.v1.groups_pb2 import GroupRecord

_MACHINES: dict[GroupType, type[Machine]] = {
    GroupType.CLASSIC: GroupMachine,
    GroupType.CONSUMER: ConsumerGroupMachine,
    GroupType.SHARE: ShareGroupMachine,
}
_TYPES = {machine: group_type for group_type, machine in _MACHINES.items()}


def loading_steps(record: GroupRecord, now_ms: int) -> Steps[Machine]:
    machine = _MACHINES[GroupType(record.type)]
    if record.members:
        return (yield from machine.loading_steps(record, now_ms))
    return machine(record, now_ms)


def type_of(machine: type[Machine]) -> GroupType:
    return _TYPES[machine]
