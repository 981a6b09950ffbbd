"""Implements `quorumq transaction`, and shows open transactions for other commands."""

from __future__ import annotations

import re
import time
from collections.abc import Iterable
from typing import Any

import click

from node.cli.completion import complete_transaction, complete_transactional_id
from node.cli.framework import failures, option
from node.cli.framework.groups import CommandGroup
from node.cli.framework.namespaces import namespace_option
from node.cli.framework.numbers import Milliseconds
from node.cli.framework.output import Output, as_dict
from node.cli.framework.session import change, confirm, current_output, options, run, yes_option
from quorumq.v1 import transactions_pb2 as pb
from quorumq.v1.admin_pb2 import PartitionTransaction, SubscriptionPartition

_UNFINISHED = (
    pb.TRANSACTION_STATE_OPEN,
    pb.TRANSACTION_STATE_COMMITTING,
    pb.TRANSACTION_STATE_ABORTING,
)
_COLUMNS = (
    ("transaction", "transaction_id"),
    ("namespace", "namespace"),
    ("transactional id", "transactional_id"),
    ("state", "state"),
    ("age", "age_ms"),
    ("timeout", "timeout_ms"),
    ("partitions", "participant_count"),
    ("principal", "principal"),
)
_PARTITION_COLUMNS = (
    ("partition", "partition"),
    ("transaction", "transaction_id"),
    ("age", "age_ms"),
    ("first offset", "first_offset"),
    ("held back", "withheld_records"),
)

_with_target = options(
    click.argument("transaction", required=False, shell_complete=complete_transaction),
    click.option(
        "--transactional-id",
        shell_complete=complete_transactional_id,
        help="Choose the latest transaction of this id instead.",
    ),
    namespace_option,
)


@click.group("transaction", cls=CommandGroup)
def command() -> None:
    """List, describe and abort transactions."""


@command.command("list")
@click.option(
    "--older-than",
    "older_than_ms",
    type=Milliseconds(0, 2**63 - 1),
    default=0,
    help="List only transactions that began at least this long ago, such as 30s.",
)
@option.text("--prefix", help="List only transactional ids with this prefix.")
@option.flag("--all", "include_idle", help="Also list idle transactional ids.")
def list_transactions(**given: Any) -> None:
    """List the transactions that have not ended in all their partitions, oldest first."""
    found = run(lambda client: client.admin.list_transactions(**given))
    rows = sorted(map(_as_dict, found.transactions), key=lambda row: -row.get("age_ms", -1))
    for row in rows:
        del row["participants"]  # Only a description has them.
    current_output().items(rows, _COLUMNS)
    if count := found.unavailable_coordinators:
        text = f"the list is incomplete, because {count} of the coordinators did not answer"
        raise failures.CommandFailed("NO_LEADER", text)


@command.command("describe")
@_with_target
def describe(transaction: str | None, **target: Any) -> None:
    """Show a transaction and its partitions.

    TRANSACTION has the form PRODUCER-NUMBER, and is known until it has ended in all partitions.
    """
    _name(transaction, target["transactional_id"])
    _show(run(lambda client: client.admin.describe_transaction(transaction, **target)))


@command.command("abort")
@_with_target
@yes_option
def abort(transaction: str | None, yes: bool, **target: Any) -> None:
    """Abort an open transaction.

    Its records are discarded, those behind them are delivered, and the queue records that it has
    acknowledged count a failed attempt. Its producer gets an error.
    """
    name = _name(transaction, target["transactional_id"])
    confirm(yes, "aborting a transaction", f"Abort {name}?")
    aborted = change(lambda client: client.admin.abort_transaction(transaction, **target))
    _show(aborted)


def show_open(output: Output, found: Iterable[PartitionTransaction], title: str) -> None:
    """Prints a table of open transactions, if any. The caller's JSON includes them already."""
    if output.form != "table":
        return
    rows = [as_dict(transaction) for transaction in found]
    if rows:
        output.items(rows, _PARTITION_COLUMNS, title=title)


def show_blocking(output: Output, partitions: Iterable[SubscriptionPartition]) -> None:
    found = (one.blocking_transaction for one in partitions if one.HasField("blocking_transaction"))
    show_open(output, found, "Held back by transactions")


def _name(transaction: str | None, transactional_id: str | None) -> str:
    """Validates the choice of a transaction, and describes it for a prompt."""
    if (transaction is None) == (transactional_id is None):
        raise click.UsageError("give exactly one of TRANSACTION and --transactional-id")
    if transaction is not None and not re.fullmatch(r"[0-9]+-[0-9]+", transaction):
        raise click.UsageError(
            "TRANSACTION has the form PRODUCER-NUMBER; use --transactional-id for a producer's name"
        )
    return f"transaction {transaction}" if transaction else f"the transaction of {transactional_id}"


def _as_dict(info: pb.TransactionInfo) -> dict[str, Any]:
    row = as_dict(info)
    if info.state in _UNFINISHED:
        row["age_ms"] = max(0, time.time_ns() // 1_000_000 - info.started_at_ms)
    return row


def _show(info: pb.TransactionInfo) -> None:
    output = current_output()
    shown = _as_dict(info)
    if output.form != "table":
        output.one(shown)
        return
    participants = shown.pop("participants")
    # Other commands take this number, so it has no separators.
    output.one(shown | {"producer_id": str(info.producer_id or "")})
    if participants:
        output.items(participants, (("topic", "topic"), ("partition", "partition")))
