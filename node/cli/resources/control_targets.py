"""Finds the subscriptions that `pause`, `resume` and `throttle` change."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import click

from node.cli.completion import complete_queue, complete_subscription, complete_topic
from node.cli.framework import failures
from node.cli.framework.given_names import resolve_queue
from node.cli.framework.labels import subscription_label
from node.cli.framework.namespaces import namespace_option
from node.cli.framework.output import shown, shown_name
from node.cli.framework.session import options, run
from node.store.metadata.topics.name_search import qualified_name
from quorumq.v1.admin_pb2 import SUBSCRIPTION_KIND_STREAM, SubscriptionInfo
from quorumq.v1.queues_pb2 import QueueInfo


class Target(NamedTuple):
    topic: str
    subscription: str
    label: str  # as the user knows it
    is_matched_stream: bool = False  # A pattern has found it, and it is a stream subscription.


class Targets(NamedTuple):
    """`parameters` decorates a command, and `find` takes the values of these parameters."""

    parameters: Callable[[Any], Any]
    find: Callable[..., list[Target]]


def _pattern_option(noun: str) -> Callable[[Any], Any]:
    return click.option(
        "--pattern",
        metavar="REGEX",
        help=f"In place of a name: all present {noun} whose names match this regular expression.",
    )


def _matcher(pattern: str) -> Callable[[str], bool]:
    # This module is slow to import, and only a pattern needs it.
    from node.store.metadata.policies.patterns import compile_pattern

    if not pattern:  # An unset shell variable must not select everything by accident.
        raise click.BadParameter("it is empty; ^ matches all names", param_hint="--pattern")
    try:
        return compile_pattern(pattern).occurs_in
    except ValueError as error:
        raise click.BadParameter(f"it {error}", param_hint="--pattern") from None


def _find_queues(name: str | None, pattern: str | None, namespace: str) -> list[Target]:
    if name is not None and pattern is None:
        namespace, name = resolve_queue(name, namespace)
        chosen = _listed(namespace, [name])
    elif name is None and pattern is not None:
        matches = _matcher(pattern)
        chosen = [queue for queue in _listed(namespace, []) if matches(queue.name)]
    else:
        raise click.UsageError("give either NAME or --pattern")
    if not chosen:
        wanted = name if pattern is None else "that matches the pattern"
        text = f"there is no queue {wanted} in {namespace}"
        command = f"quorumq subscription {click.get_current_context().info_name}"
        advice = f"For a subscription of a topic, use `{command}`"
        raise failures.CommandFailed("SUBSCRIPTION_NOT_FOUND", f"{text}. {advice}")
    # An ActiveMQ subscriber of several topics keeps its messages in a queue for each.
    if members := [member for queue in chosen for member in queue.member_queues]:
        chosen += _listed(namespace, members)
    return _replicated(chosen)


def _listed(namespace: str, names: list[str]) -> list[QueueInfo]:
    """Unlike a description, a listing needs no partition leader."""
    return run(lambda client: client.routing.list_queues(namespace=namespace, names=names))


def _replicated(queues: list[QueueInfo]) -> list[Target]:
    """Leaves out the queues without a subscription. Raises CommandFailed if that leaves none."""
    targets = []
    skipped = []
    for queue in queues:
        label = shown(qualified_name(queue.namespace, queue.name))
        if queue.subscription:
            targets.append(Target(queue.topic, queue.subscription, f"queue {label}"))
        else:
            skipped.append(label)
    text = f"stream queues and exclusive queues cannot be paused or limited: {', '.join(skipped)}"
    if not targets:
        raise failures.CommandFailed("BAD_REQUEST", text)
    if skipped:
        failures.warn(text)
    return list(dict.fromkeys(targets))


def _find_subscriptions(topic: str, subscription: str, pattern: str | None) -> list[Target]:
    if topic and subscription and pattern is None:
        return [Target(topic, subscription, subscription_label(topic, subscription))]
    if subscription or pattern is None:
        raise click.UsageError("give either TOPIC and SUBSCRIPTION, or --pattern")
    matches = _matcher(pattern)

    rows = run(lambda client: client.admin.list_subscriptions(topic))
    found = [row for row in rows if matches(shown_name(row.name))]
    if not found:
        text = "no subscription matches the pattern"
        raise failures.CommandFailed("SUBSCRIPTION_NOT_FOUND", text)
    return [_matched(row) for row in found]


def _matched(row: SubscriptionInfo) -> Target:
    label = subscription_label(row.topic, row.name)
    return Target(row.topic, row.name, label, row.config.kind == SUBSCRIPTION_KIND_STREAM)


QUEUES = Targets(
    options(
        click.argument("name", shell_complete=complete_queue, required=False),
        _pattern_option("queues of the namespace"),
        namespace_option,
    ),
    _find_queues,
)
SUBSCRIPTIONS = Targets(
    options(
        click.argument("topic", shell_complete=complete_topic, default=""),
        click.argument("subscription", shell_complete=complete_subscription, default=""),
        _pattern_option("subscriptions, of TOPIC or of any topic,"),
    ),
    _find_subscriptions,
)
