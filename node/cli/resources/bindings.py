"""Implements `quorumq binding`."""

from __future__ import annotations

from typing import Any

import click

from node.cli.completion import complete_exchange, complete_queue
from node.cli.framework import failures, option, typed_pairs
from node.cli.framework.groups import CommandGroup
from node.cli.framework.namespaces import listed_namespace_option, namespace_option
from node.cli.framework.output import as_dict, header_dict
from node.cli.framework.session import change, current_output, options, pairs_option, run
from quorumq.records import decoded_header

_COLUMNS = (
    ("namespace", "namespace"),
    ("source", "source"),
    ("to queue", "queue"),
    ("to exchange", "exchange"),
    ("routing key", "routing_key"),
    ("arguments", "arguments"),
)

_destination = options(
    click.option("--queue", shell_complete=complete_queue, help="The destination queue."),
    click.option("--exchange", shell_complete=complete_exchange, help="The destination exchange."),
)
_binding_parameters = options(
    click.argument("source", shell_complete=complete_exchange),
    _destination,
    option.text(
        "--routing-key",
        help="The key of a direct exchange, or the pattern of a topic exchange. Default: empty.",
    ),
    pairs_option(
        "--argument",
        "arguments",
        help=f"What a headers exchange compares, and x-match=all or any. {typed_pairs.HELP}",
    ),
    namespace_option,
)


@click.group("binding", cls=CommandGroup)
def command() -> None:
    """Create, list and delete the bindings from exchanges to queues and other exchanges."""


@command.command("create")
@_binding_parameters
def create(source: str, **given: Any) -> None:
    """Route matching messages of the exchange SOURCE. Succeeds if the binding already exists."""
    wanted = _binding(given)
    added = change(lambda client: client.routing.bind(source, **wanted))
    current_output().one({"added": added})


@command.command("list")
@click.argument("source", default="", shell_complete=complete_exchange)
@_destination
@listed_namespace_option
def list_bindings(**given: Any) -> None:
    """List all bindings, or those from the exchange SOURCE or to one destination."""
    found = run(lambda client: client.routing.list_bindings(**given))
    output = current_output()
    rows = [as_dict(binding) for binding in found]
    for row, binding in zip(rows, found, strict=True):
        if output.form == "table":
            row["arguments"] = typed_pairs.shown_pairs(binding.arguments)
        else:
            row["arguments"] = [header_dict(decoded_header(one)) for one in binding.arguments]
    output.items(rows, _COLUMNS)


@command.command("delete")
@_binding_parameters
def delete(source: str, **given: Any) -> None:
    """Remove the binding that `create` added with the same arguments."""
    wanted = _binding(given)
    if not change(lambda client: client.routing.unbind(source, **wanted)):
        text = "there is no such binding; see `quorumq binding list`"
        raise failures.CommandFailed("BINDING_NOT_FOUND", text)


def _binding(given: dict[str, Any]) -> dict[str, Any]:
    if (given["queue"] is None) == (given["exchange"] is None):
        raise click.UsageError("give either --queue or --exchange")
    arguments = typed_pairs.parse_typed_pairs(given["arguments"], option="--argument")
    return given | {"arguments": arguments}
