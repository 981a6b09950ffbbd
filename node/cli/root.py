"""Defines the `quorumq` command, and turns the outcome of a subcommand into an exit code.

Subcommands are imported when they are called, because `quorumq serve` does not need the client, and
`--help` does not need gRPC.
"""

from __future__ import annotations

import contextlib
import difflib
import gc
import importlib
import os
import sys
from typing import Any

import click

from node.base.startup import StartupError
from node.cli.framework import failures, signals, standard_streams
from node.cli.framework.global_options import add_global_options, global_options
from node.cli.framework.groups import CommandGroup

# Each command has a module below node.cli, and a line of help.
COMMANDS = {
    "serve": ("nodes.serve", "Run a node."),
    "dev": ("nodes.dev", "Run a local development cluster."),
    "tls": ("security.tls", "Create a CA and issue certificates."),
    "key": ("security.keys", "Create and list encryption keys."),
    "migrate": ("nodes.migrate", "Convert a data directory from before the first release."),
    "salvage": ("nodes.salvage", "Rebuild a damaged data directory from what is readable."),
    "topic": ("resources.topics", "Create, list, describe, alter and delete topics."),
    "produce": ("messages.produce", "Produce the lines of a file or of standard input."),
    "read": ("messages.read", "Read records from a topic."),
    "consume": ("messages.consume", "Consume records from a subscription."),
    "record": ("messages.record", "Inspect, move, correct and cancel records."),
    "subscription": ("resources.subscriptions", "Create, inspect and manage subscriptions."),
    "exchange": ("resources.exchanges", "Manage exchanges and publish through them."),
    "queue": ("resources.queues", "Create, list, describe, purge and delete queues."),
    "group": ("resources.consumer_groups", "List, describe and seek Kafka consumer groups."),
    "binding": ("resources.bindings", "Route from exchanges to queues and other exchanges."),
    "policy": ("resources.policies", "Give settings to queues and topics by name."),
    "vhost": ("resources.virtual_hosts", "Show the settings and limits of virtual hosts."),
    "schedule": ("resources.schedules", "Publish a record later or repeatedly."),
    "mqtt": ("resources.mqtt", "Manage MQTT sessions, retained messages and mappings."),
    "dlq": ("messages.dlq", "List, summarize, redrive and purge dead letters."),
    "events": ("activity.events", "Show what removed messages or changed their limits."),
    "trace": ("messages.trace", "Show where a record is and what became of it."),
    "top": ("activity.top", "Show live throughput and backlog."),
    "lag": ("activity.lag", "Show the backlog of subscriptions."),
    "lease": ("activity.leases", "List and release leases."),
    "session": ("activity.consumer_sessions", "List and terminate consumer sessions."),
    "connection": ("activity.connections", "List, describe and close client connections."),
    "transaction": ("activity.transactions", "List, describe and abort transactions."),
    "cluster": ("nodes.cluster", "Inspect and administer the cluster."),
    "backup": ("backup.command", "Back up and restore a running cluster."),
    "mirror": ("mirrors.command", "Copy another cluster or broker, and take over."),
    "definitions": ("definitions.command", "Export, compare and apply a file of definitions."),
    "import": ("resources.imports", "Recreate the topology of a RabbitMQ cluster."),
    "user": ("security.users", "Create, list, disable and delete users."),
    "token": ("security.tokens", "Create, list and revoke API tokens."),
    "acl": ("security.acls", "Grant, revoke and list access rights."),
    "quota": ("security.quotas", "Limit principals and namespaces."),
    "whoami": ("security.whoami", "Show the caller's identity and rights."),
    "context": ("security.contexts", "Save and switch between clusters and credentials."),
    "bench": ("nodes.bench", "Measure the throughput and latency of a cluster."),
    "completion": ("completion", "Print a shell completion script."),
}
# These commands connect to no cluster, so they would silently ignore the global options.
_LOCAL_COMMANDS = ("serve", "dev", "tls", "key", "migrate", "salvage", "completion")


