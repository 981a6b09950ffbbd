"""Implements `quorumq topic`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import click
from google.protobuf.field_mask_pb2 import FieldMask

from node.cli.activity.transactions import show_open
from node.cli.completion import complete_topic
from node.cli.framework import failures, option
from node.cli.framework.configs import changes_given, config_option, reset_option, settings_given
from node.cli.framework.groups import CommandGroup
from node.cli.framework.impacts import (
    alteration_impact,
    alteration_options,
    confirm_alteration,
    confirm_removal,
    preparing_question,
    report_removal,
    show_dry_run,
)
from node.cli.framework.listings import contains_option, limit_option, limited
from node.cli.framework.namespaces import listed_namespace_option
from node.cli.framework.numbers import Milliseconds, lifetime_option
from node.cli.framework.output import as_dict, shown_bytes, shown_name, shown_time, table
from node.cli.framework.session import change, confirm, current_output, options, run, yes_option
from node.cli.nodes.disk_space import warn_of_obstacles
from node.cli.resources.effective_settings import EffectiveSettings, describe_with_settings
from node.cli.resources.list_figures import BACKLOG_COLUMN, SIZE_COLUMN, ListFigures, sort_option
from node.store.metadata.topics.model import SHARED_TOPIC, is_short_name
from quorumq import Client, methods
from quorumq.offsets import Start
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.queues_pb2 import ListOrder

_LIST_COLUMNS = (
    ("topic", "name"),
    ("partitions", "partitions"),
    ("replicas", "replication_factor"),
    ("placement", "placement"),
    ("retention size", "retention_bytes"),
    ("retention time", "retention_ms"),
    ("created", "created"),
    ("id", "topic_id"),
    SIZE_COLUMN,
    BACKLOG_COLUMN,
)
RESTRICTION_COLUMNS = (("read-only", "read_only_reason"), ("protected by", "protected_by"))
# After a change, a table has these and the settings that were given. `describe` has all.
_MAIN_FIELDS = (
    *("name", "partitions", "replication_factor", "pending_replication_factor", "placement"),
    *("retention_bytes", "retention_ms", "record_bytes_max", "read_only_reason", "operation_id"),
)
_PARTITION_HEADINGS = (
    *("partition", "leader", "replicas (* in sync, ~ learner)"),
    *("earliest", "latest", "records", "size", "producers", "error"),
)
# Without a leader nothing else is known of a partition. A 0 there would look like lost records.
_KNOWN_WITHOUT_LEADER = ("partition", "leader", "replicas", "recovered_at_ms", "error")

placement_option = click.option(
    "--placement",
    type=click.Choice(["shared", "dedicated"]),
    help="Share a Raft group with others, which costs nothing while idle, or have one's own.",
)
# A policy has these too.
retention_options = options(
    click.option("--replication-factor", type=int, help="Number of replicas per partition."),
    placement_option,
    click.option(
        "--retention-bytes",
        metavar="SIZE",
        help="Maximum size of each partition, such as 1GB. 0 means unlimited.",
    ),
    lifetime_option(
        "--retention-ms",
        "--retention",
        type=Milliseconds(0),
        help="Maximum age of records, such as 7d. 0 means unlimited.",
    ),
    click.option(
        "--local-retention-bytes",
        metavar="SIZE",
        help="Move older records to the remote store above this size per partition. 0 means never.",
    ),
    click.option(
        "--local-retention-ms",
        "--local-retention",
        type=Milliseconds(0),
        help="Move records to the remote store at this age, such as 6h. 0 means never.",
    ),
)
_with_settings = options(
    retention_options,
    click.option(
        "--compaction/--no-compaction",
        default=None,
        help="Keep only the latest record of each key. Every record then needs a key.",
    ),
    config_option(pb.TopicConfig),
)


@click.group("topic", cls=CommandGroup)
def command() -> None:
    """Create, list, describe, alter and delete topics."""


@command.command("create")
@click.argument("name")
@click.option(
    "--partitions",
    type=int,
    help="Number of partitions, which can be raised later but not lowered. Default: 1.",
)
@_with_settings
def create(name: str, more: tuple[str, ...], **given: Any) -> None:
    """Create a topic. Succeeds if an identical topic already exists."""
    wanted = settings_given(pb.TopicConfig, more, given)
    config = pb.TopicConfig(**wanted)
    topic, effective = describe_with_settings(
        lambda client: client.admin.create_topic(name, config=config), changes=True, topic=name
    )
    _show_changed(_topic_dict(topic), effective, wanted)
    effective.warn_if_overridden(wanted)
    warn_if_placed_otherwise(given["placement"], topic.config.placement == pb.PLACEMENT_SHARED)
    factor = topic.config.replication_factor
    if pending := topic.pending_replication_factor:
        failures.warn(
            f"the cluster has nodes for {factor} of {pending} replicas. The topic gets the others"
            f" when the cluster has {pending} nodes"
        )
    elif factor % 2 == 0:
        failures.warn(
            f"a majority of the replicas must be up, so {factor} survive no more failures than"
            f" {factor - 1}"
        )


def _show_changed(
    topic: dict[str, Any], effective: EffectiveSettings, changed: Iterable[str]
) -> None:
    """A table has the retention that applies, which may be a policy's, or none at all."""
    output = current_output()
    if output.form == "table" and effective.response is not None:
        settings = effective.response.settings
        retention = {
            "retention_ms": settings.retention_ms,
            "retention_bytes": settings.retention_bytes,
        }
        topic = topic | retention
    output.summary(topic, (*_MAIN_FIELDS, *changed))


