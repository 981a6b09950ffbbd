"""Parses a rate limit, and shows the pause and the rate limit of queues and subscriptions."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import click

from node.base.config.values import ValueRefused, parse_duration_ms
from node.base.control_text import described_limit, described_pause
from node.base.field_text import UNLIMITED
from node.cli.framework.output import as_dict, shown
from node.cli.framework.quantities import shown_time
from node.cli.framework.session import current_output
from node.store.metadata.topics.delivery_controls import control_violations
from quorumq.v1.admin_pb2 import SubscriptionConfig
from quorumq.v1.queues_pb2 import DeliveryControls

_RATE = re.compile(r"([1-9][0-9]{0,8})/([0-9]{0,9})([a-z]+)")


def _parse_rate(_ctx: click.Context, _: click.Parameter, text: str | None) -> dict[str, Any] | None:
    """Converts `20/s`, `5/10s` or `unlimited` to the two settings of a rate limit."""
    if text is None:
        return None
    if text == UNLIMITED:
        return {"rate_limit": 0}
    if (match := _RATE.fullmatch(text)) is None:
        raise click.BadParameter(f"{text!r} is not a rate such as 20/s or 100/min, or {UNLIMITED}")
    deliveries, count, unit = match.groups()
    try:
        period_ms = parse_duration_ms(1)(f"{count or 1}{'m' if unit == 'min' else unit}")
    except ValueRefused as error:
        raise click.BadParameter(f"its period: {error}") from error
    settings: dict[str, Any] = {"rate_limit": int(deliveries), "rate_period_ms": period_ms}
    for name, problem in control_violations(SubscriptionConfig(**settings)):
        raise click.BadParameter(f"{name}: {problem}")
    return settings


rate_option = partial(
    click.option,
    "--rate",
    metavar="RATE",
    callback=_parse_rate,
    help="Deliveries per period over all consumers, such as 20/s or 100/min, or `unlimited`.",
)


def pause_end_text(controls: DeliveryControls) -> str:
    return f"until {shown_time(controls.paused_until_ms)}"


def controls_text(controls: DeliveryControls) -> str:
    """Returns text such as `paused, limited to 20/s`, or "" if neither applies."""
    parts = []
    if controls.paused:
        parts.append(described_pause(controls, pause_end_text(controls)))
    if controls.rate_limit:
        parts.append(described_limit(controls))
    return shown(", ".join(parts)) if parts else ""


def controls_field(controls: DeliveryControls) -> dict[str, Any]:
    """Returns what a row gains, which is nothing if neither applies."""
    if not (text := controls_text(controls)):
        return {}
    return {"controls": text if current_output().form == "table" else as_dict(controls)}


def controls_column(rows: Sequence[Mapping[str, Any]]) -> list[tuple[str, str]]:
    """Returns the column of `controls_field`, unless no row has it."""
    return [("delivery", "controls")] if any(row.get("controls") for row in rows) else []