class LazyCommands(CommandGroup):
    """Each module has its command as `command`."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        command = importlib.import_module(f"node.cli.{COMMANDS[cmd_name][0]}").command
        assert isinstance(command, click.Command)
        if cmd_name not in _LOCAL_COMMANDS:
            from node.cli.framework.given_names import accept_given_names  # It imports gRPC.

            add_global_options(command)
            accept_given_names(command)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name = args[0]
        if name not in COMMANDS and not name.startswith("-") and not ctx.resilient_parsing:
            # click cannot suggest commands that are not loaded yet.
            similar = " or ".join(map(repr, sorted(difflib.get_close_matches(name, COMMANDS))))
            suggestion = f" Did you mean {similar}?" if similar else ""
            ctx.fail(f"No such command {name!r}.{suggestion}")
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, text) for name, (_, text) in COMMANDS.items()])


@click.group(
    cls=LazyCommands,
    params=global_options(),
    context_settings={"help_option_names": ["-h", "--help"]},
)
@click.version_option(package_name="quorumq-server", prog_name="quorumq")
def cli() -> None:
    """quorumq, a replicated message broker.

    The options below are accepted before or after the command name. Durations and sizes accept
    units, such as 30s, 7d, 64KiB and 1GB.

    Errors are written to standard error as `error: REASON: message`.

    \b
    Exit codes:
      0    success
      1    other failure, or an unhealthy cluster
      2    invalid usage or configuration
      3    not found
      4    rejected
      5    unavailable or timed out
      6    outcome unknown
      7    `definitions diff` found differences
      130  interrupted

    \b
    Further exit codes of serve, and from 12 to 15 of migrate and salvage:
      10   port in use or not permitted
      11   data directory of another or a removed node, or of another cluster
      12   unsupported data format
      13   disk full
      14   data directory in use
      15   data directory unusable
      16   storage failure while running
      17   version incompatible with the cluster
      18   listen address unavailable
      19   encryption_key_command failed
    """


def run(arguments: list[str] | None = None) -> int:
    """Runs a command line, prints any error, and returns the exit code."""
    # gRPC reads these variables when a command imports it. Its log would mix with our output.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    # Without the event engine, the polling thread does the I/O, which saves a switch per message.
    os.environ.setdefault("GRPC_EXPERIMENTS", "-event_engine_client")
    # gRPC would start its threads anew in each forked child. That can hang, and `consume --exec`
    # forks for each record.
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
    try:
        result: Any = cli.main(arguments, prog_name="quorumq", standalone_mode=False)
        sys.stdout.flush()
    except standard_streams.OutputClosed:
        return failures.OK
    except KeyboardInterrupt, click.Abort:
        return failures.INTERRUPTED
    except click.exceptions.Exit as error:
        return error.exit_code
    except click.ClickException as error:
        failures.tell("USAGE", _usage_error(error))
        return failures.USAGE
    except failures.CommandFailed as error:
        failures.tell(error.reason, error.message)
        return error.exit_code
    except StartupError as error:
        failures.tell(error.reason, str(error))
        return error.exit_code
    return result if isinstance(result, int) else failures.OK


def _usage_error(error: click.ClickException) -> str:
    """Returns the message with a pointer to the help."""
    context = error.ctx if isinstance(error, click.UsageError) else None
    if context is None:
        return error.format_message()
    return f"{error.format_message()} (see {context.command_path} --help)"


def main() -> None:
    signals.terminate_on_sigterm()
    standard_streams.prepare()
    code = run()
    # An error may have left output in the buffer. Its exit code outranks a failure to write that.
    with contextlib.suppress(standard_streams.OutputClosed, failures.CommandFailed):
        sys.stdout.flush()
    gc.freeze()  # Collecting the modules at exit would take a tenth of a short command's time.
    sys.exit(code)
