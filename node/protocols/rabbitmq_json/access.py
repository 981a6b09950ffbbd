"""Translates the permissions and passwords of RabbitMQ's users.

Permissions become ACL entries that allow no other names or actions. A password becomes the
`password_hash` of AlterUser.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Collection, Iterable
from typing import NamedTuple

from node.api.auth.imported_hashes import DIGEST_BYTES, SALT_BYTES, SaltedHash
from node.api.names import escape, unescape
from node.api.provisioning.acl_order import covers
from node.protocols.rabbitmq_json.items import Definition
from quorumq.security import ACTIONS
from quorumq.v1.security_pb2 import AclEntry

RIGHTS = ("configure", "write", "read")
_RIGHTS_OF_ACTION = {
    ACTIONS["admin"]: RIGHTS,
    ACTIONS["produce"]: ("write",),
    **{ACTIONS[name]: ("read",) for name in ("consume", "read")},
    **{ACTIONS[name]: ("configure",) for name in ("create", "delete")},
}
_EVERYTHING = re.compile(r"\^?\.[*+]\$?")  # `.*` or `.+`, with or without anchors
_ANY_KEY = re.compile(r"\^|\^?(\.\*|\(\.\*\))\$?")  # A routing key can be empty, unlike a name.
# An unescaped dot is taken as a dot, which is what people mean and allows less.
_LITERAL = r"(?:[A-Za-z0-9_-]|\\[.-]|\.(?![*+]))+"
# One alternative: the name `^jobs$`, or the prefix `^jobs` or `^jobs.*`.
_BRANCH = re.compile(rf"\^(?P<name>{_LITERAL})(?P<end>\$|\.\*\$?|)")
# An expression with a single group of alternatives, such as `^app-(a|b)$`.
_GROUP = re.compile(r"(?P<before>[^()|]*)\((?:\?:)?(?P<choices>[^()]*)\)(?P<after>[^()|]*)")
_GRANT_ADVICE = "Rewrite it in a form such as ^(jobs|orders-.*)$."
PASSWORD_ADVICE = "Run `quorumq user password`."


def patterns_of(expression: str) -> list[str] | None:
    """Converts a regular expression to ACL patterns, which are names and prefixes such as
    `orders.**`. Returns None if that is impossible."""
    branches = expression.split("|")
    if group := _GROUP.fullmatch(expression):  # `^(a|b)$` becomes `^a$` and `^b$`.
        is_repeated = group["after"].startswith(("*", "+", "?", "{"))
        is_escaped = group["before"].endswith("\\")
        if is_repeated or is_escaped:
            return None
        branches = [group["before"] + one + group["after"] for one in group["choices"].split("|")]
    patterns = []
    for branch in branches:
        if _EVERYTHING.fullmatch(branch):
            patterns.append("*")
        elif match := _BRANCH.fullmatch(branch):
            name = match["name"].replace("\\", "")
            if escape(name) != name:  # The broker stores such a name in another spelling.
                return None
            # Without a dot, escaping does not affect a prefix, so `*` suffices.
            wildcard = "**" if "." in name else "*"
            patterns.append(name if match["end"] == "$" else name + wildcard)
        elif branch not in ("", "^$"):  # These two grant nothing.
            return None
    return patterns


def restricts_routing_keys(expression: str) -> bool:
    """Returns whether a pattern of a topic permission may exclude any routing key."""
    return not _ANY_KEY.fullmatch(expression)


class KeyRestriction(NamedTuple):
    """Says that a topic permission limits a right on an exchange to some routing keys. ACL entries
    cannot express that, so the right is withheld for all keys."""

    right: str  # write or read
    exchange: str  # in its stored spelling

    @property
    def scope(self) -> str:
        """Returns the pattern of all that the restriction covers. RabbitMQ routes the topics of
        MQTT and STOMP through amq.topic, whereas here any right on the namespace opens them."""
        return "*" if self.exchange == "amq.topic" else self.exchange

    def denial(self, user: str, namespace: str, pattern: str) -> AclEntry:
        action = ACTIONS["produce" if self.right == "write" else "consume"]
        return AclEntry(principal=user, action=action, topic=f"{namespace}/{pattern}", deny=True)


class TranslatedPermission(NamedTuple):
    """Holds the one permission that a user has in a virtual host."""

    user: str
    namespace: str
    entries: list[AclEntry]
    # A problem and its advice for each part that the entries lack, because it cannot be expressed.
    gaps: list[tuple[str, str]]


def translate_permission(
    user: str,
    namespace: str,
    restrictions: Collection[KeyRestriction] = (),
    /,
    *,
    configure: str = "",
    write: str = "",
    read: str = "",
) -> TranslatedPermission:
    """Converts RabbitMQ's three regular expressions to ACL entries."""
    by_right = {}
    gaps = []
    for right, expression in (("configure", configure), ("write", write), ("read", read)):
        if (patterns := patterns_of(expression)) is None:
            problem = f"The {right} pattern {expression} is not a list of names and prefixes."
            gaps.append((problem, _GRANT_ADVICE))
        by_right[right] = list(dict.fromkeys(patterns or ()))
    denials = []
    for one in restrictions:
        kept = [
            pattern for pattern in by_right[one.right] if pattern not in (one.exchange, one.scope)
        ]
        by_right[one.right] = kept
        if _covers(kept, one.exchange):  # Only a deny entry can make an exception to a prefix.
            denials.append(one.denial(user, namespace, one.exchange))
    admin = []
    for pattern in by_right["configure"]:
        if _covers(by_right["write"], pattern) and _covers(by_right["read"], pattern):
            admin.append(pattern)
        else:
            problem = (
                f"Configuring {pattern} needs admin, which would also allow writing and reading."
            )
            gaps.append((problem, "Allow those too if that is acceptable."))
    if _covers(by_right["write"], "amq.default") and "*" not in by_right["write"]:
        problem = "Publishing through the default exchange needs produce on each queue."
        gaps.append((problem, "Name the queues in the write pattern instead."))
    grants = [("admin", pattern) for pattern in admin]
    grants += [("produce", one) for one in by_right["write"] if not _covers(admin, one)]
    grants += [("consume", one) for one in by_right["read"] if not _covers(admin, one)]
    entries = [
        AclEntry(principal=user, action=ACTIONS[action], topic=f"{namespace}/{pattern}")
        for action, pattern in grants
    ]
    return TranslatedPermission(user, namespace, entries + denials, gaps)