def warn_if_placed_otherwise(wanted: str | None, is_shared: bool) -> None:
    if wanted == ("dedicated" if is_shared else "shared"):
        advice = ". `quorumq topic alter NAME --placement dedicated` moves it" if is_shared else ""
        failures.warn(
            f"it is not {wanted}, because it already existed or an operator policy applies{advice}"
        )


@command.command("list")
@option.text("--prefix", help="List only names with this prefix.")
@listed_namespace_option
@contains_option
@limit_option
@sort_option
def list_topics(
    prefix: str, namespace: str | None, contains: str, limit: int, order: ListOrder | None
) -> None:
    """List topics with their sizes, and the largest backlog of their subscriptions."""
    if namespace is None and "/" in prefix and is_short_name(prefix.partition("/")[0]):
        namespace, _, prefix = prefix.partition("/")
    figures = ListFigures()

    async def work(client: Client) -> list[pb.TopicInfo]:
        found = await client.admin.list_topics(
            namespace=namespace, prefix=prefix, name_contains=contains, limit=limit + 1, order=order
        )
        await figures.load(client, (topic.name for topic in found[:limit]))
        return found

    topics = [_topic_dict(topic) | figures.of(topic.name) for topic in limited(run(work), limit)]
    columns: list[tuple[str, str]] = list(_LIST_COLUMNS)
    for heading, key in RESTRICTION_COLUMNS:
        if any(key in topic for topic in topics):
            columns.append((heading, key))
    figures.show(topics, columns, order)


@command.command("describe")
@click.argument("name", shell_complete=complete_topic)
def describe(name: str) -> None:
    """Show a topic's settings, partitions, replicas and open transactions."""

    described, effective = describe_with_settings(
        lambda client: client.admin.describe_topic(name), topic=name
    )
    output = current_output()
    if output.form != "table":
        partitions = partition_dicts(described)
        output.one({**as_dict(described), "partitions": partitions, **effective.fields()})
        return
    output.one(_topic_dict(described.topic))
    effective.print_table()
    _print_partitions(described.partitions)
    listed = [one for partition in described.partitions for one in partition.open_transactions]
    show_open(output, listed, "Open transactions")
    if more := sum(one.open_transaction_count for one in described.partitions) - len(listed):
        print(f"and {more:,} more; see `quorumq transaction list`")
    for partition in described.partitions:
        if partition.HasField("expires_at_ms"):
            print(f"the Redis key expires {shown_time(partition.expires_at_ms)}")
        if partition.HasField("recovered_at_ms"):
            when = shown_time(partition.recovered_at_ms)
            print(f"partition {partition.partition} lost its majority, and was recovered {when}:")
            print("  acknowledged records from before may be missing")
            print("  after a damaged disk, `quorumq cluster health` lists the known losses")
    if described.subscriptions:
        print(f"subscriptions: {shown_name(', '.join(described.subscriptions))}")


def _print_partitions(partitions: Sequence[pb.PartitionDescription]) -> None:
    rows = [partition_row(one) for one in partitions]
    headings = list(_PARTITION_HEADINGS)

    def add(heading: str, before: str, cell: Callable[[pb.PartitionDescription], str]) -> None:
        """Inserts a column before the one with the heading `before`."""
        at = headings.index(before)
        headings.insert(at, heading)
        for row, one in zip(rows, partitions, strict=True):
            row.insert(at, "-" if one.HasField("error") else cell(one))

    if any(one.local_offset for one in partitions):
        add("local from", "latest", lambda one: str(one.local_offset or one.earliest_offset))
        add("local", "producers", lambda one: shown_bytes(one.stored_bytes - one.remote_bytes))
        add("remote", "producers", lambda one: shown_bytes(one.remote_bytes))
    if any(one.open_transaction_count for one in partitions):
        add(
            "stable",
            "latest",
            lambda one: str(one.stable_offset) if one.HasField("stable_offset") else "-",
        )
    table(rows, headings)


