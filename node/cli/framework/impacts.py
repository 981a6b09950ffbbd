"""Prints the estimate of what a change would delete, and asks before the change is made."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, redirect_stdout, suppress
from functools import partial
from typing import Any, TypedDict

from node.base.impact_text import ALREADY_ACCEPTED, described_loss
from node.cli.framework import failures, option
from node.cli.framework.output import Output, as_dict, shown, shown_name
from node.cli.framework.session import confirm, current_output, options, run, yes_option
from node.definitions.plan.contents import impact_of_call, removal_impact
from node.v1.provisioning_pb2 import PlannedCall
from quorumq import Client, QuorumqError, methods
from quorumq.errors import ConnectionLost, InternalError, RequestTimeout, Unavailable
from quorumq.v1 import policies_pb2 as pb
from quorumq.v1.admin_pb2 import AlterSubscriptionRequest, SeekRequest

_REPORT_TIMEOUT_S = 3.0  # A count must not hold up the deletion of a topic that has no leader.
_IMPACT_COLUMNS = (
    ("queue", "queue"),
    ("topic", "topic"),
    ("subscription", "subscription"),
    ("deleted", "deleted_messages"),
    ("size", "deleted_bytes"),
    ("held by consumers", "held_messages"),
    ("dead-lettered", "dead_lettered_messages"),
    ("expires", "expires"),
    ("incomplete", "is_incomplete"),
    ("at least", "is_partial"),
    ("at most", "is_upper_bound"),
    ("because of", "settings"),
)
_NO_ESTIMATE = ConnectionLost, InternalError, RequestTimeout, Unavailable

Estimator = Callable[[Client], Awaitable[pb.PolicyImpact]]

alteration_options = options(
    option.flag("--dry-run", help="Show what would be deleted, but change nothing."), yes_option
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
        _warn(*impact.warnings, f"{action} {described_loss(impact)}")


def _warn(*texts: str) -> None:
    for text in texts:
        failures.warn(shown(text))


async def alteration_impact(client: Client, **alteration: Any) -> pb.PolicyImpact:
    request = pb.PreviewAlterationRequest(**alteration)
    return (await client.policies._call(methods.PREVIEW_ALTERATION, request)).impact


def show_dry_run(estimate: Estimator) -> None:
    """Prints what an alteration would delete."""
    impact = run(estimate)
    output = current_output()
    if output.form != "table":
        output.one({"dry_run": True, "impact": as_dict(impact)})
        return
    _warn(*impact.warnings)
    print_losses(impact)
    loss = described_loss(impact) if impact.may_delete_data else "deletes no messages"
    print(shown(f"This change {loss}."))
    print("This was a dry run. Nothing was changed.")


class Permit(TypedDict, total=False):
    """The fields with which a request passes on what the user has agreed to."""

    allow_data_loss: bool
    consent: bytes


def confirm_alteration(yes: bool, estimate: Estimator) -> Permit:
    """Says what an alteration deletes, and asks for consent to that. Raises click.Abort or
    click.UsageError."""
    (impact,) = _estimated(estimate)
    if not impact.may_delete_data and ALREADY_ACCEPTED in impact.warnings:
        failures.warn(ALREADY_ACCEPTED)
    return _confirm_losses(yes, [impact], "this change")[0]


def confirm_seeks(yes: bool, seeks: Sequence[SeekRequest]) -> None:
    """Says what the seeks skip, asks for consent to that, and adds it to the requests."""

    async def impact_of(client: Client, seek: SeekRequest) -> pb.PolicyImpact:
        starts = [one.start for one in seek.partitions] or [seek.start]
        if all(start.HasField("earliest") for start in starts):
            return pb.PolicyImpact()
        return await removal_impact(client, seek=seek)

    impacts = _estimated(*(partial(impact_of, seek=seek) for seek in seeks))
    for seek, permit in zip(seeks, _confirm_losses(yes, impacts, "this seek"), strict=True):
        seek.MergeFrom(SeekRequest(**permit))


def confirm_pauses(yes: bool, pauses: Sequence[AlterSubscriptionRequest]) -> list[Permit]:
    """Says what limits do during the pauses, and asks for consent if they delete messages. That
    covers any number of messages, because the backlogs keep growing."""
    impacts = _estimated(*(partial(alteration_impact, subscription=pause) for pause in pauses))
    harmless = (impact for impact in impacts if not impact.may_delete_data)
    _warn(*dict.fromkeys(text for impact in harmless for text in impact.warnings))
    for impact in impacts:
        impact.consent = impact.unlimited_consent
    return _confirm_losses(yes, impacts, "this pause")


def _confirm_losses(yes: bool, impacts: Sequence[pb.PolicyImpact], action: str) -> list[Permit]:
    losing = [impact for impact in impacts if impact.may_delete_data]
    for impact in losing:
        warn_of_losses(impact, action)
    if losing:
        confirm(yes, f"making {action}", "Continue?")
    return [permit_for(impact, yes=yes) for impact in impacts]


def permit_for(impact: pb.PolicyImpact, *, yes: bool) -> Permit:
    """An answer covers only what was shown, unless nothing could be. --yes covers any loss."""
    if yes or (impact.may_delete_data and not impact.consent):
        return {"allow_data_loss": True}
    return {"consent": impact.consent}


def confirm_removal(yes: bool, doing: str, question: str, **removal: Any) -> bytes:
    """Asks before a deletion or purge, which is given as a field of PreviewRemovalRequest. Returns
    the request's `consent`. Raises click.Abort, click.UsageError or CommandFailed."""
    if yes:
        return b""
    with preparing_question(yes, doing):
        (impact,) = _estimated(partial(removal_impact, **removal))
    _warn(*impact.warnings)
    loss = described_loss(impact) if impact.may_delete_data else "deletes no messages"
    confirm(yes, doing, question, effect=f"This {loss}")
    return impact.consent


