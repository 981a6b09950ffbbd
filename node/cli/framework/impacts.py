"""Prints the estimate of what a change would delete."""

from __future__ import annotations

import sys
from contextlib import redirect_stdout, suppress

from node.base.impact_text import described_loss
from node.base.rpc.provisioning_methods import PREVIEW_CALLS
from node.cli.framework import failures
from node.cli.framework.output import Output, as_dict, shown
from node.cli.framework.session import confirm, run
from node.v1.provisioning_pb2 import PlannedCall, PreviewCallsRequest
from quorumq import Client, QuorumqError
from quorumq.v1 import policies_pb2 as pb

_IMPACT_COLUMNS = (
    ("queue", "queue"),
    ("topic", "topic"),
    ("subscription", "subscription"),
    ("deleted", "deleted_messages"),
    ("size", "deleted_bytes"),
    ("dead-lettered", "dead_lettered_messages"),
    ("expires", "expires"),
    ("incomplete", "is_incomplete"),
    ("at least", "is_partial"),
    ("at most", "is_upper_bound"),
    ("because of", "settings"),
)


def print_losses(impact: pb.PolicyImpact) -> None:
    rows = [
        as_dict(resource) | ({"topic": None, "subscription": None} if resource.queue else {})
        for resource in impact.resources
    ]
    if rows:
        used = [(heading, key) for heading, key in _IMPACT_COLUMNS if any(row[key] for row in rows)]
        Output("table").items(rows, used)


def warn_of_losses(impact: pb.PolicyImpact | None, action: str) -> None:
    """Writes to standard error, so that the command's result keeps its form."""
    if impact is None:
        return
    with redirect_stdout(sys.stderr):
        print_losses(impact)
    if impact.may_delete_data:
        for text in (*impact.warnings, f"{action} {described_loss(impact)}"):
            failures.warn(shown(text))


def confirm_deletion(yes: bool, doing: str, question: str, call: PlannedCall) -> None:
    """Works like `confirm`, but first says what the deletion does to other queues."""

    async def warn(client: Client) -> None:
        with suppress(QuorumqError):  # The deletion reports its own failure.
            request = PreviewCallsRequest(calls=[call])
            impact = (await client.routing._call(PREVIEW_CALLS, request)).impact
            for text in impact.warnings:
                failures.warn(shown(text))
            if impact.warnings:
                with redirect_stdout(sys.stderr):
                    print_losses(impact)

    if yes or sys.stdin.isatty():
        run(warn)
    confirm(yes, doing, question)
