"""Reads the policies and operator policies of an export."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from node.api.policy_rules import (
    ResourceKind,
    UnstoredPattern,
    check_new_pattern,
    check_policy,
    compile_pattern,
    matched_kinds,
    skipped_kinds,
)
from node.base.rpc.errors import RequestRefused
from node.definitions.parse.findings import EDIT_ADVICE, Findings
from node.definitions.plan.planner import Item
from node.definitions.rabbitmq.definitions import DefinitionsFile
from node.protocols.rabbitmq_json.items import Definition
from node.protocols.rabbitmq_json.policy_json import (
    EFFECTIVE_KEYS,
    STORAGE_KEYS,
    policy_of,
    unsupported_retry,
)
from quorumq.v1 import policies_pb2 as pb

FORWARDING_ADVICE = "Run a program that consumes from one side and publishes to the other."


class ExportedPolicy(NamedTuple):
    item: Item
    policy: pb.Policy
    kinds: tuple[ResourceKind, ...]
    matches: Callable[[str], bool]  # With a `pattern_fault`, it can raise TooManySteps.
    pattern_fault: str  # Why no stored policy can have the pattern, if that is so.


def policies_in(file: DefinitionsFile) -> Iterator[tuple[Item, Definition]]:
    for policy in file.items("policies"):
        yield Item("policy", policy.vhost, policy.get("name", str)), policy
    for one in file.items("parameters"):
        if one.get("component", str) == "operator_policy":
            yield Item("operator policy", one.vhost, one.get("name", str)), one.inner("value")


def exported_policy(
    item: Item, given: Definition, namespace: str, findings: Findings
) -> ExportedPolicy | None:
    """Reports what has no equivalent. Returns None for an invalid policy."""
    try:
        policy = policy_of(given, namespace, item.name, is_operator=item.kind != "policy")
        pattern = policy.pattern
        policy.pattern = ""  # A pattern that cannot be stored may still be folded.
        check_policy(policy)
    except (ValueError, RequestRefused) as error:
        findings.skip(item, f"{error}.", EDIT_ADVICE)
        return None
    policy.pattern = pattern
    fault = _pattern_fault(pattern)
    try:
        matches = (UnstoredPattern(pattern) if fault else compile_pattern(pattern)).occurs_in
    except ValueError as error:
        findings.skip(item, f"Its pattern {error}.", "Rewrite it in the file and import again.")
        return None
    for key in sorted(given.table("definition").keys() - EFFECTIVE_KEYS):
        if key in STORAGE_KEYS:
            findings.note(item, f"{key} is ignored: all queues are stored in the same way.")
        elif key.startswith("federation-upstream"):
            findings.lacks(item, "Federation is not supported.", FORWARDING_ADVICE)
        else:
            findings.lacks(item, f"{key} has no equivalent.", "Check whether you depend on it.")
    if problem := unsupported_retry(given.table("definition")):
        findings.note(item, problem)
    if keys := skipped_kinds(policy).get(ResourceKind.CLASSIC_QUEUE):
        skipped = "classic queues, including those of SQS and JMS"
        findings.note(item, f"Because of {', '.join(keys)}, it skips {skipped}.")
    return ExportedPolicy(item, policy, matched_kinds(policy), matches, fault)


def by_precedence(policies: Iterable[ExportedPolicy]) -> list[ExportedPolicy]:
    """In this order, a policy never applies to a resource that a later one would take over."""
    return sorted(
        policies, key=lambda one: (not one.policy.is_operator, -one.policy.priority, one.item.name)
    )


def _pattern_fault(pattern: str) -> str:
    try:
        check_new_pattern(pattern)
    except ValueError as error:
        return str(error)
    return ""
