"""Runs `python -m node.cli.local --control` with TLS and authentication, as a separate process."""

from __future__ import annotations

import click
import uvloop

from node.cli import local
from node.local_cluster import LocalCluster


@click.command()
@click.option("--nodes", type=int, required=True)
@click.option("--set", "settings", multiple=True, metavar="NAME=VALUE")
def main(nodes: int, settings: tuple[str, ...]) -> None:
    """Run a secured cluster and read control commands from standard input."""
    pairs = dict(setting.partition("=")[::2] for setting in settings)
    uvloop.run(local._run(LocalCluster(nodes, settings=pairs, secure=True), control=True))


if __name__ == "__main__":
    main()
