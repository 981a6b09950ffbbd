"""Defines MQTT's topic names and topic filters, and matches a name against many filters at once.

Slashes separate levels, which may be empty. `+` matches one level. `#` comes last and matches zero
or more, so `a/#` matches `a`. A wildcard in the first level does not match a leading `$`.
"""

from __future__ import annotations

from operator import methodcaller

from node.base.filters.wildcards import PatternTrie
from node.base.records.ingest import SUBJECT_BYTES_MAX
from node.base.work.steps import Steps, completed

TOPIC_BYTES_MAX = SUBJECT_BYTES_MAX  # A topic name becomes the subject of a record.
TOPIC_LEVELS_MAX = 128
SHARE_PREFIX = "$share/"

_VISITS_PER_STEP = 1_000


def name_fault(name: str) -> str:
    """Returns why a text is no topic name, or an empty string if it is one."""
    if "+" in name or "#" in name:
        return "a topic name cannot contain + or #"
    return _text_fault(name)


def filter_fault(topic_filter: str) -> str:
    """Returns why a text is no topic filter, or an empty string. It may be a shared one."""
    if fault := _text_fault(topic_filter):
        return fault
    if topic_filter.startswith(SHARE_PREFIX):
        group, topic_filter = split_shared(topic_filter)
        if not (group and topic_filter) or has_wildcards(group):
            return "a shared subscription has the form $share/GROUP/FILTER"
    levels = topic_filter.split("/")
    if "#" in levels[:-1] or any(len(level) > 1 and has_wildcards(level) for level in levels):
        return "a wildcard must be a whole level, and # must be the last"
    return ""


def _text_fault(text: str) -> str:
    if not text or "\0" in text:
        return "a topic cannot be empty or contain U+0000"
    if len(text) * 4 > TOPIC_BYTES_MAX and len(text.encode(errors="replace")) > TOPIC_BYTES_MAX:
        return f"a topic can have at most {TOPIC_BYTES_MAX} bytes"
    if text.count("/") >= TOPIC_LEVELS_MAX:
        return f"a topic can have at most {TOPIC_LEVELS_MAX} levels"
    return ""


def split_shared(topic_filter: str) -> tuple[str, str]:
    """Returns the group of `$share/GROUP/FILTER`, or an empty string, and the filter itself."""
    if not topic_filter.startswith(SHARE_PREFIX):
        return "", topic_filter
    group, _, rest = topic_filter.removeprefix(SHARE_PREFIX).partition("/")
    return group, rest


def has_wildcards(topic_filter: str) -> bool:
    return "+" in topic_filter or "#" in topic_filter


def matches_topic(topic_filter: str, name: str) -> bool:
    return covers(topic_filter, name)


def covers(outer: str, inner: str) -> bool:
    """Returns whether the outer filter matches every name that the inner one matches."""
    if _hides_dollar(outer, inner):
        return False
    # No name is without levels, so these two are the same filter.
    levels = ("+/#" if inner == "#" else inner).split("/")
    patterns = outer.split("/")
    for index, pattern in enumerate(patterns):
        if pattern == "#":
            return True
        if index == len(levels) or levels[index] == "#" or pattern not in ("+", levels[index]):
            return False
    return len(patterns) == len(levels)


def overlaps(first: str, second: str) -> bool:
    """Returns whether some name matches both filters."""
    if _hides_dollar(first, second) or _hides_dollar(second, first):
        return False
    shorter, longer = sorted((first.split("/"), second.split("/")), key=len)
    for one, other in zip(shorter, longer, strict=False):
        if "#" in (one, other):
            return True
        if one != other and "+" not in (one, other):
            return False
    return longer[len(shorter) :] in ([], ["#"])


def _hides_dollar(topic_filter: str, other: str) -> bool:
    """Returns whether a leading wildcard meets a leading `$`, which it must not match."""
    return other.startswith("$") and topic_filter.startswith(("+", "#"))


class FilterTrie[K, V](PatternTrie[K, V]):
    """Stores values under valid topic filters."""

    __slots__ = ()

    def __init__(self) -> None:
        super().__init__(methodcaller("split", "/"))

    def match(self, name: str) -> list[V]:
        """Returns the values of all filters that match a valid name. It visits no node twice."""
        return completed(self.matching(name))

    def matching(self, name: str) -> Steps[list[V]]:
        """Works like `match`, but yields whenever it has visited many nodes."""
        found: list[V] = []
        nodes = [self.root]
        visits = 0
        takes_wildcards = not name.startswith("$")
        for level in name.split("/"):
            reached = []
            for node in nodes:
                children = node.children
                if level in children:
                    reached.append(children[level])
                if takes_wildcards:
                    if "+" in children:
                        reached.append(children["+"])
                    if "#" in children:
                        found += children["#"].values.values()
            if not reached:
                return found
            visits += len(nodes)
            if visits >= _VISITS_PER_STEP:
                yield
                visits = 0
            nodes = reached
            takes_wildcards = True
        for node in nodes:
            found += node.values.values()
            if "#" in node.children:
                found += node.children["#"].values.values()
        return found
