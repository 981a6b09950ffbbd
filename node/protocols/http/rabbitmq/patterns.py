"""Evaluates the regular expressions of clients without letting them stall the node.

RabbitMQ's patterns have lookarounds, so they need a backtracking engine, which can take exponential
time. Python's holds the GIL and has no timeout, so it runs in a child process with resource limits.
"""

from __future__ import annotations

import asyncio
import json
import re
import subprocess
import sys
from collections.abc import Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from node.base.rpc.errors import RequestRefused, bad_request

PATTERN_CPU_S = 1
PATTERN_LENGTH_MAX = 4_096
WAITING_MAX = 64
_REMEMBERED_MAX = 1_000  # patterns
_REMEMBERED_NAMES_MAX = 100_000  # of all patterns together
_WALL_S_PER_CPU_S = 20
_COMMAND = sys.executable, "-I", "-S", str(Path(__file__).with_name("pattern_worker.py"))


class PatternMatcher:
    """Runs one child process at a time."""

    def __init__(self) -> None:
        self._executor = ThreadPoolExecutor(1, thread_name_prefix="http-patterns")
        self._waiting = 0
        # Autoscalers repeat their requests. For each pattern, this has the names that it was last
        # tried on, and those that matched.
        self._cache: dict[str, tuple[frozenset[str], frozenset[str]]] = {}

    async def matching(self, pattern: str, names: Collection[str]) -> frozenset[str]:
        """Returns the names in which the pattern occurs, ignoring case. A cached result may also
        have names that are not among `names`."""
        if len(pattern) > PATTERN_LENGTH_MAX:
            raise bad_request("name", f"has more than {PATTERN_LENGTH_MAX} characters")
        if pattern in self._cache:
            tried, matched = self._cache[pattern]
            if tried.issuperset(names):
                return matched
        (found,) = await self.search([pattern], re.IGNORECASE, names, cpu_s=PATTERN_CPU_S)
        if isinstance(found, str):
            raise bad_request("name", f"is not a regular expression: {found}")
        self._remember(pattern, frozenset(names), found)
        return found

    async def search(
        self, patterns: Sequence[str], flags: int, names: Collection[str], *, cpu_s: int
    ) -> list[frozenset[str] | str]:
        """Returns the matching names for each pattern, or why it is invalid."""
        if self._waiting >= WAITING_MAX:
            text = f"{WAITING_MAX} regular expressions are waiting to be evaluated"
            raise RequestRefused("THROTTLED", text, retry_after_ms=1_000)
        self._waiting += 1
        try:
            return await asyncio.get_running_loop().run_in_executor(
                self._executor, _search, patterns, flags | re.ASCII, list(names), cpu_s
            )
        finally:
            self._waiting -= 1

    def close(self) -> None:
        self._executor.shutdown(wait=False, cancel_futures=True)

    def _remember(self, pattern: str, tried: frozenset[str], matched: frozenset[str]) -> None:
        cache = self._cache
        cache.pop(pattern, None)
        # Patterns that were tried on the same names share one set.
        shared = {id(names): names for names, _ in cache.values()}
        tried = next((names for names in shared.values() if names == tried), tried)
        shared[id(tried)] = tried
        size = sum(map(len, shared.values())) + sum(len(names) for _, names in cache.values())
        if size > _REMEMBERED_NAMES_MAX or len(cache) >= _REMEMBERED_MAX:
            cache.clear()
        cache[pattern] = tried, matched


def _search(
    patterns: Sequence[str], flags: int, names: Sequence[str], cpu_s: int
) -> list[frozenset[str] | str]:
    task = json.dumps([patterns, flags, names, cpu_s]).encode()
    try:
        output = subprocess.run(
            _COMMAND, input=task, capture_output=True, timeout=cpu_s * _WALL_S_PER_CPU_S, check=True
        ).stdout
    except subprocess.CalledProcessError:
        text = f"the regular expression needs too much memory or more than {cpu_s} s; simplify it"
        raise RequestRefused("BAD_REQUEST", text) from None
    except (OSError, subprocess.TimeoutExpired) as error:
        text = f"the node cannot evaluate regular expressions now: {error}"
        raise RequestRefused("THROTTLED", text, retry_after_ms=1_000) from None
    return [
        found if isinstance(found, str) else frozenset(names[position] for position in found)
        for found in json.loads(output)
    ]
