"""Defines what an operation is given, and the checks of parameters that all operations share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from node.api.context import RequestContext
from node.protocols.sqs.errors import invalid_value, missing
from node.protocols.sqs.exchange import SqsRequest
from node.protocols.sqs.shapes import Parameters


@dataclass(slots=True)
class SqsCall:
    """Holds a parsed request, and collects the warnings for its response."""

    request: SqsRequest
    parameters: Parameters
    context: RequestContext
    # Whether queues must be looked up in the current catalog, instead of this node's copy.
    needs_fresh: bool = False
    warnings: list[str] = field(default_factory=list)
    # A call with a large result sets this. It runs when that has been rendered, or has failed.
    on_end: Callable[[], None] | None = None


def required(parameters: Parameters, name: str) -> Any:
    """Returns a string, list or map that must not be empty."""
    value = parameters.get(name)
    if not value:
        raise missing(name)
    return value


def integer(parameters: Parameters, name: str, least: int, most: int, default: int) -> int:
    value: int | None = parameters.get(name)
    if value is None:
        return default
    if not least <= value <= most:
        bounds = f"between {least} and {most}" if least else f">= 0 and <= {most}"
        raise invalid_value(name, value, f"Must be {bounds}, if provided.")
    return value
