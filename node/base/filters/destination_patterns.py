"""Matches the names of ActiveMQ's destinations against wildcards."""

from __future__ import annotations

# These begin the queue names of durable subscribers, and of the consumers of virtual topics.
DURABLE_PREFIX = "durable:"
VIRTUAL_PREFIX = "Consumer."


def matches(pattern: str, name: str) -> bool:
    """Dots separate words. `*` matches one word, and `>` the rest of the name, even if empty."""
    return has_words(pattern.split("."), name)


def has_words(wanted: list[str], name: str) -> bool:
    words = name.split(".")
    for index, word in enumerate(wanted):
        if word == ">":
            return True
        if index == len(words) or word not in ("*", words[index]):
            return False
    return len(wanted) == len(words)
