"""Defines the commands of a partition's log, their replies and their effects.

The dataclasses are never modified, but they are not frozen either: one is built for each append,
and a frozen one takes six times as long (1.3 µs against 0.2 µs for twelve fields). Times are in
milliseconds. Offsets, sequences and ids are at most 2^53-1.
"""

# The modules are the sections of one vocabulary, which is imported from here.
# ruff: noqa: F403, F405
from node.partition.commands.admin import *
from node.partition.commands.base import *
from node.partition.commands.cleanup import *
from node.partition.commands.mirrors import *
from node.partition.commands.positions import *
from node.partition.commands.producing import *
from node.partition.commands.queues import *
from node.partition.commands.redis import *
from node.partition.commands.tiering import *
from node.partition.commands.transactions import *

Effect = RecordsAppended | Trimmed | RecordsCompacted | EntriesDeleted | Offloaded
Outcome = tuple[Reply, tuple[Effect, ...]]
