"""Evaluates a selector for the records of one request, and lets the event loop run meanwhile."""

from __future__ import annotations

import asyncio

from node.base.filters.jms_fields import selector_lookup
from node.base.filters.selector import compile_selector, compiling_us
from quorumq.v1.records_pb2 import Record

_TURN_US = 5_000


class PacedSelector:
    """Raises SelectorError for an invalid text."""

    def __init__(self, text: str) -> None:
        self._selector = compile_selector(text)
        self._spent_us = compiling_us(text)

    async def matches(self, record: Record, delivery_count: int) -> bool:
        if self._spent_us >= _TURN_US:
            self._spent_us = 0
            await asyncio.sleep(0)
        is_selected = self._selector.selects(values := selector_lookup(record, delivery_count))
        self._spent_us += values.spent_us
        return is_selected
