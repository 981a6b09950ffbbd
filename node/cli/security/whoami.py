"""`quorumq whoami`."""

from __future__ import annotations

import click

from node.cli.framework.output import Output, as_dict, shown_time
from node.cli.framework.session import run, settings_of, target_of
from node.cli.security.acls import show_entries


@click.command("whoami")
@click.pass_context
def command(ctx: click.Context) -> None:
    """Show who the cluster takes the caller for, and the rights that apply."""
    caller = run(ctx, lambda client: client.security.whoami())
    target, output = target_of(ctx), Output(settings_of(ctx).output)
    row = {
        **as_dict(caller),
        "context": target.context,
        "servers": target.endpoints,
        "tls": target.security.options.uses_tls,
    }
    if output.form != "table":
        output.one(row)
        return
    del row["acls"]
    row["expires"] = shown_time(row.pop("expires_at_ms", 0))
    output.one(row)
    if caller.acls:
        show_entries(output, caller.acls)
