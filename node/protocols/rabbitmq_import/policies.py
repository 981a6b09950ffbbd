"""Works out which settings RabbitMQ policies and operator policies give to a queue or exchange."""

from __future__ import annotations

import re
import warnings
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from node.protocols.amqp.arguments import ALTERNATE_EXCHANGE
from node.protocols.rabbitmq_import.definitions import (
    PREDECLARED,
    Definition,
    DefinitionsFile,
    InvalidDefinitions,
)
from node.protocols.rabbitmq_import.report import ImportItem, ImportReport

# Of two values of a limit, the lower one applies.
_LIMITS = ("message-ttl", "expires", "max-length", "max-length-bytes", "delivery-limit")
_QUEUE_KEYS = (*_LIMITS, "overflow", "dead-letter-exchange", "dead-letter-routing-key")
# These choose how RabbitMQ stores and replicates a queue. With `x-` they are also arguments.
STORAGE_KEYS = (
    *("ha-mode", "ha-params", "ha-sync-mode", "ha-sync-batch-size", "ha-promote-on-shutdown"),
    *("ha-promote-on-failure", "queue-mode", "queue-version", "queue-master-locator"),
    *("queue-leader-locator", "max-in-memory-length", "max-in-memory-bytes", "target-group-size"),
    *("quorum-initial-group-size", "quorum-target-group-size", "dead-letter-strategy"),
)
_FEDERATION_KEYS = ("federation-upstream", "federation-upstream-set")
_TARGETS = {
    "exchange": ("all", "exchanges"),
    "classic": ("all", "queues", "classic_queues"),
    "quorum": ("all", "queues", "quorum_queues"),
}

FORWARDING_ADVICE = "Run a program that consumes from one side and publishes to the other."


# This returns a test for the names in which a pattern occurs. It raises ValueError.
PatternCompiler = Callable[[str], Callable[[str], object]]


def compile_here(pattern: str) -> Callable[[str], object]:
    """Is the PatternCompiler of a process that a slow pattern may block."""
    try:
        with warnings.catch_warnings(action="error"):  # Python only warns about [[:alpha:]].
            return re.compile(pattern, re.ASCII).search
    except (re.error, Warning, OverflowError, RecursionError) as error:
        raise ValueError(str(error)) from error


def policy_patterns(file: DefinitionsFile) -> tuple[list[str], set[str]]:
    """Returns the patterns that a plan compiles, and the names that it tests with them."""
    policies = [*file.items("policies")]
    for parameter in file.items("parameters"):
        if parameter.get("component", str) == "operator_policy":
            policies.append(parameter.inner("value"))
    names = {one.get("name", str) for kind in ("queues", "exchanges") for one in file.items(kind)}
    return sorted({policy.get("pattern", str) for policy in policies}), {*names, *PREDECLARED}


@dataclass(frozen=True, slots=True)
class RabbitPolicy:
    item: ImportItem
    matches: Callable[[str], object]
    apply_to: str
    priority: int
    settings: Mapping[str, Any]


class PolicySet:
    def __init__(self, report: ImportReport, compiler: PatternCompiler) -> None:
        self._report = report
        self._compiler = compiler
        self._policies: dict[tuple[str, str], list[RabbitPolicy]] = defaultdict(list)

    def add(self, item: ImportItem, definition: Definition) -> None:
        """Takes a `policy` or an `operator policy`, and reports keys without an equivalent."""
        settings = definition.table("definition")
        try:
            matches = self._compiler(definition.get("pattern", str))
        except ValueError as error:
            problem = f"Its pattern is not a Python regular expression: {error}."
            self._report.lacks(item, problem, "Rewrite it in the file and import again.")
            return
        apply_to = definition.get("apply-to", str, "all")
        priority = definition.get("priority", int, 0)
        if apply_to == "streams":
            return
        if not any(apply_to in targets for targets in _TARGETS.values()):
            raise InvalidDefinitions(f"{definition.place}: apply-to cannot be {apply_to!r}")
        policy = RabbitPolicy(item, matches, apply_to, priority, settings)
        self._policies[item.kind, item.vhost].append(policy)
        self._report_keys(item, settings)

    def _report_keys(self, item: ImportItem, settings: Mapping[str, Any]) -> None:
        report, carried = self._report, (*_QUEUE_KEYS, ALTERNATE_EXCHANGE)
        for key in sorted(settings):
            if key in STORAGE_KEYS:
                report.note(item, f"{key} is ignored: all queues are stored in the same way.")
            elif key == "consumer-timeout":
                report.note(item, "consumer-timeout is ignored: acknowledgements never time out.")
            elif key in _FEDERATION_KEYS:
                report.lacks(item, "Federation is not supported.", FORWARDING_ADVICE)
            elif key not in carried:
                report.lacks(item, f"{key} has no equivalent.", "Check whether you depend on it.")
        if not settings.keys().isdisjoint(carried):
            report.note(
                item,
                "Policies are applied only to the queues and exchanges in the file.",
                "Give later ones arguments, or create them with --policy or"
                " --default-alternate-exchange.",
            )

    def alternate_exchange(self, exchange: ImportItem) -> Any:
        return self._settings("policy", exchange, "exchange").get(ALTERNATE_EXCHANGE)

    def queue_arguments(
        self, queue: ImportItem, queue_type: str, declared: Mapping[str, Any]
    ) -> dict[str, Any]:
        """Returns the arguments that policies add to the declared ones or put in their place."""
        settings = dict(self._settings("policy", queue, queue_type))
        for key, value in self._settings("operator policy", queue, queue_type).items():
            settings[key] = _lower(value, settings.get(key)) if key in _LIMITS else value
        overrides = {}
        for key in _QUEUE_KEYS:
            value, argument = settings.get(key), declared.get(f"x-{key}")
            if value is None:
                continue
            if key in _LIMITS:
                value = _lower(value, argument)
            elif argument is not None and (key, queue_type) != ("overflow", "quorum"):
                value = argument
            if value != argument:
                overrides[f"x-{key}"] = value
        # RabbitMQ ignores a routing key for which there is no exchange.
        if "x-dead-letter-exchange" not in {**declared, **overrides}:
            overrides.pop("x-dead-letter-routing-key", None)
        return overrides

    def _settings(self, kind: str, item: ImportItem, target: str) -> Mapping[str, Any]:
        """Only the matching policy with the highest priority applies."""
        matching = [
            policy
            for policy in self._policies[kind, item.vhost]
            if policy.apply_to in _TARGETS[target] and policy.matches(item.name)
        ]
        matching.sort(key=lambda policy: (-policy.priority, policy.item.name))
        if len(matching) > 1 and matching[0].priority == matching[1].priority:
            first, second = (policy.item.name for policy in matching[:2])
            self._report.note(
                item,
                f"The policies {first} and {second} match with equal priority; {first} was chosen.",
                "If RabbitMQ chose the other, raise its priority in the file.",
            )
        return matching[0].settings if matching else {}


def _lower(value: Any, other: Any) -> Any:
    """A negative limit means that there is none."""
    if not (isinstance(value, int) and isinstance(other, int)):
        return value
    return min(value, other) if min(value, other) >= 0 else max(value, other)