@command.command("alter")
@click.argument("name", shell_complete=complete_topic)
@click.option(
    "--partitions",
    type=int,
    help="Add partitions until the topic has this many. They cannot be removed again.",
)
@_with_settings
@reset_option
@alteration_options
def alter(
    name: str, more: tuple[str, ...], reset: tuple[str, ...], dry_run: bool, yes: bool, **given: Any
) -> None:
    """Change the settings of a topic, or add partitions.

    If that would delete records, or add partitions to a compacted topic, it asks first, and a
    script needs --yes.
    """
    wanted = changes_given(pb.TopicConfig, more, given, reset)
    request = pb.AlterTopicRequest(
        name=name, config=pb.TopicConfig(**wanted), update_mask=FieldMask(paths=[*wanted, *reset])
    )
    estimate = partial(alteration_impact, topic=request)
    if dry_run:
        show_dry_run(estimate)
        return
    permit = confirm_alteration(yes, estimate)
    request.MergeFrom(pb.AlterTopicRequest(**permit))

    async def work(client: Client) -> pb.AlterTopicResponse:
        response = await client.admin._call(methods.ALTER_TOPIC, request)
        if any("retention" in setting for setting in wanted):
            await warn_of_obstacles(client, name)
        return response

    altered, effective = describe_with_settings(work, changes=True, topic=name)
    shown = _topic_dict(altered.topic)
    if altered.HasField("operation_id"):
        shown["operation_id"] = altered.operation_id
    _show_changed(shown, effective, (*wanted, *reset))
    _warn_about_compaction(altered.topic.config, wanted)
    effective.warn_if_overridden(wanted)


def _warn_about_compaction(config: pb.TopicConfig, changed: dict[str, Any]) -> None:
    if changed.get("compaction") and (config.retention_ms or config.retention_bytes):
        failures.warn(
            "retention still deletes the latest record of a key. To keep every key, set"
            " --retention 0 --retention-bytes 0"
        )
    if config.compaction and "partitions" in changed:
        failures.warn(
            "compaction works per partition. A key that moves to an added partition leaves its"
            " last value behind, which a later tombstone does not remove"
        )


@command.command("activate")
@click.argument("name", shell_complete=complete_topic)
def activate(name: str) -> None:
    """Make an inert copy an ordinary topic.

    A topic that was set aside or restored under another name then sends its dead letters, including
    those that it has held back, and wildcards match it.
    """
    topic = change(lambda client: client.admin.activate_topic(name))
    current_output().summary(_topic_dict(topic), _MAIN_FIELDS)


@command.command("protect")
@click.argument("name", shell_complete=complete_topic)
def protect(name: str) -> None:
    """Refuse deletions, purges, forward seeks and settings that would delete records.

    This covers the topic's subscriptions and groups, in every protocol.
    """
    set_protection(name, is_protected=True)


@command.command("unprotect")
@click.argument("name", shell_complete=complete_topic)
@yes_option
def unprotect(name: str, yes: bool) -> None:
    """Lift a topic's own protection. It asks first if a queue or a Redis key would then expire."""
    set_protection(name, is_protected=False, yes=yes)


def set_protection(topic: str, *, is_protected: bool, yes: bool = False) -> None:
    """Changes a topic's own setting. Fails if a policy keeps the protection from being lifted."""
    request = pb.AlterTopicRequest(name=topic, config=pb.TopicConfig(protected=is_protected))
    if not is_protected:
        permit = confirm_alteration(yes, partial(alteration_impact, topic=request))
        request.MergeFrom(pb.AlterTopicRequest(**permit))

    async def work(client: Client) -> pb.TopicInfo:
        await client.admin._call(methods.ALTER_TOPIC, request)
        return (await client.admin.describe_topic(topic)).topic

    info = change(work)
    if info.protected_by and not is_protected:
        advice = "Change or delete that with `quorumq policy`"
        text = f"{info.name} is still protected by {info.protected_by}. {advice}"
        raise failures.CommandFailed("OPERATION_CONFLICT", text)
    current_output().one({"topic": info.name, "protected": is_protected})


@command.command("delete")
@click.argument("name", shell_complete=complete_topic)
@yes_option
def delete(name: str, yes: bool) -> None:
    """Delete a topic with its records and subscriptions."""
    if name == SHARED_TOPIC:
        question = "Delete the shared queues and streams that have lost all of their replicas?"
        confirm(yes, "deleting a topic", question)
        change(lambda client: client.admin.delete_topic(name))
        return
    request = pb.DeleteTopicRequest(name=name)
    question = f"Delete topic {name} and all its records?"
    request.consent = confirm_removal(yes, "deleting a topic", question, delete_topic=request)
    if yes:
        report_removal(delete_topic=request)

    change(lambda client: client.admin._call(methods.DELETE_TOPIC, request))


