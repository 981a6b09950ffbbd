"""Applies the commands that only record facts for mirrors, and change no record or subscription."""

from __future__ import annotations

from dataclasses import replace

from node.partition import commands as c
from node.partition.partition import Partition


def apply_note(machine: Partition, command: c.Command) -> c.Noted:
    table = machine.mirror
    match command:
        case c.RememberIds():
            machine.dedup.remember(
                command, machine.settings, c.Stamp(machine.log_time_ms, machine.wall_time_ms)
            )
            return c.Noted()
        case c.AwaitPlaces():
            return c.Noted()
        case c.NoteDecision():
            # A participant that has no work must count as complete too.
            key = command.producer_id, command.number
            if not machine.transactions.has_ended(key):
                table.decisions[key] = command.places
        case c.RequireCatalog():
            table.catalog_version = command.version
        case c.MoveCursor() if command.lineage:
            table.cursors[command.mirror] = replace(command, stamp=c.UNSTAMPED)
        case c.MoveCursor():
            table.cursors.pop(command.mirror, None)
        case _:
            raise AssertionError(f"no command: {command}")
    table.has_changed = True
    return c.Noted()
