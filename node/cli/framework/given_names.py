"""Lets every command name a topic or subscription as AMQP, SQS and Kafka clients do.

Those clients may use characters that a topic name cannot have. The cluster stores such a name in an
escaped form that ends in `.esc`, or, if that is too long, in a hashed form that ends in `.sha`.
This module wraps each command, lists the stored names that an argument could mean, and asks the
cluster which of them exists. A *given* name is the one that a client or the user has written, and a
*short* name is one that is valid as a namespace or as a topic within it.

Parameters are recognized by their names, so a new command needs no code for this.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Any

import click

from node.base.rpc.readable_names import readable
from node.cli.framework import failures
from node.cli.framework.output import FIND_HASHED_NAME
from node.cli.framework.session import run
from node.store.metadata.topics.model import INTERNAL_TOPICS, is_short_name
from quorumq import Client, QuorumqError

_HASHED_NAMES_MAX = 10_000

QUEUE_SUBSCRIPTION = "queue"

_TOPICS = ("topic", "topics", "dead_letter_topic", "new_name")  # Parameters that name topics.
# Parameters that name a subscription, each with the parameter that names its topic.
_SUBSCRIPTIONS = {"subscription": "topic", "unsettled_in": "dead_letter_topic"}
# These commands' parameters are not resolved: creating an escaped name would only hide a typo.
_CREATED = {("topic", "create"): "name", ("subscription", "create"): "subscription"}
_NAMESPACE_SLASHES_MAX = 4
_LOOKUP_S = 5.0

_Exists = Callable[[Client, str], Awaitable[bool]]


def accept_given_names(command: click.Command, parent: str = "") -> None:
    """Makes the command and its subcommands translate the names in their parameters."""
    if isinstance(command, click.Group):
        for subcommand in command.commands.values():
            accept_given_names(subcommand, command.name or "")
    elif command.callback is not None and not isinstance(command.callback, _ResolvingCallback):
        command.callback = _ResolvingCallback(command.callback, parent, command.name or "")


def topic_candidates(text: str) -> list[str]:
    """Returns the topics that a name may stand for, in order of precedence.

    A slash may end a namespace, or belong to the name of a queue or a virtual host.
    """
    if text in INTERNAL_TOPICS:
        return [text]
    parts = text.split("/")
    is_valid = len(parts) <= 2 and all(map(is_short_name, parts))
    candidates = [text] if is_valid else []
    # The shortest namespace is the most likely, and then none.
    splits = [(namespace, name) for namespace, name in _splits(text) if name]
    for namespace, name in (*splits[:1], ("", text), *splits[1:]):
        candidates += _stored_names(namespace, name)
    return list(dict.fromkeys(candidates)) or [text]


def _splits(text: str) -> list[tuple[str, str]]:
    """Returns each stored namespace that a text may begin with, and the rest of the text."""
    # A virtual host may begin with a slash, and may contain more.
    slashes = [index for index, character in enumerate(text) if index and character == "/"]
    return [
        (namespace, text[slash + 1 :])
        for slash in slashes[:_NAMESPACE_SLASHES_MAX]
        for namespace in _namespace_candidates(text[:slash])
    ]


def _namespace_candidates(text: str) -> list[str]:
    """A name such as `_x` has two: native clients use it as it is, and AMQP escapes it."""
    if text == "/":
        return ["default"]
    if not is_short_name(text):
        return list(filter(None, [_escaped(text)]))
    return [text, _escaped(text) or text] if text.startswith("_") else [text]


def _stored_names(namespace: str, name: str) -> list[str]:
    """Returns how a given name may be stored in a stored namespace, which may be empty."""
    escaped = _escaped(name)
    if not escaped:
        return []
    if not namespace:
        return [escaped]
    stored = [f"{namespace}/{escaped}"]
    if is_short_name(name):
        stored.append(f"{namespace}/{name}")
    return stored


def subscription_candidates(text: str) -> list[str]:
    unescaped = [text] if is_short_name(text) else []
    return list(dict.fromkeys([*unescaped, _escaped(text) or text]))


def acl_pattern(text: str) -> str:
    """Converts a pattern such as NAMESPACE/PREFIX* so that it matches the stored names."""
    return _pattern_candidates(text)[0]


def _pattern_candidates(text: str) -> list[str]:
    wildcard = "**" if text.endswith("**") else "*"
    stem = text.removesuffix(wildcard)
    if "*" in stem:
        return [text]

    def stored(prefix: str) -> str:
        if wildcard == "*" and prefix and not is_short_name(prefix):
            escaped = _escaped(prefix) or ""
            prefix = escaped.removesuffix(".esc") if escaped.endswith(".esc") else prefix
        return prefix + wildcard

    qualified = [f"{namespace}/{stored(prefix)}" for namespace, prefix in _splits(stem)]
    return qualified or [stored(stem)]


def given_pattern(stored: str) -> str:
    """Reverses `acl_pattern`. A pattern stays as it is if its given form would mean another."""
    given = readable(stored.removesuffix("*") + ".esc") + "*"
    return given if acl_pattern(given) == stored else stored


class _ResolvingCallback:
    """Wraps a command's callback, and replaces the names in its arguments with stored names."""

    def __init__(self, callback: Callable[..., Any], parent: str, name: str) -> None:
        self._callback = callback
        self._takes_patterns = parent == "acl"
        self._created_parameter = _CREATED.get((parent, name))
        self._creates_topic = (parent, name) == ("topic", "create")
        self._topic_parameters = (*_TOPICS, "name") if parent == "topic" else _TOPICS

    def __call__(self, **given: Any) -> Any:
        # The output module uses this to show hashed names as they were given.
        click.get_current_context().meta[FIND_HASHED_NAME] = _find_hashed_name
        resolved = self._resolved(given)
        try:
            return self._callback(**resolved)
        except failures.CommandFailed as failure:
            topics = (given[key] for key in self._to_resolve(given, self._topic_parameters))
            typed = next(topics, None)
            if isinstance(typed, str):
                # The name may be that of a queue in another topic. If so, run the command there.
                queue_name = _queue_arguments(failure, typed, given)
                if queue_name is not None:
                    return self._callback(**{**resolved, **queue_name})
                _explain(failure, typed, given)
            raise

    def _to_resolve(self, given: dict[str, Any], parameters: Collection[str]) -> list[str]:
        """Returns those of the parameters that have a value and name something that exists."""
        return [
            key
            for key in given
            if given[key] and key != self._created_parameter and key in parameters
        ]

    def _resolved(self, given: dict[str, Any]) -> dict[str, Any]:
        """Returns the arguments with stored names. A subscription's topic is resolved first."""
        resolved = dict(given)
        if isinstance(given.get("namespace"), str) and given["namespace"].startswith("_"):
            namespaces = _namespace_candidates(given["namespace"])
            resolved["namespace"] = _first_existing(namespaces, _has_namespace)
        if self._creates_topic:
            resolved["name"] = _new_topic(given["name"])
        for key in self._to_resolve(given, self._topic_parameters):
            value = given[key]
            is_single = isinstance(value, str)
            resolved[key] = self._topic(value) if is_single else tuple(map(self._topic, value))
        for key in self._to_resolve(given, _SUBSCRIPTIONS):
            resolved[key] = _subscription(resolved.get(_SUBSCRIPTIONS[key]) or "", given[key])
        destination = given.get("destination")
        if isinstance(destination, tuple):  # `dlq redrive --to TOPIC SUBSCRIPTION`
            topic = self._topic(destination[0])
            resolved["destination"] = topic, _subscription(topic, destination[1])
        return resolved

    def _topic(self, text: str) -> str:
        if not self._takes_patterns:
            return _first_existing(topic_candidates(text), _has_topic)
        if "*" in text:
            return _in_known_namespace(text, _pattern_candidates(text))
        candidates = topic_candidates(text)
        return _existing(candidates, _has_topic) or _in_known_namespace(text, candidates)


