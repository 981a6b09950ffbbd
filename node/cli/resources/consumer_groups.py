"""Implements `quorumq group`."""

from __future__ import annotations

from typing import Any

import click

from node.cli.completion import complete_group, complete_topic
from node.cli.framework import failures, option
from node.cli.framework.groups import CommandGroup
from node.cli.framework.impacts import confirm_removal, confirm_seeks
from node.cli.framework.output import as_dict, shown, shown_name
from node.cli.framework.session import change, current_output, run, yes_option
from node.cli.messages.read import one_start_for_all, parse_start
from node.cli.resources.subscriptions import (
    SeekCommand,
    only_partitions,
    partition_dict,
    positions_after,
    seek_request,
)
from quorumq import Client, Start, methods
from quorumq.v1 import admin_pb2 as pb

_LIST_COLUMNS = (
    ("group", "name"),
    ("state", "state"),
    ("members", "member_count"),
    ("backlog", "lag_records"),
    ("topics", "topics"),
    ("type", "type"),
)
_MEMBER_COLUMNS = (
    ("member", "member_id"),
    ("client", "client_id"),
    ("instance", "instance_id"),
    ("host", "client_host"),
    ("assignment", "assignment"),
)
_PARTITION_COLUMNS = (
    ("topic", "topic"),
    ("partition", "partition"),
    ("position", "ack_floor"),
    ("end", "next_offset"),
    ("backlog", "backlog_records"),
    ("oldest", "oldest_unsettled_ms"),
    ("member", "session_id"),
    ("error", "error"),
)
_SHARE_COLUMNS = (
    ("topic", "topic"),
    ("partition", "partition"),
    ("start", "ack_floor"),
    ("end", "next_offset"),
    ("backlog", "backlog_records"),
    ("leased", "leased_records"),
    ("to dead letters", "dead_lettering_records"),
    ("oldest", "oldest_unsettled_ms"),
    ("error", "error"),
)
_MOVED_COLUMNS = (("topic", "topic"), ("partition", "partition"), ("position", "position"))


@click.group("group", cls=CommandGroup)
def command() -> None:
    """List, describe, seek and delete Kafka consumer groups and share groups."""


@command.command("list")
@option.text("--contains", help="List only names that contain this text.")
def list_groups(contains: str) -> None:
    """List groups with their type, members and backlog.

    The backlog is the figure that Kafka's tools report, so that of a share group includes its
    leased records. It comes from a sample that is up to 30 seconds old, and is - if not known.
    """
    found = run(
        lambda client: client.admin.list_consumer_groups(name_contains=contains, with_lag=True)
    )
    current_output().messages(found, _LIST_COLUMNS)


@command.command("describe")
@click.argument("group", shell_complete=complete_group)
def describe(group: str) -> None:
    """Show the members of a group, and its position and backlog in each partition."""
    described = run(lambda client: client.admin.describe_consumer_group(group))
    output = current_output()
    if output.form != "table":
        output.one(as_dict(described))
        return
    summary = as_dict(described.group)
    del summary["subscription"]
    output.one(summary | {key: summary.get(key) for key in ("member_count", "lag_records")})
    if described.members:
        output.items([_member_row(member) for member in described.members], _MEMBER_COLUMNS)
    columns = _SHARE_COLUMNS if described.group.type == "share" else _PARTITION_COLUMNS
    output.items([row for one in described.topics for row in _rows(one)], columns)


@command.command("seek", cls=SeekCommand)
@click.argument("group", shell_complete=complete_group)
@click.argument("start", callback=parse_start)
@click.option("--topic", shell_complete=complete_topic, help="Move only in this topic.")
@only_partitions
@yes_option
def seek(
    group: str, start: Start, topic: str | None, partitions: tuple[int, ...], yes: bool
) -> None:
    """Move a group without members to a new position, by default in all of its topics.

    START is earliest, latest, an offset, an ISO 8601 time, or a relative time such as -1h. If it
    would skip records, it asks first, and a script needs --yes.
    """
    if topic == "":
        raise click.UsageError("--topic is empty")

    async def plan(client: Client) -> list[pb.SeekRequest]:
        info = (await client.admin.describe_consumer_group(group)).group
        if topic is None and info.state != "Empty":
            # Otherwise it would move in the topics that its members do not read, and then fail.
            text = f"consumer group {group} has members; stop them first"
            raise failures.CommandFailed("OPERATION_CONFLICT", text)
        topics = [topic] if topic else info.topics
        if len(topics) > 1 and (partitions or isinstance(start, int)):
            raise click.UsageError("an offset or --partition needs --topic: the group has several")
        return [seek_request(name, info.subscription, start, partitions) for name in topics]

    async def work(client: Client) -> list[dict[str, Any]]:
        rows: list[dict[str, Any]] = []
        for request in requests:
            moved = await positions_after(client, request)
            full = request.topic if "/" in request.topic else f"default/{request.topic}"
            rows += ({"topic": full, "partition": n, "position": moved[n]} for n in sorted(moved))
        return rows

    requests = run(plan)
    with one_start_for_all(partitions):
        confirm_seeks(yes, requests)
        current_output().items(change(work), _MOVED_COLUMNS)


@command.command("delete")
@click.argument("group", shell_complete=complete_group)
@yes_option
def delete(group: str, yes: bool) -> None:
    """Delete a group without members, and its position in every topic."""
    request = pb.DeleteConsumerGroupRequest(name=group)
    question = f"Delete consumer group {shown(group)}?"
    doing = "deleting a consumer group"
    request.consent = confirm_removal(yes, doing, question, delete_consumer_group=request)
    change(lambda client: client.admin._call(methods.DELETE_CONSUMER_GROUP, request))


def _member_row(member: pb.ConsumerGroupMember) -> dict[str, Any]:
    assignment = [
        f"{shown_name(one.topic)} ({','.join(map(str, one.partitions))})"
        for one in member.assignment
    ]
    return as_dict(member) | {"assignment": assignment}


def _rows(topic: pb.ConsumerGroupTopic) -> list[dict[str, Any]]:
    if topic.HasField("error"):
        return [{"topic": topic.topic, "error": topic.error.message}]
    return [{"topic": topic.topic, **partition_dict(one)} for one in topic.partitions]
