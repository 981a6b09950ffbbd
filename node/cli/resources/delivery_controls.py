"""Implements `pause`, `resume` and `throttle` for `quorumq queue` and `quorumq subscription`.

Each is an AlterSubscription. A pattern changes every match by itself, because a policy would take
the place of the policies that these queues have already.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from typing import Any

import click
from google.protobuf.field_mask_pb2 import FieldMask

from node.base.control_text import described_pause
from node.cli.framework import failures
from node.cli.framework.controls import controls_text, pause_end_text, rate_option
from node.cli.framework.impacts import alteration_impact, confirm_pauses
from node.cli.framework.numbers import Milliseconds, lifetime_option
from node.cli.framework.output import as_dict, shown
from node.cli.framework.session import change, current_output, failed, run, yes_option
from node.cli.resources.control_targets import Target, Targets
from node.store.metadata.topics.delivery_controls import PAUSE_FIELDS, RATE_FIELDS
from quorumq import Client, QuorumqError, methods
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.queues_pb2 import DeliveryControls

_AT_ONCE = 16
_YEAR_MS = 31_536_000_000

_Results = dict[Target, DeliveryControls]


def add_control_commands(group: click.Group, targets: Targets) -> None:
    """Adds the three commands to a group, whose `targets` define the arguments."""

    @group.command("pause")
    @targets.parameters
    @lifetime_option(
        "--for",
        "duration_ms",
        type=Milliseconds(1_000, _YEAR_MS),
        help="Resume by itself after this time, such as 30m. Default: pause until `resume`.",
    )
    @yes_option
    def pause(duration_ms: int | None, yes: bool, **named: Any) -> None:
        """Stop all deliveries. Consumers stay connected, and publishing and settling continue.

        If a TTL, a length limit or retention can delete messages meanwhile, it asks first, and a
        script needs --yes.
        """
        _pause(targets.find(**named), duration_ms, yes=yes)

    @group.command("resume")
    @targets.parameters
    @rate_option()
    def resume(rate: dict[str, Any] | None, **named: Any) -> None:
        """End a pause, and optionally set a rate limit in the same step.

        It cannot end a pause that a policy has set.
        """
        _resume(targets.find(**named), rate)

    @group.command("throttle")
    @targets.parameters
    @rate_option(required=True)
    def throttle(rate: dict[str, Any], **named: Any) -> None:
        """Set, change or remove the rate limit. If a policy has a lower one, that applies."""
        config = pb.SubscriptionConfig(**rate)
        found = targets.find(**named)
        streams = {one: "a stream has no rate limit" for one in found if one.is_matched_stream}
        _alter({one: _request(one, config, RATE_FIELDS) for one in _without(found, streams)})


def _pause(targets: Sequence[Target], duration_ms: int | None, *, yes: bool) -> None:
    def request_for(target: Target) -> pb.AlterSubscriptionRequest:
        config = pb.SubscriptionConfig(paused=True)
        if duration_ms is not None:
            config = pb.SubscriptionConfig(paused_until_ms=int(time.time() * 1000) + duration_ms)
        return _request(target, config, PAUSE_FIELDS)

    async def refusals_of_streams(client: Client) -> dict[Target, str]:
        """A pattern also matches the subscriptions of Kafka groups, which cannot be paused."""
        refusals = {}
        for stream in streams:
            try:
                await alteration_impact(client, subscription=request_for(stream))
            except QuorumqError as error:
                refusals[stream] = error.message
        return refusals

    if streams := [target for target in targets if target.is_matched_stream]:
        targets = _without(targets, run(refusals_of_streams))
    permits = confirm_pauses(yes, [request_for(target) for target in targets])
    requests = {}
    for target, permit in zip(targets, permits, strict=True):
        requests[target] = request_for(target)  # The pause begins after the user's answer.
        requests[target].MergeFrom(pb.AlterSubscriptionRequest(**permit))
    for target, controls in _alter(requests).items():
        if not controls.paused:
            text = f"the pause of {target.label} has ended already. Check this machine's clock"
            raise failures.CommandFailed("OPERATION_CONFLICT", text)


def _resume(targets: Sequence[Target], rate: dict[str, Any] | None) -> None:
    def request_for(target: Target) -> pb.AlterSubscriptionRequest:
        if rate is None or target.is_matched_stream:
            return _request(target, pb.SubscriptionConfig(), PAUSE_FIELDS)
        return _request(target, pb.SubscriptionConfig(**rate), (*PAUSE_FIELDS, *RATE_FIELDS))

    results = _alter({target: request_for(target) for target in targets})
    for target, controls in results.items():
        if controls.paused:
            pause = described_pause(controls, pause_end_text(controls))
            text = f"{target.label} is still {shown(pause)}. Change or delete that policy"
            raise failures.CommandFailed("OPERATION_CONFLICT", text)


def _without(targets: Sequence[Target], reasons: Mapping[Target, str]) -> list[Target]:
    """Leaves out the targets that have a reason. Raises CommandFailed if that leaves none."""
    for target, reason in reasons.items():
        failures.warn(f"{target.label} is left out: {shown(reason)}")
    if len(reasons) == len(targets):
        raise failures.CommandFailed("BAD_REQUEST", "no matching subscription can be changed")
    return [target for target in targets if target not in reasons]


def _request(
    target: Target, config: pb.SubscriptionConfig, fields: Sequence[str]
) -> pb.AlterSubscriptionRequest:
    return pb.AlterSubscriptionRequest(
        topic=target.topic,
        name=target.subscription,
        config=config,
        update_mask=FieldMask(paths=fields),
    )


def _alter(requests: dict[Target, pb.AlterSubscriptionRequest]) -> _Results:
    """Prints and returns what applies afterwards. A refusal does not stop the other requests, and
    fails the command at the end."""
    results: _Results = {}
    errors: dict[Target, QuorumqError] = {}

    async def work(client: Client) -> None:
        slots = asyncio.Semaphore(_AT_ONCE)

        async def alter(target: Target) -> None:
            try:
                async with slots:
                    altered = await client.admin._call(methods.ALTER_SUBSCRIPTION, requests[target])
                results[target] = altered.subscription.controls
            except QuorumqError as error:
                errors[target] = error

        await asyncio.gather(*map(alter, requests))

    change(work)
    _show({target: results[target] for target in requests if target in results})
    if len(requests) > 1:
        for target, error in errors.items():
            failures.warn(f"changing {target.label} has failed: {shown(error.message)}")
    for error in errors.values():
        raise failed(error, changes=True)
    return results


def _show(results: _Results) -> None:
    output = current_output()
    if output.form == "table":
        for target, controls in results.items():
            print(f"{target.label}: {controls_text(controls) or 'neither paused nor limited'}")
    elif results:
        rows = [
            {"topic": target.topic, "subscription": target.subscription, **as_dict(controls)}
            for target, controls in results.items()
        ]
        output.items(rows, ())
