"""The base class of commands that have subcommands."""

from __future__ import annotations

import click

from node.cli.framework import failures


class CommandGroup(click.Group):
    """Prints help and exits with code 2 when called without arguments.

    The built-in behavior differs between the supported versions of click.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if not args and not ctx.resilient_parsing:
            click.echo(ctx.get_help(), err=True)
            ctx.exit(failures.USAGE)
        return super().parse_args(ctx, args)
