"""Connects a command to the cluster, runs it, and reports a failure in one line."""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import click
import uvloop

from node.base.rpc.readable_names import readable
from node.cli.framework import failures, signals
from node.cli.framework.global_options import GlobalOptions
from node.cli.framework.output import Output, shown_name
from node.cli.framework.target import ClusterTarget, resolve, with_flags
from quorumq import Client
from quorumq.errors import ACCESS_ERRORS, QuorumqError, TlsMismatch, Unavailable
from quorumq.loop_thread import report_error

_CONNECT_TIMEOUT_S = 10.0
_TARGET = "quorumq.target"
# With these reasons no response arrived, so a change may or may not have been made.
_NO_ANSWER = ("TIMEOUT", "DELIVERY_TIMEOUT", "CONNECTION_LOST", "OUTCOME_UNKNOWN", "UNSPECIFIED")
_UNAVAILABLE = ("UNREACHABLE", "UNAVAILABLE", "BUFFER_FULL", "NOT_SENT")


def current_settings() -> GlobalOptions:
    """Returns the global options of the running command."""
    return click.get_current_context().ensure_object(GlobalOptions)


def current_output() -> Output:
    return Output(current_settings().output)


def current_target() -> ClusterTarget:
    """Resolves the servers and credentials once, so that a password is asked for only once."""
    meta = click.get_current_context().meta
    if _TARGET not in meta:
        meta[_TARGET] = resolve(current_settings())
    target: ClusterTarget = meta[_TARGET]
    return target


def run[T](
    work: Callable[[Client], Awaitable[T]],
    *,
    changes: bool = False,
    connect_timeout_s: float = _CONNECT_TIMEOUT_S,
) -> T:
    """Runs `work` with a connected client. Raises CommandFailed or click.Abort.

    `changes` marks work that modifies the cluster, so that a lost response means an unknown
    outcome. SIGTERM has the same effect as Ctrl-C.
    """
    settings = current_settings()

    async def connected(target: ClusterTarget) -> T:
        # A command may run several loops in turn, and a stream of the last one can end in this one.
        asyncio.get_running_loop().set_exception_handler(report_error)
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
            services = client.admin, client.security, client.routing, client.policies
            for service in (*services, client.mirrors):
                service.timeout_ms = int(settings.timeout_s * 1000)
            with _ended_by_sigterm():
                return await work(client)

    try:
        return uvloop.run(connected(current_target()))
    except asyncio.CancelledError:
        raise click.Abort from None
    except QuorumqError as error:
        raise failed(error, changes=changes) from error
    except ValueError as error:  # an endpoint or a name that the library refuses itself
        raise failures.CommandFailed("USAGE", with_flags(str(error))) from error


def change[T](work: Callable[[Client], Awaitable[T]]) -> T:
    """Runs work that modifies the cluster."""
    return run(work, changes=True)


@contextmanager
def _ended_by_sigterm() -> Iterator[None]:
    """Cancels the command on SIGTERM, because background jobs of scripts ignore Ctrl-C.

    A second SIGTERM kills the process, which may be blocked on writing its output.
    """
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
    """Converts an error of the client library to a command's failure, with its exit code."""
    # The message usually includes the first violation already.
    violations = "; ".join(
        f"{name}: {problem}"
        for name, problem in error.violations
        if readable(problem) not in readable(error.message)
    )
    message = f"{error.message} ({violations})" if violations else error.message
    for path, _ in error.violations:
        message = message.replace(f"{path}: ", f"{_option_for(path)}: ")
    reason = error.reason
    code = None
    if error.reason in _UNAVAILABLE:
        code = failures.UNAVAILABLE
    elif error.reason in _NO_ANSWER:
        unknown = changes and not error.outcome_known
        code = failures.OUTCOME_UNKNOWN if unknown else failures.UNAVAILABLE
        if reason == "OUTCOME_UNKNOWN" and not unknown:  # A query has no outcome.
            reason = "UNAVAILABLE"
    elif isinstance(error, ACCESS_ERRORS) and changes and not error.outcome_known:
        code = failures.OUTCOME_UNKNOWN
    return failures.CommandFailed(reason, with_flags(message), exit_code=code)


def _option_for(path: str) -> str:
    """Returns the running command's option for a field of a request, or else the field's path."""
    context = click.get_current_context(silent=True)
    name = path.rpartition(".")[2]
    for parameter in context.command.params if context and name != path else ():
        if isinstance(parameter, click.Option) and parameter.name == name:
            return max(parameter.opts, key=len)
    return path


yes_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")


def confirm(yes: bool, doing: str, question: str, *, effect: str = "") -> None:
    """Asks the user unless --yes was given. The sentence `effect` precedes the question, or ends
    the error if there is no terminal. Raises click.Abort or click.UsageError."""
    if yes:
        return
    if sys.stdin is None or not sys.stdin.isatty():
        refusal = f"{doing} without a terminal needs --yes"
        raise click.UsageError(f"{refusal}. {shown_name(effect)}" if effect else refusal)
    ask(shown_name(f"{effect}. {question}" if effect else question))


def ask(question: str) -> None:
    """Asks before a command makes its first change. Raises click.Abort unless the user agrees."""
    try:
        click.confirm(question, abort=True, err=True)
    except click.Abort:
        print("Nothing was changed.", file=sys.stderr)
        raise


pairs_option = partial(click.option, multiple=True, metavar="NAME=VALUE")


def parse_pairs(pairs: tuple[str, ...], *, option: str) -> list[tuple[str, str]]:
    """Parses NAME=VALUE arguments. Raises click.BadParameter."""
    parsed = []
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if not equals or not name:
            raise click.BadParameter(f"{pair!r} is not NAME=VALUE", param_hint=option)
        parsed.append((name, value))
    return parsed


def parse_number_pair(text: str, *, form: str) -> tuple[int, int]:
    """Parses PARTITION:NUMBER. Raises click.BadParameter."""
    partition, _, number = text.partition(":")
    if not (partition.isdecimal() and number.isdecimal()):
        raise click.BadParameter(f"{text!r} is not {form}, as in 0:17")
    return int(partition), int(number)


def options(*decorators: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Combines several decorators into one."""

    def apply(command: Any) -> Any:
        for decorator in reversed(decorators):
            command = decorator(command)
        return command

    return apply
