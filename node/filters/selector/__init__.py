"""Compiles JMS message selectors, the conditions in SQL-92 syntax by which consumers choose.

    region IN ('eu', 'uk') AND (amount * 1.2 > 100 OR JMSPriority >= 7)

The reference is ActiveMQ Classic 6, also where it departs from the JMS specification. Selectors
are stored as text and evaluated by partition leaders of any release, so the meaning of a text
must never change. Quoted identifiers, the prefix `hyphenated_props:` and the conversion of
`UntypedText` are extensions. XPath, XQuery and functions are refused.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache, lru_cache

from node.filters.selector.expressions import Evaluate, Lookup
from node.filters.selector.operations import EvaluationFailed
from node.filters.selector.parser import Parser
from node.filters.selector.tokens import SelectorError

__all__ = ["SELECTOR_BYTES_MAX", "Lookup", "Selector", "SelectorError", "compile_selector"]

SELECTOR_BYTES_MAX = 8_192
_LOOKUP_US = 2  # to prepare a record
_UNCACHED_LOOKUPS_MAX = 16


@dataclass(frozen=True, slots=True)
class Selector:
    """Holds a compiled selector. `cost_us` estimates the work for one record of usual size."""

    text: str
    identifiers: frozenset[str]
    cost_us: int
    _test: Evaluate
    _repeats_lookups: bool

    def matches(self, lookup: Lookup) -> bool:
        """Returns whether the selector is true. `lookup` returns None for a missing value."""
        try:
            return self._test(cache(lookup) if self._repeats_lookups else lookup) is True
        except EvaluationFailed:
            return False


@lru_cache(maxsize=256)
def compile_selector(text: str) -> Selector:
    """Raises SelectorError, also for a blank text."""
    if len(text) > SELECTOR_BYTES_MAX or len(text.encode(errors="replace")) > SELECTOR_BYTES_MAX:
        raise SelectorError(1, f"a selector may have at most {SELECTOR_BYTES_MAX} bytes")
    parser = Parser(text)
    test = parser.parse()
    identifiers = frozenset(parser.identifiers)
    # Decoding a large header for each of a thousand comparisons would stall the node.
    repeats_lookups = len(parser.identifiers) - len(identifiers) > _UNCACHED_LOOKUPS_MAX
    return Selector(text, identifiers, _LOOKUP_US + parser.operands, test, repeats_lookups)
