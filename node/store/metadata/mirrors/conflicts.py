"""Applies the commands with which a former source gives up what its successor does not have."""

from __future__ import annotations

from cluster.controller.commands import CatalogReply, Done
from node.store.metadata.mirrors import definitions, keys
from node.store.metadata.mirrors.commands import NoteLeftovers, SettleConflicts
from node.store.metadata.mirrors.model import DIFFERS, LEFTOVER, SET_ASIDE_NAMESPACE
from node.store.metadata.mirrors.tables import COPIED, NOTE, PROBLEM, MirrorTables, RowProblem
from node.store.metadata.mirrors.topics import expire
from node.store.metadata.topics.model import Topic, namespace_of


def note_leftovers(tables: MirrorTables, command: NoteLeftovers) -> CatalogReply:
    for key in command.keys if command.mirror in tables.mirrors else ():
        if (row := keys.find(tables, keys.parts_of(key))) is not None:
            topic_id = row.topic_id if isinstance(row, Topic) else ""
            problem = RowProblem(" ".join(keys.label_of(key, row)), LEFTOVER, topic_id)
            tables.put_problem(command.mirror, key, problem)
    return Done()


def settle_conflicts(tables: MirrorTables, command: SettleConflicts) -> CatalogReply:
    if (mirror := command.mirror) not in tables.mirrors:
        return Done()
    for key in command.dropped_keys:
        name = key.encode()
        if (problem := tables.mirror_page(mirror, PROBLEM, name)) is not None:
            tables.put_mirror_page(mirror, PROBLEM, name, None)
            row = keys.find(tables, keys.parts_of(key))
            is_copied = tables.mirror_page(mirror, COPIED, name) is not None
            if row is not None and (not is_copied or DIFFERS.encode() in problem):
                definitions.remove(tables, row)
    for topic_id, note in zip(command.topic_ids, command.notes, strict=True):
        topic = tables.topic_by_id(topic_id)
        if topic is None or topic.mirror or namespace_of(topic.name) != SET_ASIDE_NAMESPACE:
            continue
        tables.put_mirror_page(mirror, NOTE, topic.number.to_bytes(8), note.encode() or None)
        if not note:
            expire(tables, topic, mirror, command.keep_ms)
    return Done()