def expressions_of(entries: Iterable[AclEntry]) -> dict[str, str]:
    """Returns the three regular expressions that come closest to the entries of one namespace."""
    patterns: dict[str, set[str]] = {right: set() for right in RIGHTS}
    for entry in entries:
        for right in _RIGHTS_OF_ACTION.get(entry.action, ()):
            patterns[right].add(entry.topic.partition("/")[2])
    return {
        right: ".*" if "*" in found else "|".join(map(_branch_of, sorted(found)))
        for right, found in patterns.items()
    }


def _branch_of(pattern: str) -> str:
    if pattern.endswith("*"):
        return f"^{re.escape(pattern.rstrip('*'))}.*"
    return f"^{re.escape(unescape(pattern) or pattern)}$"


def _covers(patterns: list[str], other: str) -> bool:
    return any(covers(pattern, other) for pattern in patterns)


class UnusablePassword(Exception):
    """Reports, in a sentence, why a user's password is not taken over."""


def password_hash_of(name: str, user: Definition) -> str:
    """Returns an empty string if the user has no password. Raises UnusablePassword."""
    if encoded := user.get("password_hash", str, ""):
        module = user.get("hashing_algorithm", str, "")
        algorithm = module.lower().removeprefix("rabbit_password_hashing_") or _algorithm(encoded)
        try:
            hashed = SaltedHash.parse(f"{algorithm}:{encoded}")
        except ValueError as error:
            raise UnusablePassword(f"The password is not imported: its hash {error}.") from None
    else:
        salt = secrets.token_bytes(SALT_BYTES)
        hashed = SaltedHash.of(user.get("password", str, ""), "sha256", salt)
    if hashed == SaltedHash.of("", hashed.algorithm, hashed.salt):
        return ""
    if name == "guest" and hashed == SaltedHash.of("guest", hashed.algorithm, hashed.salt):
        problem = "The default password is not imported, because RabbitMQ limits it to loopback."
        raise UnusablePassword(problem)
    return hashed.text()


def _algorithm(encoded: str) -> str:
    """Infers the algorithm from the length, because exports before RabbitMQ 3.6.1 omit it."""
    size = len(encoded.rstrip("=")) * 3 // 4 - SALT_BYTES
    return next((name for name, expected in DIGEST_BYTES.items() if expected == size), "sha256")
