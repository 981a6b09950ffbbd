"""Translates RabbitMQ's permissions into ACL entries that allow no other names or actions."""

from __future__ import annotations

import re
from collections.abc import Iterator

from node.protocols.rabbitmq_import.definitions import Definition
from node.protocols.rabbitmq_import.report import ImportItem, ImportReport
from node.store.metadata.topics.names import escape
from quorumq.security import AclAction

_EVERYTHING = re.compile(r"\^?\.[*+]\$?")
# An unescaped dot is taken as a dot, which is what people mean and allows less.
_LITERAL = r"(?:[A-Za-z0-9_-]|\\[.-]|\.(?![*+]))+"
_BRANCH = re.compile(rf"\^(?P<name>{_LITERAL})(?P<end>\$|\.\*\$?|)")
_GROUP = re.compile(r"(?P<before>[^()|]*)\((?:\?:)?(?P<choices>[^()]*)\)(?P<after>[^()|]*)")
_GRANT_ADVICE = "Grant names or prefixes with `quorumq acl grant`."


def patterns_of(expression: str) -> list[str] | None:
    """Returns names and prefixes such as `orders.*`, or None if they cannot express it."""
    branches = expression.split("|")
    if group := _GROUP.fullmatch(expression):
        if group["after"].startswith(("*", "+", "?", "{")) or group["before"].endswith("\\"):
            return None
        branches = [group["before"] + one + group["after"] for one in group["choices"].split("|")]
    patterns = []
    for branch in branches:
        if _EVERYTHING.fullmatch(branch):
            patterns.append("*")
        elif match := _BRANCH.fullmatch(branch):
            name = match["name"].replace("\\", "")
            if escape(name) != name:
                return None
            patterns.append(name if match["end"] == "$" else f"{name}*")
        elif branch not in ("", "^$"):
            return None
    return patterns


def grants_of(
    item: ImportItem, permission: Definition, report: ImportReport
) -> Iterator[tuple[AclAction, str]]:
    """Yields actions with patterns that lack the namespace, and reports what is left out."""
    found = {}
    for right in ("configure", "write", "read"):
        expression = permission.get(right, str, "")
        if (patterns := patterns_of(expression)) is None:
            problem = f"The {right} pattern {expression} is not a list of names and prefixes."
            report.lacks(item, problem, _GRANT_ADVICE)
        found[right] = patterns or []
    admin = []
    for pattern in found["configure"]:
        if _covers(found["write"], pattern) and _covers(found["read"], pattern):
            admin.append(pattern)
        else:
            report.lacks(
                item,
                f"Configuring {pattern} needs admin, which would also allow writing and reading.",
                "Grant admin with `quorumq acl grant` if that is acceptable.",
            )
    if _covers(found["write"], "amq.default") and "*" not in found["write"]:
        problem = "Publishing through the default exchange needs produce on each queue."
        report.lacks(item, problem, _GRANT_ADVICE)
    yield from (("admin", pattern) for pattern in admin)
    yield from (("produce", one) for one in found["write"] if not _covers(admin, one))
    yield from (("consume", one) for one in found["read"] if not _covers(admin, one))


def _covers(patterns: list[str], other: str) -> bool:
    return any(
        other.startswith(pattern[:-1]) if pattern.endswith("*") else other == pattern
        for pattern in patterns
    )
