"""Translates what the messages of consumer groups and of share groups have in common."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any

from node.api.broker import BrokerApi
from node.api.topics.groups import (
    GROUP_TOPICS_MAX,
    Assignment,
    EpochGroup,
    EpochMember,
    Failure,
    HeartbeatAnswer,
)
from node.base.rpc.errors import RequestRefused
from node.protocols.kafka.authorized_operations import group_operations
from node.protocols.kafka.call import KafkaCall
from node.protocols.kafka.group_errors import FAILURES, group_code
from node.protocols.kafka.names import kafka_name, topic_name, topic_uuid


async def subscribed_names(call: KafkaCall, names: Sequence[str] | None) -> tuple[str, ...] | None:
    """Returns sorted full names. An invalid name is left out, like a topic that never appears."""
    if names is None:
        return None
    if len(distinct := set(names)) > GROUP_TOPICS_MAX:
        raise RequestRefused("QUOTA", f"a group can use {GROUP_TOPICS_MAX} topics at most")
    found = []
    for name in distinct:
        with suppress(RequestRefused):
            found.append(topic_name(name))
    await call.pace(len(distinct))
    return tuple(sorted(found))


def error_fields(call: KafkaCall, why: Failure) -> dict[str, Any]:
    message = why.error.message if isinstance(why, RequestRefused) else str(why)
    return {"error_code": group_code(call, why), "error_message": message}


def heartbeat_response(kind: Any, answer: HeartbeatAnswer, interval_ms: int) -> Any:
    response = kind(
        member_id=answer.member_id, member_epoch=answer.epoch, heartbeat_interval_ms=interval_ms
    )
    if answer.assignment is not None:
        row = kind.Assignment.TopicPartitions
        response.assignment = kind.Assignment(
            topic_partitions=[
                row(topic_id=topic_uuid(topic.topic_id), partitions=sorted(numbers))
                for topic, numbers in sorted(answer.assignment.items())
            ]
        )
    return response


async def described_groups(
    api: BrokerApi,
    call: KafkaCall,
    request: Any,
    machine: type[EpochGroup],
    kind: Any,
    member_of: Callable[[KafkaCall, EpochMember], Awaitable[Any]],
) -> list[Any]:
    """Returns a structure of this `kind` for each group that the request names."""
    groups = []
    for name in dict.fromkeys(request.group_ids):
        await call.pace(10)
        try:
            found = await api.groups.describe_epochs(name, machine, call.context)
        except FAILURES as why:
            groups.append(kind(group_id=name, **error_fields(call, why)))
            continue
        group = kind(
            group_id=name,
            group_state=found.state.value,
            group_epoch=found.epoch,
            assignment_epoch=found.assignment_epoch,
            assignor_name=found.assignor,
            members=[await member_of(call, member) for member in found.members],
        )
        if request.include_authorized_operations:
            group.authorized_operations = await group_operations(api, call, name)
        groups.append(group)
    return groups


def described_assignment(kind: Any, assignment: Assignment) -> Any:
    return kind(
        topic_partitions=[
            kind.TopicPartitions(
                topic_id=topic_uuid(topic.topic_id),
                topic_name=kafka_name(topic.name) or topic.name,
                partitions=sorted(numbers),
            )
            for topic, numbers in sorted(assignment.items())
        ]
    )
