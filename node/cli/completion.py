"""`quorumq completion`, and shell completion of names that are looked up in the cluster."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from functools import partial

import click
import uvloop
from click.shell_completion import get_completion_class

from node.base.rpc.readable_names import readable
from node.cli.framework.failures import CommandFailed
from node.cli.framework.given_names import topic_candidates
from node.cli.framework.target import resolve
from node.store.metadata.topics.model import is_short_name
from quorumq import Client, QuorumqError

_LOOKUP_TIMEOUT_S = 2.0
_NAMES_MAX = 1_000
_Names = Callable[[click.Context, Client, str], Awaitable[list[str]]]


@click.command("completion")
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def command(ctx: click.Context, shell: str) -> None:
    """Print a shell completion script.

    It completes commands, options, and the names of topics, subscriptions, exchanges, queues,
    policies, mirrors, groups, transactions, users and contexts. To enable it, add one of these
    lines to the shell's startup file:

    \b
      eval "$(quorumq completion bash)"
      eval "$(quorumq completion zsh)"
      quorumq completion fish | source
    """
    completion = get_completion_class(shell)
    assert completion is not None
    print(completion(ctx.find_root().command, {}, "quorumq", "_QUORUMQ_COMPLETE").source())


def _matching(names: _Names, ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
    async def look_up() -> list[str]:
        target = resolve(ctx.obj, interactive=False)
        async with (
            asyncio.timeout(_LOOKUP_TIMEOUT_S),
            target.connect(timeout_s=_LOOKUP_TIMEOUT_S) as client,
        ):
            return await names(ctx, client, incomplete)

    try:
        return sorted({name for name in uvloop.run(look_up()) if name.startswith(incomplete)})
    except QuorumqError, CommandFailed, TimeoutError, ValueError:
        return []  # An error message would be printed into the line that is being edited.


def _completion(names: _Names) -> Callable[[click.Context, click.Parameter, str], list[str]]:
    """Turns a query of the cluster into a completion callback for click."""
    return partial(_matching, names)


@_completion
async def complete_topic(ctx: click.Context, client: Client, incomplete: str) -> list[str]:
    prefix = "" if "/" in incomplete else "default/"
    found = await client.admin.list_topics(limit=_NAMES_MAX)
    if len(found) == _NAMES_MAX and incomplete:
        # What follows the first special character is stored in an escaped form.
        namespace, _, name = incomplete.rpartition("/")
        start = re.split(r"[^A-Za-z0-9-]", name)[0]
        found += await client.admin.list_topics(
            namespace=namespace if is_short_name(namespace) else "default",
            prefix=start,
            name_contains=name,
            limit=_NAMES_MAX,
        )
    return [_as_typed(topic.name).removeprefix(prefix) for topic in found]


@_completion
async def complete_subscription(ctx: click.Context, client: Client, incomplete: str) -> list[str]:
    topic = ctx.params.get("topic")
    stored = topic_candidates(topic)[0] if isinstance(topic, str) else ""
    found = await client.admin.list_subscriptions(stored, limit=None if stored else _NAMES_MAX)
    return [_as_typed(one.name) for one in found]


@_completion
async def complete_group(ctx: click.Context, client: Client, incomplete: str) -> list[str]:
    found = await client.admin.list_consumer_groups(name_contains=incomplete)
    return [group.name for group in found]


@_completion
async def complete_transaction(ctx: click.Context, client: Client, incomplete: str) -> list[str]:
    return [one.transaction_id for one in (await client.admin.list_transactions()).transactions]


@_completion
async def complete_transactional_id(
    ctx: click.Context, client: Client, incomplete: str
) -> list[str]:
    found = await client.admin.list_transactions(prefix=incomplete, include_idle=True)
    namespace = _namespace(ctx)
    return [one.transactional_id for one in found.transactions if one.namespace == namespace]


def _as_typed(name: str) -> str:
    """Keeps the stored name where the given one would be abbreviated or quoted."""
    given = readable(name)
    return given if name in topic_candidates(given) else name


@_completion
async def complete_exchange(ctx: click.Context, client: Client, incomplete: str) -> list[str]:
    found = await client.routing.list_exchanges(namespace=_namespace(ctx), prefix=incomplete)
    return [exchange.name for exchange in found if exchange.name]


@_completion
async def complete_queue(ctx: click.Context, client: Client, incomplete: str) -> list[str]:
    found = await client.routing.list_queues(
        namespace=_namespace(ctx), prefix=incomplete, limit=_NAMES_MAX
    )
    return [queue.name for queue in found]


@_completion
async def complete_schedule(ctx: click.Context, client: Client, incomplete: str) -> list[str]:
    found = await client.schedules.list_schedules(namespace=_namespace(ctx), prefix=incomplete)
    return [schedule.schedule_id for schedule in found]


@_completion
async def complete_mirror(_ctx: click.Context, client: Client, _incomplete: str) -> list[str]:
    return [one.name for one in await client.mirrors.list_mirrors()]


@_completion
async def complete_policy(ctx: click.Context, client: Client, incomplete: str) -> list[str]:
    found = await client.policies.list_policies(namespace=_namespace(ctx))
    return [one.name for one in found if one.is_operator or not ctx.params.get("is_operator")]


def _namespace(ctx: click.Context) -> str:
    namespace = ctx.params.get("namespace")
    return namespace if isinstance(namespace, str) else "default"


@_completion
async def complete_user(ctx: click.Context, client: Client, incomplete: str) -> list[str]:
    return [user.name for user in await client.security.list_users()]
