"""`quorumq salvage` rebuilds the damaged data directory of a stopped node."""

from __future__ import annotations

from pathlib import Path

import click

from node.base.encryption.key_source import KeySource
from node.cli.framework import option
from node.cli.framework.global_options import GlobalOptions
from node.cli.framework.output import Output
from node.cli.security.keys import read_keys
from node.store.salvage.directory import Salvage, salvage_in_place, salvage_into


@click.command("salvage")
@click.argument("directory", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option(
    "--into",
    type=click.Path(path_type=Path),
    help="Create this new data directory, and leave DIRECTORY unchanged.",
)
@option.flag("--dry-run", help="Report the damage, and change no data.")
@option.positive("--node-id", help="The node's id, if both identity.json and the catalog are lost.")
@click.option(
    "--encryption-key-file",
    "key_file",
    type=click.Path(path_type=Path),
    envvar="QUORUMQ_ENCRYPTION_KEY_FILE",
    show_envvar=True,
    help="File with the key of an encrypted directory.",
)
@click.option(
    "--encryption-key-command",
    "key_command",
    envvar="QUORUMQ_ENCRYPTION_KEY_COMMAND",
    show_envvar=True,
    help="Shell command that prints that key.",
)
@click.pass_obj
def command(
    options: GlobalOptions,
    directory: Path,
    into: Path | None,
    dry_run: bool,
    node_id: int | None,
    key_file: Path | None,
    key_command: str | None,
) -> None:
    """Rebuild a damaged data directory from what is readable, and report what is lost.

    DIRECTORY is the data directory of a stopped node, or a set-aside-N directory within it. The
    damaged files are kept in set-aside-N, so the disk needs room for a second copy. An intact
    directory is not changed. Run the command as the user that owns the directory.

    Exit codes: 0 done, 2 wrong key, 13 not enough space, 14 directory in use, 15 directory
    unusable, 19 key command failed.
    """
    if into is not None and dry_run:
        raise click.UsageError("give --into or --dry-run, not both")
    if key_file and key_command:
        raise click.UsageError("give --encryption-key-file or --encryption-key-command, not both")
    source = KeySource.of(key_file, key_command)
    keyring = read_keys(source) if source else None
    if into is None:
        results = salvage_in_place(
            directory, node_id=node_id or 0, dry_run=dry_run, keyring=keyring
        )
    else:
        results = salvage_into(directory, into, node_id=node_id or 0, keyring=keyring)

    def status(result: Salvage) -> str:
        if into is None and not result.findings:
            return "intact"
        return "damaged" if dry_run else "salvaged"

    if options.output != "table":
        rows = [
            {"directory": str(one.source), "status": status(one), "findings": one.findings}
            for one in results
        ]
        Output(options.output).items(rows, ())
        return
    for one in results:
        print("\n- ".join([f"{one.source}: {status(one)}", *one.findings]))
