"""The arguments of commands that name records of a queue by their positions."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import click

from node.cli.framework.given_names import QUEUE_SUBSCRIPTION
from node.cli.framework.session import options
from node.cli.resources.subscriptions import queue_or_subscription_arguments

_POSITION = re.compile(r"[0-9]+:[0-9]+")


def _all_positions(
    ctx: click.Context, param: click.Parameter, positions: tuple[str, ...]
) -> tuple[str, ...]:
    """If SUBSCRIPTION is omitted, click has taken the first position for it."""
    first = ctx.params.get("subscription")
    if not (isinstance(first, str) and _POSITION.fullmatch(first)):
        return positions
    ctx.params["subscription"] = QUEUE_SUBSCRIPTION
    ctx.set_parameter_source("subscription", click.core.ParameterSource.DEFAULT)
    return (first, *positions)


def position_arguments(metavar: str = "[PARTITION:OFFSET]...") -> Callable[[Any], Any]:
    """Adds the arguments TOPIC, an optional SUBSCRIPTION, and `positions`."""
    return options(
        queue_or_subscription_arguments,
        click.argument("positions", nargs=-1, metavar=metavar, callback=_all_positions),
    )