def _new_topic(text: str) -> str:
    """Resolves only the namespace. An escaped one must be in use, so that a typo is refused."""
    namespace, _, name = text.rpartition("/")
    candidates = _namespace_candidates(namespace) if namespace else []
    if candidates in ([], [namespace]):
        return text
    found = _look_up(partial(_find_existing, candidates, _has_namespace))
    return f"{found}/{name}" if found else text


def _in_known_namespace(typed: str, candidates: list[str]) -> str:
    """Chooses the resource of an ACL entry, which need not exist, by the namespaces in use.

    Raises UsageError if several are, because a right in the wrong one would go unnoticed.
    """
    by_namespace: dict[str, str] = {}
    for candidate in candidates:
        if "/" in candidate:
            by_namespace.setdefault(candidate.partition("/")[0], candidate)

    async def find(client: Client) -> list[str]:
        return [one for space, one in by_namespace.items() if await _has_namespace(client, space)]

    known = _look_up(find) if len(by_namespace) > 1 else None
    if known and len(known) > 1:
        raise click.UsageError(f"{typed} fits several namespaces; write {' or '.join(known)}")
    return (known or candidates)[0]


def _subscription(topic: str, text: str) -> str:
    candidates = subscription_candidates(text)
    if not topic or "*" in topic:
        return candidates[0]
    return _first_existing(candidates, partial(_has_subscription, topic))


