"""`quorumq completion`, and shell completion of names that are looked up in the cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import click
import uvloop
from click.shell_completion import get_completion_class

from node.base.rpc.readable_names import readable
from node.cli.framework.failures import CommandFailed
from node.cli.framework.given_names import topic_candidates
from node.cli.framework.target import resolve
from quorumq import Client, QuorumqError

_LOOKUP_TIMEOUT_S = 2.0


@click.command("completion")
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def command(ctx: click.Context, shell: str) -> None:
    """Print a shell completion script.

    It completes commands, options, and the names of topics, subscriptions, exchanges, queues,
    groups, transactions, users and contexts. To enable it, add one of these lines to the shell's
    startup file:

    \b
      eval "$(quorumq completion bash)"
      eval "$(quorumq completion zsh)"
      quorumq completion fish | source
    """
    completion = get_completion_class(shell)
    assert completion is not None
    print(completion(ctx.find_root().command, {}, "quorumq", "_QUORUMQ_COMPLETE").source())


def complete_topic(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
    async def names(client: Client) -> list[str]:
        prefix = "" if "/" in incomplete else "default/"
        found = await client.admin.list_topics()
        return [_as_typed(topic.name).removeprefix(prefix) for topic in found]

    return _matching(ctx, names, incomplete)


def complete_subscription(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
    async def names(client: Client) -> list[str]:
        topic = ctx.params.get("topic")
        stored = topic_candidates(topic)[0] if isinstance(topic, str) else ""
        return [_as_typed(one.name) for one in await client.admin.list_subscriptions(stored)]

    return _matching(ctx, names, incomplete)


def complete_group(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
    async def names(client: Client) -> list[str]:
        found = await client.admin.list_consumer_groups(name_contains=incomplete)
        return [group.name for group in found]

    return _matching(ctx, names, incomplete)


def complete_transaction(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
    async def names(client: Client) -> list[str]:
        return [one.transaction_id for one in (await client.admin.list_transactions()).transactions]

    return _matching(ctx, names, incomplete)


def complete_transactional_id(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
    async def names(client: Client) -> list[str]:
        found = await client.admin.list_transactions(prefix=incomplete, include_idle=True)
        namespace = _namespace(ctx)
        return [one.transactional_id for one in found.transactions if one.namespace == namespace]

    return _matching(ctx, names, incomplete)


def _as_typed(name: str) -> str:
    """Keeps the stored name where the given one would be abbreviated or quoted."""
    given = readable(name)
    return given if name in topic_candidates(given) else name


def complete_exchange(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
    async def names(client: Client) -> list[str]:
        found = await client.routing.list_exchanges(namespace=_namespace(ctx), prefix=incomplete)
        return [exchange.name for exchange in found if exchange.name]

    return _matching(ctx, names, incomplete)


def complete_queue(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
    async def names(client: Client) -> list[str]:
        found = await client.routing.list_queues(namespace=_namespace(ctx), prefix=incomplete)
        return [queue.name for queue in found]

    return _matching(ctx, names, incomplete)


def complete_schedule(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
    async def names(client: Client) -> list[str]:
        found = await client.schedules.list_schedules(namespace=_namespace(ctx), prefix=incomplete)
        return [schedule.schedule_id for schedule in found]

    return _matching(ctx, names, incomplete)


def _namespace(ctx: click.Context) -> str:
    namespace = ctx.params.get("namespace")
    return namespace if isinstance(namespace, str) else "default"


def complete_user(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
    async def names(client: Client) -> list[str]:
        return [user.name for user in await client.security.list_users()]

    return _matching(ctx, names, incomplete)


def _matching(
    ctx: click.Context, names: Callable[[Client], Awaitable[list[str]]], incomplete: str
) -> list[str]:
    async def look_up() -> list[str]:
        target = resolve(ctx.obj, interactive=False)
        async with (
            asyncio.timeout(_LOOKUP_TIMEOUT_S),
            target.connect(timeout_s=_LOOKUP_TIMEOUT_S) as client,
        ):
            return await names(client)

    try:
        return sorted({name for name in uvloop.run(look_up()) if name.startswith(incomplete)})
    except (QuorumqError, CommandFailed, TimeoutError, ValueError):
        return []  # An error message would be printed into the line that is being edited.