@contextmanager
def preparing_question(yes: bool, doing: str) -> Iterator[None]:
    """Surrounds the queries that precede a confirmation. If they fail in a script that lacks
    --yes, it reports the latter, so that the exit code does not depend on the cluster."""
    try:
        yield
    except failures.CommandFailed:
        if not sys.stdin.isatty():
            confirm(yes, doing, "")
        raise


def report_removal(**removal: Any) -> None:
    """Says what a deletion with --yes removes, for a command whose result has no count."""

    async def report(client: Client) -> None:
        with suppress(QuorumqError, TimeoutError):  # The deletion reports its own failure.
            async with asyncio.timeout(_REPORT_TIMEOUT_S):
                impact = await removal_impact(client, **removal)
            if impact.may_delete_data:
                failures.warn(shown_name(shown(f"this {described_loss(impact)}")))

    run(report)


def _estimated(*estimates: Estimator) -> list[pb.PolicyImpact]:
    """Turns a failed estimate into a possible loss. The change needs less, and may succeed."""

    async def unless_unknown(estimate: Estimator, client: Client) -> pb.PolicyImpact:
        try:
            return await estimate(client)
        except _NO_ESTIMATE as error:
            warning = f"what this change deletes is unknown: {error.message}"
            return pb.PolicyImpact(may_delete_data=True, warnings=[warning])

    async def all_of(client: Client) -> list[pb.PolicyImpact]:
        return [await unless_unknown(estimate, client) for estimate in estimates]

    return run(all_of)


def warn_of_deletion(yes: bool, call: PlannedCall) -> None:
    """Says what a deletion does to other queues, unless it is bound to lack a confirmation."""

    async def warn(client: Client) -> None:
        with suppress(QuorumqError):  # The deletion reports its own failure.
            impact = await impact_of_call(client, call)
            _warn(*impact.warnings)
            if impact.warnings:
                with redirect_stdout(sys.stderr):
                    print_losses(impact)

    if yes or sys.stdin.isatty():
        run(warn)
