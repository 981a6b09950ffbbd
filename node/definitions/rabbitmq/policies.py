"""Plans the policies and operator policies of a definitions file.

A policy that the cluster cannot store is folded: the matching queues and exchanges of the file get
its values as settings of their own.
"""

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
from node.definitions.rabbitmq.definitions import DefinitionsFile
from node.definitions.rabbitmq.report import EDIT_ADVICE, ImportItem, ImportReport
from node.protocols.rabbitmq_json.items import Definition
from node.protocols.rabbitmq_json.policy_json import (
    EFFECTIVE_KEYS,
    STORAGE_KEYS,
    policy_of,
    unsupported_retry,
)
from quorumq.v1 import policies_pb2 as pb

FORWARDING_ADVICE = "Run a program that consumes from one side and publishes to the other."


class PlannedPolicy(NamedTuple):
    item: ImportItem
    policy: pb.Policy
    kinds: tuple[ResourceKind, ...]
    matches: Callable[[str], bool]  # With a `pattern_fault`, it can raise TooManySteps.
    pattern_fault: str  # Why no stored policy can have the pattern, if that is so.


def policies_in(file: DefinitionsFile) -> Iterator[tuple[ImportItem, Definition]]:
    for policy in file.items("policies"):
        yield ImportItem("policy", policy.vhost, policy.get("name", str)), policy
    for one in file.items("parameters"):
        if one.get("component", str) == "operator_policy":
            yield ImportItem("operator policy", one.vhost, one.get("name", str)), one.inner("value")


def planned_policy(
    item: ImportItem, given: Definition, namespace: str, report: ImportReport
) -> PlannedPolicy | None:
    """Reports what has no equivalent. Returns None for an invalid policy."""
    try:
        policy = policy_of(given, namespace, item.name, is_operator=item.kind != "policy")
        pattern = policy.pattern
        policy.pattern = ""  # A pattern that cannot be stored may still be folded.
        check_policy(policy)
    except (ValueError, RequestRefused) as error:
        report.skip(item, f"{error}.", EDIT_ADVICE)
        return None
    policy.pattern = pattern
    fault = _pattern_fault(pattern)
    try:
        matches = (UnstoredPattern(pattern) if fault else compile_pattern(pattern)).occurs_in
    except ValueError as error:
        report.skip(item, f"Its pattern {error}.", "Rewrite it in the file and import again.")
        return None
    for key in sorted(given.table("definition").keys() - EFFECTIVE_KEYS):
        if key in STORAGE_KEYS:
            report.note(item, f"{key} is ignored: all queues are stored in the same way.")
        elif key.startswith("federation-upstream"):
            report.lacks(item, "Federation is not supported.", FORWARDING_ADVICE)
        else:
            report.lacks(item, f"{key} has no equivalent.", "Check whether you depend on it.")
    if problem := unsupported_retry(given.table("definition")):
        report.note(item, problem)
    if keys := skipped_kinds(policy).get(ResourceKind.CLASSIC_QUEUE):
        skipped = "classic queues, including those of SQS and JMS"
        report.note(item, f"Because of {', '.join(keys)}, it skips {skipped}.")
    return PlannedPolicy(item, policy, matched_kinds(policy), matches, fault)


def by_precedence(policies: Iterable[PlannedPolicy]) -> list[PlannedPolicy]:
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
