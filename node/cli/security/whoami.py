"""Implements `quorumq whoami`."""

from __future__ import annotations

import click

from node.cli.framework.output import as_dict, shown_time
from node.cli.framework.session import current_output, current_target, run
from node.cli.security.acls import show_entries


@click.command("whoami")
def command() -> None:
    """Show who the cluster takes the caller for, and the rights that apply."""
    caller = run(lambda client: client.security.whoami())
    target = current_target()
    output = current_output()
    row = {
        **as_dict(caller),
        "context": target.context,
        "servers": target.endpoints,
        "tls": target.security.options.uses_tls,
    }
    if output.form != "table":
        output.one(row)
        return
    del row["acls"], row["denies"]
    row["expires"] = shown_time(row.pop("expires_at_ms", 0))
    output.one(row)
    if entries := [*caller.acls, *caller.denies]:
        show_entries(output, entries)