def _escaped(name: str) -> str | None:
    """Returns the stored form of a name, or None if no client can have given it."""
    if is_short_name(name) and not re.search(r"^_|\.(esc|sha)$", name):
        return name
    # These modules are slow to import, and most names do not need them.
    from node.base.rpc.errors import RequestRefused
    from node.store.metadata.topics.names import escape

    try:
        return escape(name)
    except RequestRefused:
        return None


def _first_existing(candidates: list[str], exists: _Exists) -> str:
    """The first candidate is the default."""
    return _existing(candidates, exists) or candidates[0]


def _existing(candidates: list[str], exists: _Exists) -> str | None:
    """Asks the cluster only if there is a choice."""
    return _look_up(partial(_find_existing, candidates, exists)) if len(candidates) > 1 else None


async def _find_existing(candidates: list[str], exists: _Exists, client: Client) -> str | None:
    for candidate in candidates:
        if await exists(client, candidate):
            return candidate
    return None


async def _has_namespace(client: Client, namespace: str) -> bool:
    # This module is slow to import, and most names do not need it.
    from node.definitions.plan.virtual_hosts import list_hosts

    return namespace == "default" or bool(await list_hosts(client.admin, namespace))


async def _has_topic(client: Client, topic: str) -> bool:
    # Unlike a description, a listing is never denied and needs no partition leader.
    namespace, _, name = topic.rpartition("/")
    found = await client.admin.list_topics(namespace=namespace or "default", prefix=name, limit=1)
    return any(one.name.partition("/")[2] == name for one in found)


async def _has_subscription(topic: str, client: Client, name: str) -> bool:
    return any(one.name == name for one in await client.admin.list_subscriptions(topic))


def _is_subscription_implied(given: dict[str, Any]) -> bool:
    """Returns whether the user has omitted SUBSCRIPTION, which then defaults to a queue's."""
    source = click.get_current_context().get_parameter_source("subscription")
    return source is click.core.ParameterSource.DEFAULT and bool(given["subscription"])


def _queue_arguments(
    failure: failures.CommandFailed, typed: str, given: dict[str, Any]
) -> dict[str, str] | None:
    """Finds a queue that is not stored under its own name, such as that of a virtual topic."""

    async def find(client: Client) -> dict[str, str] | None:
        for namespace, name in _candidates(typed):
            for queue in await client.routing.list_queues(namespace=namespace, names=[name]):
                if queue.name == name and queue.topic:
                    return {"topic": queue.topic, "subscription": queue.subscription}
        return None

    is_missing = failure.reason in ("TOPIC_NOT_FOUND", "SUBSCRIPTION_NOT_FOUND")
    if is_missing and "topic" in given and _is_subscription_implied(given):
        with suppress(failures.CommandFailed):
            return _look_up(find)
    return None


