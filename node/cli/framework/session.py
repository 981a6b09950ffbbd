"""What every command does that talks to a cluster: connect, run, and say in one line what went
wrong."""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

import click
import uvloop

from node.cli.framework import failures, signals
from node.cli.framework.global_options import GlobalOptions
from node.cli.framework.output import shown_name
from node.cli.framework.target import ClusterTarget, resolve, with_flags
from quorumq import Client
from quorumq.errors import ACCESS_ERRORS, QuorumqError, TlsMismatch, Unavailable

T = TypeVar("T")

_CONNECT_TIMEOUT_S = 10.0
_TARGET = "quorumq.target"
# Reasons of the client library that mean: no answer. What they make of it depends on the command.
_NO_ANSWER = ("TIMEOUT", "DELIVERY_TIMEOUT", "CONNECTION_LOST", "OUTCOME_UNKNOWN", "UNSPECIFIED")
_UNAVAILABLE = ("UNREACHABLE", "UNAVAILABLE", "BUFFER_FULL", "NOT_SENT")


def settings_of(ctx: click.Context) -> GlobalOptions:
    assert isinstance(ctx.obj, GlobalOptions)
    return ctx.obj


def target_of(ctx: click.Context) -> ClusterTarget:
    """Resolves the servers and credentials once, so that a password is asked for only once."""
    if _TARGET not in ctx.meta:
        ctx.meta[_TARGET] = resolve(settings_of(ctx))
    target: ClusterTarget = ctx.meta[_TARGET]
    return target


def run(
    ctx: click.Context,
    work: Callable[[Client], Awaitable[T]],
    *,
    changes: bool = False,
    connect_timeout_s: float = _CONNECT_TIMEOUT_S,
) -> T:
    """`changes`: without an answer it may have been done. SIGTERM ends it as Ctrl-C does. Raises
    CommandFailed, click.Abort."""
    settings = settings_of(ctx)

    async def connected(target: ClusterTarget) -> T:
        try:
            client = await target.connect(timeout_s=min(settings.timeout_s, connect_timeout_s))
        except TlsMismatch:
            raise
        except Unavailable as error:
            where = "--server or QUORUMQ_SERVERS names the nodes to connect to"
            if target.context is not None:
                where = f"These are servers of the context {target.context}"
            has_hint = "QUORUMQ_SERVERS" in error.message and target.context is None
            message = error.message if has_hint else f"{error.message}. {where}"
            raise failures.CommandFailed(error.reason, message) from error
        async with client:
            for service in (client.admin, client.security, client.routing):
                service.timeout_ms = int(settings.timeout_s * 1000)
            with _ended_by_sigterm():
                return await work(client)

    try:
        return uvloop.run(connected(target_of(ctx)))
    except asyncio.CancelledError:
        raise click.Abort from None
    except QuorumqError as error:
        raise failed(error, changes=changes) from error
    except ValueError as error:  # an endpoint or a name that the library refuses itself
        raise failures.CommandFailed(
            "USAGE", with_flags(str(error)), exit_code=failures.USAGE
        ) from error


@contextmanager
def _ended_by_sigterm() -> Iterator[None]:
    """As by Ctrl-C, which is ignored by what scripts run in the background. A second one kills: the
    first has to wait while nobody takes our output."""
    task = asyncio.current_task()
    assert task is not None

    def end(*_: object) -> None:
        signals.terminate_on_sigterm()
        task.cancel()

    signal.signal(signal.SIGTERM, end)
    try:
        yield
    finally:
        signals.terminate_on_sigterm()


def failed(error: QuorumqError, *, changes: bool) -> failures.CommandFailed:
    said = error.message  # mostly names the first one itself
    violations = "; ".join(f"{name}: {what}" for name, what in error.violations if what not in said)
    message = f"{error.message} ({violations})" if violations else error.message
    reason, code = error.reason, None
    if error.reason in _UNAVAILABLE:
        code = failures.UNAVAILABLE
    elif error.reason in _NO_ANSWER:
        unknown = changes and not error.outcome_known
        code = failures.OUTCOME_UNKNOWN if unknown else failures.UNAVAILABLE
        if reason == "OUTCOME_UNKNOWN" and not unknown:  # there is no outcome: it only looked
            reason = "UNAVAILABLE"
    elif isinstance(error, ACCESS_ERRORS) and changes and not error.outcome_known:
        code = failures.OUTCOME_UNKNOWN
    return failures.CommandFailed(reason, with_flags(message), exit_code=code)


yes_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")


def confirm(yes: bool, doing: str, question: str) -> None:
    """Of a person, or with --yes of nobody. Raises click.Abort, click.UsageError."""
    if not yes:
        if not sys.stdin.isatty():
            raise click.UsageError(f"{doing} without a terminal needs --yes")
        click.confirm(shown_name(question), abort=True, err=True)


def parse_pairs(pairs: tuple[str, ...], *, option: str) -> list[tuple[str, str]]:
    """NAME=VALUE each. Raises click.BadParameter."""
    parsed = []
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if not equals or not name:
            raise click.BadParameter(f"{pair!r} is not NAME=VALUE", param_hint=option)
        parsed.append((name, value))
    return parsed


def parse_place(text: str, *, form: str) -> tuple[int, int]:
    """Two numbers. Raises click.BadParameter."""
    partition, _, number = text.partition(":")
    if not (partition.isdecimal() and number.isdecimal()):
        raise click.BadParameter(f"{text!r} is not {form}, as in 0:17")
    return int(partition), int(number)


def options(*decorators: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Several decorators as one."""

    def apply(command: Any) -> Any:
        for decorator in reversed(decorators):
            command = decorator(command)
        return command

    return apply
