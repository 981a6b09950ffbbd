"""Combines the CEL filter and the selector of a subscription into one test of a record."""

from __future__ import annotations

from collections.abc import Callable

from node.base.filters.cel import record_filter
from node.base.filters.jms_fields import selector_lookup
from node.base.filters.selector import compile_selector
from node.base.work.steps import Steps
from quorumq.v1 import records_pb2 as pb


def predicate_steps(cel_filter: str, selector: str, record: pb.Record) -> Steps[bool]:
    """Returns whether a record matches both filters."""
    if cel_filter and not (yield from record_filter(cel_filter).steps(record)):
        return False
    if not selector:
        return True
    compiled = compile_selector(selector)
    values = selector_lookup(record)
    is_selected = compiled.selects(values)
    yield
    return is_selected


def record_predicate(cel_filter: str, selector: str) -> Callable[[pb.Record], bool] | None:
    """Returns None if both are empty. A record must match both. Raises FilterError."""
    passes = record_filter(cel_filter) if cel_filter else None
    if not selector:
        return passes
    matches = compile_selector(selector).selects
    if passes is None:
        return lambda record: matches(selector_lookup(record))
    return lambda record: passes(record) and matches(selector_lookup(record))
