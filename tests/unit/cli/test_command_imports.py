"""Checks that no command loads parts of the server that it does not use."""

import subprocess
import sys

import pytest

from node.cli.root import COMMANDS

# It lists the loaded modules after each command, so that one interpreter serves many.
PROGRAM = """
import sys, click
from node.cli.root import cli
for name in sys.argv[1:]:
    cli.get_command(click.Context(cli), name)
    print(*sys.modules)
"""
SERVER = ("cluster.api", "cluster.raft.core", "node.store.replica.local", "node.api.broker")
STATE_MACHINE = "node.partition.machine"
CATALOG = "node.store.metadata.catalog"

OPEN_DATA_DIRECTORIES = ["migrate", "salvage"]
# These check their input with the broker's own rules, and `backup` also replays partitions.
CHECK_INPUT = ["definitions", "import", "vhost"]
OTHERS = [name for name in COMMANDS if name not in (*OPEN_DATA_DIRECTORIES, *CHECK_INPUT, "backup")]


@pytest.mark.parametrize(
    ("names", "unused"),
    [
        (OTHERS, (*SERVER, STATE_MACHINE, CATALOG)),
        (CHECK_INPUT, (*SERVER, STATE_MACHINE)),
        (["backup"], SERVER),
    ],
    ids=["clients", "definitions", "backup"],
)
def test_a_command_does_not_import_the_server(names, unused):
    command = [sys.executable, "-c", PROGRAM, *names]
    lines = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
    for name, line in zip(names, lines, strict=True):
        assert not set(unused).intersection(line.split()), f"`quorumq {name}` imports too much"
