"""Finds the topics that match the regular expressions of consumers.

A cluster can have millions of shared topics, whose names are on disk. An expression therefore scans
the names once, and afterwards tries only the topics that have changed. Each change gets a rising
serial number. Only the latest changes are kept, and an expression that has missed some scans again.
"""

from __future__ import annotations

import asyncio
import re
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import takewhile
from typing import NamedTuple

from cluster.api import Changes
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import paced, pause_if_due
from node.delivery.kafka_groups.model import GroupError, GroupRefused
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.holding_queues import held_for
from node.store.metadata.listing import key_prefixes, scan_names
from node.store.metadata.policies.patterns import NamePattern, check_new_pattern, literal_start

REGEX_BYTES_MAX = 950
MATCHES_MAX = 50_000  # of one expression, including the topics that its members may not consume
_PATTERNS_KEPT = 1_024
_NAMES_KEPT = 200_000  # for all expressions together, at about 150 bytes each
_CHANGES_KEPT = 50_000
# The engine has lookarounds and atomic groups, which Kafka's RE2/J refuses.
_NOT_IN_RE2 = re.compile(r"(?<!\\)\(\?(?:<?[=!]|>)")

# Returns the name by which clients know a topic, or None if they cannot name it.
Spelling = Callable[[str], str | None]


def compile_regex(text: str) -> NamePattern:
    """Returns a pattern that must match a whole name. Raises GroupRefused."""
    try:
        if len(text.encode()) > REGEX_BYTES_MAX:
            raise ValueError(f"is longer than {REGEX_BYTES_MAX} bytes")
        if found := _NOT_IN_RE2.search(text):
            raise ValueError(f"has {found[0]}, which is not RE2/J syntax")
        check_new_pattern(text)  # Unbalanced parentheses could escape the anchors below.
        return NamePattern(rf"\A(?:{text}\E)\z")
    except ValueError as error:
        why = f"the regular expression {error}"
        raise GroupRefused(GroupError.INVALID_REGULAR_EXPRESSION, why) from None


class _Change(NamedTuple):
    serial: int
    name: str  # the topic's name after the change, or before its deletion


@dataclass(slots=True)
class _Matches:
    serial: int  # of the last change that `names` reflects
    names: dict[int, str] = field(default_factory=dict)  # by topic number
    scanned_to: str | None = ""  # the last name that the scan has tried, or None after the scan
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class TopicPatterns:
    """An LRU cache of the topics that match each expression, shared by all groups.

    It keeps no compiled expression, which can be far larger than its text.
    """

    def __init__(self, catalog: TopicCatalog) -> None:
        self._catalog = catalog
        self._edits: int | None = None
        self._dedicated: dict[int, str] = {}  # the names at the time of `_edits`, by topic number
        self._changes = OrderedDict[int, _Change]()  # the latest of each topic, oldest first
        self._last_serial = 0
        self._forgotten_serial = 0  # Changes up to this one may be missing.
        self._matches: dict[str, _Matches] = {}  # the most recently used come last

    def catalog_changed(self, changes: Changes) -> None:
        if changes.everything:
            self._last_serial += 1
            self._forgotten_serial = self._last_serial
        elif self._matches:
            for topic in self._catalog.changed_shared.values():
                self._note_change(topic.number, topic.name)

    async def matching(self, regex: str, spelling: Spelling) -> list[str]:
        """Returns the full names of the matching topics. All calls must pass the same `spelling`.

        Raises GroupRefused, or RequestRefused QUOTA if there are too many.
        """
        self._note_dedicated_changes()
        matches = self._matches.pop(regex, None)
        if matches is None:
            compile_regex(regex)  # An invalid expression must not enter the cache.
            matches = _Matches(self._last_serial)
        self._matches[regex] = matches
        async with matches.lock:
            await self._apply_changes(matches, regex, spelling)
            await self._scan(matches, regex, spelling)
            self._shrink()
            if len(matches.names) > MATCHES_MAX:
                text = f"the regular expression matches more than {MATCHES_MAX} topics"
                raise RequestRefused("QUOTA", text)
            # Topics that hold delayed messages are left out, or a member would read those early,
            # and again when they are due.
            return [name for name in matches.names.values() if not held_for(self._catalog, name)]

    async def _apply_changes(self, matches: _Matches, regex: str, spelling: Spelling) -> None:
        last_serial = self._last_serial
        if matches.serial < self._forgotten_serial:
            matches.names = {}
            matches.scanned_to = ""
        elif matches.serial < last_serial:
            pattern = compile_regex(regex)
            newest_first = reversed(self._changes.items())
            untried = list(takewhile(lambda item: item[1].serial > matches.serial, newest_first))
            async for number, change in paced(untried):
                matches.names.pop(number, None)
                self._add_if_matching(matches, pattern, spelling, change.name)
        matches.serial = last_serial

    async def _scan(self, matches: _Matches, regex: str, spelling: Spelling) -> None:
        """Continues the scan of the names. It keeps its progress if the request is cancelled."""
        if matches.scanned_to is None:
            return
        pattern = compile_regex(regex)
        async for name in scan_names(self._catalog, _prefixes_of(regex), matches.scanned_to):
            if len(matches.names) > MATCHES_MAX:
                return
            self._add_if_matching(matches, pattern, spelling, name)
            matches.scanned_to = name
            await pause_if_due()
        matches.scanned_to = None

    def _add_if_matching(
        self, matches: _Matches, pattern: NamePattern, spelling: Spelling, name: str
    ) -> None:
        spelled = spelling(name)
        if spelled is None or not pattern.occurs_in(spelled):
            return
        if (topic := self._catalog.topic_by_name(name)) is not None:
            matches.names[topic.number] = name

    def _note_dedicated_changes(self) -> None:
        if self._edits == self._catalog.edits:
            return
        self._edits = self._catalog.edits
        before = self._dedicated
        self._dedicated = {topic.number: topic.name for topic in self._catalog.topics()}
        # A renamed topic is in both differences, and its new name must come last.
        gone = before.items() - self._dedicated.items()
        added = self._dedicated.items() - before.items()
        for number, name in (*sorted(gone), *sorted(added)):
            self._note_change(number, name)

    def _note_change(self, number: int, name: str) -> None:
        self._last_serial += 1
        self._changes[number] = _Change(self._last_serial, name)
        self._changes.move_to_end(number)
        if len(self._changes) > _CHANGES_KEPT:
            _, oldest = self._changes.popitem(last=False)
            self._forgotten_serial = max(self._forgotten_serial, oldest.serial)

    def _shrink(self) -> None:
        matches = self._matches
        count = sum(len(one.names) for one in matches.values())
        while len(matches) > _PATTERNS_KEPT or (count > _NAMES_KEPT and len(matches) > 1):
            oldest = next(iter(matches))
            count -= len(matches.pop(oldest).names)


def _prefixes_of(regex: str) -> list[str]:
    """Returns prefixes that cover the full names of all topics that the expression can match."""
    start = literal_start(regex)
    namespace, slash, name = start.partition("/")
    if slash:
        return key_prefixes(namespace, name)
    return [start, *key_prefixes("default", start)]  # It may also begin a namespace.
