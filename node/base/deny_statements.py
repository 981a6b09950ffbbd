"""Finds the Deny statements of a queue's or a topic's Policy, which the broker cannot enforce.

A Policy is stored but never evaluated. An ignored Allow grants nothing, but an ignored Deny would
leave access open that its author believes to be closed, so it is refused.

Two kinds are accepted. Provisioning tools routinely deny requests without TLS, as the AWS CDK's
`enforceSSL` does, and a node with a certificate refuses those by default. And an application may
repeat a statement that is stored already at every start, where a refusal would protect nothing.
"""

from __future__ import annotations

from typing import Any

import orjson

DENY_REFUSAL = "quorumq does not evaluate Deny statements. Remove them, and use its ACLs instead."


def adds_deny(policy: str, stored_policy: str = "") -> bool:
    """Returns whether a Policy has a Deny statement that has to be refused."""
    stored = _unenforced(stored_policy)
    return any(statement not in stored for statement in _unenforced(policy))


def _unenforced(policy: str) -> list[dict[str, Any]]:
    try:
        document = orjson.loads(policy)
    except orjson.JSONDecodeError:
        return []
    return [
        statement
        for statement in _values(document, "statement")
        if "deny" in _texts(_values(statement, "effect")) and not _denies_only_plaintext(statement)
    ]


def _denies_only_plaintext(statement: dict[str, Any]) -> bool:
    """All tests of a condition must hold, so any others only narrow the statement."""
    return any(
        _texts(_values(test, "aws:securetransport")) == {"false"}
        for condition in _values(statement, "condition")
        for operator in ("bool", "boolifexists")
        for test in _values(condition, operator)
    )


def _values(document: Any, name: str) -> list[Any]:
    """Returns a member's value, or its items if it is a list. The case of its name is ignored."""
    values: list[Any] = []
    if isinstance(document, dict):
        for key, value in document.items():
            if key.lower() == name:
                values += value if isinstance(value, list) else [value]
    return values


def _texts(values: list[Any]) -> set[str]:
    return {str(value).lower() for value in values}
