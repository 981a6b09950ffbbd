"""`quorumq migrate` converts a data directory written by commit b8c6abc."""

from __future__ import annotations

import asyncio
from dataclasses import asdict
from pathlib import Path

import click

from node.cli.framework import option
from node.cli.framework.global_options import GlobalOptions
from node.cli.framework.output import Output
from node.store.migration.folder import migrate


@click.command("migrate")
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False, path_type=Path),
    required=True,
    envvar="QUORUMQ_DATA_DIR",
    show_envvar=True,
    help="Data folder of a stopped node.",
)
@option.flag("--dry-run", help="Check that the migration works; change no data.")
@click.pass_obj
def command(options: GlobalOptions, data_dir: Path, dry_run: bool) -> None:
    """Convert a data directory from before release 0.1.0 to the current format.

    Stop all nodes, run this command on each node as the user that owns the folder, and start the
    nodes again. If the command is interrupted, run it again. Folders of later versions need no
    migration and are left unchanged. Earlier versions cannot open a migrated folder.

    Exit codes: 0 done, 12 folder of a newer version, 14 folder in use, 15 folder unusable.
    """
    result = asyncio.run(migrate(data_dir, dry_run=dry_run))
    status = "current"
    if result.was_needed:
        status = "migratable" if dry_run else "migrated"
    contents = asdict(result.contents) if result.contents else {}
    Output(options.output).one(
        {"data_dir": str(data_dir), "node_id": result.node_id, "status": status, **contents}
    )
