"""Implements `quorumq record move` and `quorumq record replace`. Both start a redrive operation."""

from __future__ import annotations

from typing import BinaryIO

import click

from node.base.records.batches import NEW_BODY_BYTES_MAX
from node.cli.framework import option
from node.cli.framework.labels import subscription_label
from node.cli.framework.session import parse_number_pair
from node.cli.messages.positions import position_arguments
from node.cli.nodes.operations import operate, wait_option
from quorumq.v1 import admin_pb2 as pb


@click.command("move")
@position_arguments()
@click.option(
    "--to",
    "destination",
    nargs=2,
    required=True,
    metavar="TOPIC SUBSCRIPTION",
    help="The queue that receives the records. A declared queue's subscription is `queue`.",
)
@option.flag("--all", "is_all", help="Move all waiting records.")
@option.repeated("--dedup-id", "dedup_ids", help="Move the record with this dedup_id.")
@click.option("--key", help="Move the records with this key.")
@click.option(
    "--filter",
    "expression",
    metavar="EXPRESSION",
    help="Move the records that match this condition on the key, the headers or a JSON body.",
)
@option.positive("--count", help="Move at most this many records.")
@option.positive("--rate", default=None, help="Maximum records per second.")
@option.flag("--dry-run", help="Count the selected records without moving them.")
@wait_option
def move(
    topic: str,
    subscription: str,
    *,
    positions: tuple[str, ...],
    destination: tuple[str, str],
    is_all: bool,
    dedup_ids: tuple[str, ...],
    key: str | None,
    expression: str | None,
    count: int | None,
    rate: int | None,
    dry_run: bool,
    wait: bool,
) -> None:
    """Move waiting records of a queue to another queue, exactly once.

    A record must match all given conditions. It keeps its key, headers, delay and expiry, and stays
    in the topic for other subscriptions. One that a consumer holds is not moved, and makes the
    command fail; pause the queue to prevent that. Use `quorumq cluster cancel` to stop a move.
    """
    if expression == "":  # In a request, this means all records.
        raise click.UsageError("--filter is empty")
    has_condition = bool(positions or dedup_ids or expression or key is not None)
    if is_all and has_condition:
        raise click.UsageError("--all cannot be combined with positions or conditions")
    if not (is_all or has_condition or count):
        text = "give records as PARTITION:OFFSET, or --dedup-id, --key, --filter, --count or --all"
        raise click.UsageError(text)
    request = _move_request(topic, subscription, positions, destination)
    conditions = pb.RedriveRequest(
        dedup_ids=dedup_ids,
        key=None if key is None else key.encode(),
        filter=expression,
        max_records=count,
        records_per_s_max=rate,
        dry_run=dry_run,
    )
    request.MergeFrom(conditions)

    def summary(operation: pb.Operation) -> str:
        verb = "dry run: would move" if dry_run else "moved"
        noun = "record" if operation.steps_done == 1 else "records"
        return f"{verb} {operation.steps_done:,} {noun} to {subscription_label(*destination)}"

    operate(lambda client: client.admin._start_redrive(request), wait=wait, summary=summary)


@click.command("replace")
@position_arguments("PARTITION:OFFSET")
@click.option(
    "--value-file",
    "body",
    type=click.File("rb"),
    # The command can run twice to find its queue, but standard input can be read only once.
    callback=lambda ctx, _, file: None if ctx.resilient_parsing else read_body(file),
    required=True,
    help="The file with the new body, or - for standard input.",
)
def replace(topic: str, subscription: str, positions: tuple[str, ...], body: bytes) -> None:
    """Replace the body of a record that waits in a queue.

    The record leaves the queue, and a copy with the new body joins the queue's end. Other
    subscriptions keep the original. For a dead letter, use `quorumq dlq redrive --value-file`.
    """
    if len(positions) != 1:
        raise click.UsageError("give one record as PARTITION:OFFSET")
    request = _move_request(topic, subscription, positions, (topic, subscription))
    request.value = body
    queue = subscription_label(topic, subscription)
    text = f"replaced {positions[0]} by a corrected copy at the end of {queue}"
    operate(lambda client: client.admin._start_redrive(request), wait=True, summary=lambda _: text)


def read_body(file: BinaryIO) -> bytes:
    """Refuses an empty file, which is what a failed command in a pipeline leaves, and a file that
    is too large, of which it reads only the beginning."""
    body = file.read(NEW_BODY_BYTES_MAX + 1)
    if not body:
        raise click.BadParameter("the new body is empty", param_hint="--value-file")
    if len(body) > NEW_BODY_BYTES_MAX:
        text = f"the new body has more than {NEW_BODY_BYTES_MAX} bytes"
        raise click.BadParameter(text, param_hint="--value-file")
    return body


def _move_request(
    topic: str, subscription: str, positions: tuple[str, ...], destination: tuple[str, str]
) -> pb.RedriveRequest:
    request = pb.RedriveRequest(subscription=subscription, moves_backlog=True)
    request.destination_topic, request.destination_subscription = destination
    for text in positions:
        partition, offset = parse_number_pair(text, form="PARTITION:OFFSET")
        request.selection.records.add(partition=partition, offset=offset)
    if positions:
        request.selection.dead_letter_topic = topic
    else:
        request.dead_letter_topic = topic
    return request
