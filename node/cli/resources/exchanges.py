"""Implements `quorumq exchange`."""

from __future__ import annotations

from typing import Any

import click

from node.cli.completion import complete_exchange
from node.cli.framework import failures, option
from node.cli.framework.groups import CommandGroup
from node.cli.framework.impacts import warn_of_deletion
from node.cli.framework.namespaces import listed_namespace_option, namespace_option
from node.cli.framework.output import as_dict
from node.cli.framework.session import change, confirm, current_output, run, yes_option
from node.cli.messages.exchange_publish import publish
from node.cli.resources.effective_settings import EffectiveSettings, describe_with_settings
from node.messaging.routing.sns.model import TOPIC_ATTRIBUTES, json_object
from node.v1.provisioning_pb2 import PlannedCall
from quorumq.routing import EXCHANGE_TYPES
from quorumq.v1 import routing_pb2 as pb

_FLAGS = ("durable", "auto_delete", "internal", "delayed", "predeclared")
_COLUMNS = (
    ("namespace", "namespace"),
    ("exchange", "name"),
    ("type", "type"),
    ("bindings", "binding_count"),
    ("unroutable", "unroutable_messages"),
    ("alternate", "alternate"),
    ("flags", "flags"),
)


@click.group("exchange", cls=CommandGroup, commands=[publish])
def command() -> None:
    """Create, list, describe and delete exchanges, and publish through them.

    An exchange copies each message to the queues whose bindings match it.
    """


@command.command("create")
@click.argument("name")
@namespace_option
@option.with_default(
    "--type",
    type=click.Choice(list(EXCHANGE_TYPES)),
    default="direct",
    help="How bindings are matched. For AMQP's x-delayed-message, add --delayed.",
)
@click.option(
    "--durable/--transient",
    default=True,
    help="Backups contain only durable exchanges. Both kinds survive a restart. Default: durable.",
)
@option.flag("--auto-delete", help="Delete the exchange when its last binding is removed.")
@option.flag("--internal", help="Accept messages only from other exchanges.")
@click.option(
    "--alternate-exchange",
    shell_complete=complete_exchange,
    help="Exchange for messages that match no binding. Default: discard them.",
)
@click.option(
    "--default-alternate-exchange",
    shell_complete=complete_exchange,
    help="The same, but declarations need not name it, and it can be replaced.",
)
@option.flag("--delayed", help="Delay each message by the milliseconds in its header x-delay.")
@option.text(
    "--hash-header",
    help="Header that a consistent-hash exchange hashes instead of the routing key.",
)
@option.text(
    "--hash-property",
    metavar="message_id|correlation_id|timestamp",
    help="The same for a property of the message.",
)
def create(name: str, **given: Any) -> None:
    """Create an exchange. Succeeds if an exchange with the same settings already exists."""
    declared = change(lambda client: client.routing.declare_exchange(name, **given))
    _show(declared.exchange, EffectiveSettings())


@command.command("list")
@listed_namespace_option
@option.text("--prefix", help="List only names with this prefix.")
def list_exchanges(**given: Any) -> None:
    """List exchanges, including those that every namespace has."""
    found = run(lambda client: client.routing.list_exchanges(**given))
    current_output().messages(found, _COLUMNS, _row)


@command.command("describe")
@click.argument("name", shell_complete=complete_exchange)
@namespace_option
def describe(name: str, namespace: str) -> None:
    """Show an exchange's settings, their sources, and the messages that it could not route."""
    exchange, effective = describe_with_settings(
        lambda client: client.routing.get_exchange(name, namespace=namespace),
        exchange=name,
        namespace=namespace,
    )
    _show(exchange, effective)


@command.command("delete")
@click.argument("name", shell_complete=complete_exchange)
@namespace_option
@option.flag("--if-unused", help="Fail if there are bindings from the exchange.")
@yes_option
def delete(name: str, yes: bool, **given: Any) -> None:
    """Delete an exchange with its bindings. Queues keep their messages."""
    call = PlannedCall(delete_exchange={"name": name, "namespace": given["namespace"]})
    warn_of_deletion(yes, call)
    confirm(yes, "deleting an exchange", f"Delete exchange {name} and its bindings?")

    if not change(lambda client: client.routing.delete_exchange(name, **given)):
        text = f"there is no exchange {name} in {given['namespace']}"
        raise failures.CommandFailed("EXCHANGE_NOT_FOUND", text)


def _show(exchange: pb.ExchangeInfo, effective: EffectiveSettings) -> None:
    output = current_output()
    shown = as_dict(exchange)
    if output.form == "table":
        shown |= {
            field: "''" if v == "" else v
            for field, v in shown.pop("config").items()
            if v != "" or not field.startswith("hash_")
        }
        if unroutable := shown.pop("unroutable", None):
            shown["unroutable_messages"] = unroutable["messages"]
            shown["first_unroutable_at_ms"] = unroutable["first_at_ms"]
            shown["last_unroutable_at_ms"] = unroutable["at_ms"]
            shown["recent_unroutable_keys"] = [key or "''" for key in unroutable["recent_keys"]]
    output.one(shown | effective.fields())
    effective.print_table()


def _row(exchange: pb.ExchangeInfo) -> dict[str, Any]:
    row = as_dict(exchange) | as_dict(exchange.config)
    alternate = row.get("alternate_exchange", row.get("default_alternate_exchange"))
    hashed = exchange.config.hash_header or exchange.config.hash_property
    flags = [flag.replace("_", "-") for flag in _FLAGS if row[flag]]
    if TOPIC_ATTRIBUTES in json_object(exchange.config.arguments_json):
        flags.append("sns-topic")
    return row | {
        "name": exchange.name or "''",
        "type": row["type"].lower().replace("_", "-") + (f" ({hashed})" if hashed else ""),
        "alternate": "''" if alternate == "" else alternate,
        "unroutable_messages": exchange.unroutable.messages,
        "flags": flags,
    }
