"""Defines what a fuzz target consists of."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class FuzzTarget:
    """Describes how to fuzz one parser.

    `check` returns whether the parser accepted the input. It raises if the parser failed with an
    undocumented exception or returned a wrong result. `seeds` returns valid inputs, and `words`
    are tokens that the fuzzer would hardly find by itself.
    """

    check: Callable[[bytes], bool]
    seeds: Callable[[], Sequence[bytes]]
    words: Sequence[bytes] = ()
    is_protobuf: bool = False