@command.command("purge")
@click.argument("name", shell_complete=complete_topic)
@option.non_negative("--partition", help="Delete only records of this partition.")
@option.non_negative(
    "--before",
    metavar="OFFSET",
    help="Delete only records below this offset. Requires --partition. Default: all records.",
)
@yes_option
def purge(name: str, partition: int | None, before: int | None, yes: bool) -> None:
    """Delete a topic's records but keep the topic.

    This affects all readers and subscriptions. To skip records in one subscription only, use
    `quorumq subscription purge`.
    """
    if before is not None and partition is None:
        raise click.UsageError("--before needs --partition: each partition has offsets of its own")

    async def up_to_now(client: Client) -> pb.DeleteRecordsRequest:
        topic = await client.admin._connection.topic(
            name, timeout_s=client.admin._timeout_s, confirm_partitions=partition is None
        )
        request = pb.DeleteRecordsRequest(topic=name, topic_id=topic.topic_id)
        if before is not None:
            request.before.add(partition=partition, offset=before)
            return request
        chosen = range(topic.partition_count) if partition is None else [partition]
        where: dict[int, Start] = dict.fromkeys(chosen, "latest")
        ends = await client.admin.list_offsets(name, where, include_uncommitted=True)
        for number, end in ends.items():
            request.before.add(partition=number, offset=end.offset)
        return request

    with preparing_question(yes, "deleting records"):
        request = run(up_to_now)
    question = f"Delete records of topic {name}?"
    confirm_removal(yes, "deleting records", question, delete_records=request)

    async def work(client: Client) -> pb.DeleteRecordsResponse:
        response = await client.admin._call(methods.DELETE_RECORDS, request)
        await warn_of_obstacles(client, name)
        return response

    deleted = change(work)
    shown = [{"partition": at.partition, "earliest_offset": at.offset} for at in deleted.earliest]
    output = current_output()
    if output.form == "table":
        print(f"{deleted.deleted_records:,} records deleted")
    output.items(shown, (("partition", "partition"), ("earliest", "earliest_offset")))
    offsets = zip(deleted.earliest, request.before, strict=True)
    if any(reached.offset < wanted.offset for reached, wanted in offsets):
        reason = deleted.warnings[0] if deleted.warnings else "a dead letter keeps some records"
        raise failures.CommandFailed("OPERATION_CONFLICT", reason)


def _topic_dict(topic: pb.TopicInfo) -> dict[str, Any]:
    pending = topic.pending_replication_factor
    return {
        "name": topic.name,
        "topic_id": topic.topic_id,
        **({"read_only_reason": topic.read_only_reason} if topic.read_only_reason else {}),
        **({"protected_by": topic.protected_by} if topic.protected_by else {}),
        **({"is_inert": True} if topic.is_inert else {}),
        **({"former_names": list(topic.former_names)} if topic.former_names else {}),
        **({"denied_sources": list(topic.denied_sources)} if topic.denied_sources else {}),
        **as_dict(topic.config),
        "placement": "SHARED" if topic.config.placement == pb.PLACEMENT_SHARED else "DEDICATED",
        **({"pending_replication_factor": pending} if pending else {}),
        **({"timestamp_type": "LogAppendTime"} if topic.uses_append_time else {}),
        "hash_slots": topic.hash_slots,
        "partition_epoch": topic.partition_epoch,
        "created_at_ms": topic.created_at_ms,
        "created": shown_time(topic.created_at_ms),
    }


def partition_dicts(described: pb.DescribeTopicResponse) -> list[dict[str, Any]]:
    """For JSON, without the fields of which nothing is known."""
    dicts = [as_dict(partition) for partition in described.partitions]
    return [
        {name: row[name] for name in row if "error" not in row or name in _KNOWN_WITHOUT_LEADER}
        for row in dicts
    ]


def partition_row(partition: pb.PartitionDescription) -> list[str]:
    """Returns one cell for each of _PARTITION_HEADINGS."""
    marks = []
    for replica in partition.replicas:
        learner = "~" if replica.role == pb.REPLICA_ROLE_LEARNER else ""
        marks.append(f"{learner}{replica.node_id}{'*' if replica.in_sync else ''}")
    numbers = (
        str(partition.earliest_offset),
        str(partition.latest_offset),
        f"{partition.record_count:,}",
        shown_bytes(partition.stored_bytes),
        f"{partition.producer_count:,}",
    )
    is_known = not partition.HasField("error")
    return [
        str(partition.partition),
        str(partition.leader.node_id) if partition.HasField("leader") else "-",
        " ".join(marks),
        *(number if is_known else "-" for number in numbers),
        "-" if is_known else partition.error.message,
    ]