def resolve_queue(typed: str, namespace: str, *, is_removal: bool = False) -> tuple[str, str]:
    """Returns the namespace and the name of a queue that may be given as NAMESPACE/NAME.

    Of several queues that fit, one in the default namespace is preferred, except for a removal:
    repeating that command would delete the next one.
    """

    async def find(client: Client) -> list[tuple[str, str]]:
        found = []
        for space, name in _candidates(typed):
            queues = await client.routing.list_queues(namespace=space, names=[name])
            if any(queue.name == name for queue in queues):
                found.append((space, name))
        if found:
            return found
        for space, name in _candidates(typed):  # It may have been deleted.
            if await client.admin.list_events(namespace=space, queue=name, limit=1):
                return [(space, name)]
        return []

    source = click.get_current_context().get_parameter_source("namespace")
    is_ambiguous = source is click.core.ParameterSource.DEFAULT and len(_candidates(typed)) > 1
    queues = _look_up(find) if is_ambiguous else None
    if not queues:
        return namespace, typed
    if len(queues) > 1 and (is_removal or queues[0] != ("default", typed)):
        raise click.UsageError(f"{typed} fits queues in several namespaces; pass --namespace")
    return queues[0]


def _candidates(typed: str) -> list[tuple[str, str]]:
    """Returns the namespaces and names that the name of a queue or an exchange may stand for."""
    return [("default", typed), *((space, name) for space, name in _splits(typed) if name)]


def _explain(failure: failures.CommandFailed, typed: str, given: dict[str, Any]) -> None:
    """Raises a more helpful error if the name belongs to something else."""
    if failure.reason == "SUBSCRIPTION_NOT_FOUND" and _is_subscription_implied(given):
        raise click.UsageError(f"{typed} is not a queue, so SUBSCRIPTION is required") from failure
    if failure.reason == "TOPIC_NOT_FOUND":
        hint = None
        with suppress(failures.CommandFailed):
            hint = _look_up(partial(_other_meaning, typed))
        if hint:
            raise failures.CommandFailed(failure.reason, f"{failure.message}: {hint}") from failure


async def _other_meaning(typed: str, client: Client) -> str | None:
    for namespace, name in _candidates(typed):
        queues = await client.routing.list_queues(namespace=namespace, names=[name])
        if any(queue.name == name and not queue.topic for queue in queues):
            return "it is an exclusive queue, which has no topic. See `quorumq queue describe`"
        for queue in queues:
            if queue.name == name:
                return f"it is a queue in the topic {queue.topic}. See `quorumq queue describe`"
        exchanges = await client.routing.list_exchanges(namespace=namespace, prefix=name)
        if any(exchange.name == name for exchange in exchanges):
            return (
                "it is an exchange, which stores no messages. See `quorumq exchange publish` and"
                " `quorumq binding list`"
            )
    return None


def _find_hashed_name(hashed: str, beginning: str) -> str | None:
    """Returns the name of the queue or consumer group that is stored under a hashed name.

    A hash cannot be reversed, so this hashes the cluster's names that have the same `beginning`.
    """
    meta = click.get_current_context().meta
    # Given names by stored name, for the duration of the command. None records a failed search.
    cache: dict[str, str | None] = meta.setdefault("quorumq.hashed_names", {})

    async def find(client: Client) -> str | None:
        queues = await client.routing.list_queues(prefix=beginning, limit=_HASHED_NAMES_MAX)
        names = [queue.name for queue in queues]
        if hashed not in map(_escaped, names):
            groups = await client.admin.list_consumer_groups(name_contains=beginning)
            names += [group.name for group in groups]
        cache.update((_escaped(name) or name, name) for name in names)
        return cache.get(hashed)

    if hashed not in cache and not _is_loop_running():  # A lookup needs its own event loop.
        cache[hashed] = None
        with suppress(failures.CommandFailed):
            _look_up(find)
    return cache.get(hashed)


def _is_loop_running() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def _look_up[T](ask: Callable[[Client], Awaitable[T]]) -> T | None:
    """Raises CommandFailed if it cannot connect. The command itself reports any other trouble."""

    async def work(client: Client) -> T | None:
        with suppress(QuorumqError, TimeoutError):
            async with asyncio.timeout(_LOOKUP_S):
                return await ask(client)
        return None

    return run(work)
