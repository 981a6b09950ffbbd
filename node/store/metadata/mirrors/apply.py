"""Applies the commands on mirrors, and keeps other commands from changing read-only topics.

A mirror copies a source cluster into this one until it is *promoted*, which makes the data
writable. Its *copies* are the read-only topics that it fills, and its *definitions* are the copied
rows that belong to no topic, such as users. It deletes no topic at once, but *sets it aside* in a
special namespace until `kept_until_ms`.

A mirror keeps its records in *pages*, on-disk values that putting None deletes:

    COPIED, PRODUCER   which rows and producers of the source it has copied
    PROBLEM            why a row is not copied
    NOTE               which data only a set-aside topic has
    UNRECORDED         the origin of the definitions that an older release has copied

`confines_copies` tests the machine version, so that older commands replay as they first ran.
"""

from __future__ import annotations

from dataclasses import replace

from cluster.controller.catalog import Handlers
from cluster.controller.commands import CatalogCommand, CatalogRefused, CatalogReply, Done
from node.store.metadata import kinds
from node.store.metadata.copies import confines_copies
from node.store.metadata.mirrors import commands as m
from node.store.metadata.mirrors import definitions, keys
from node.store.metadata.mirrors.model import (
    DIFFERS,
    LEFTOVER,
    MIRRORS_MAX,
    OUTGOING_PHASES,
    SET_ASIDE_NAMESPACE,
    SET_ASIDE_TOPICS_MAX,
    MirrorCounters,
    MirrorPhase,
    StoredMirror,
)
from node.store.metadata.mirrors.rows import copy_rows
from node.store.metadata.mirrors.tables import (
    COPIED,
    NOTE,
    PROBLEM,
    PRODUCER,
    UNRECORDED,
    MirrorTables,
    RowProblem,
)
from node.store.metadata.mirrors.topics import (
    delete_copy,
    expire,
    may_delete_early,
    release,
    set_aside,
)
from node.store.metadata.objects import commands as o
from node.store.metadata.objects.model import SCHEDULE_KIND
from node.store.metadata.refusals import over_limit, refusal, stale
from node.store.metadata.renaming import RenameTopic
from node.store.metadata.shared.commands import BeginMove
from node.store.metadata.shared.model import SHARED_GROUPS
from node.store.metadata.sweeps.apply import wake_all
from node.store.metadata.sweeps.model import WakeAll
from node.store.metadata.topics import commands as t
from node.store.metadata.topics.model import Topic, namespace_of

# One TidyMirror command removes at most this much.
_TIDIED_TOPICS = 32
_TIDIED_PAGES = 1_000
_TIDIED_DEFINITIONS = 100
_KEYS_OF_TOPICS = b'["topic",', b'["subscription",', b'["object","queue",'  # see keys.py
# PutMirror replaces these fields. The others record the progress of the copying.
_SETTINGS = "phase", "config", "secrets", "promotion", "rescans"
_PEER_FIELDS = "peer_cluster_id", "peer_revision", "taken_back"
_ENDED_PHASES = MirrorPhase.PROMOTED, MirrorPhase.DELETING
_ENDED_PAGES = COPIED, PRODUCER, PROBLEM


def put_mirror(tables: MirrorTables, command: m.PutMirror) -> CatalogReply:
    """Creates a mirror, or changes its settings and its phase."""
    new = command.mirror
    old = tables.mirror_by_name.get(new.name)
    current_version = (old.number, old.revision) if old else (0, 0)
    if (new.number, new.revision) != current_version:
        return stale(f"mirror {new.name} has changed")
    if old is None and len(tables.mirrors) >= MIRRORS_MAX:
        return over_limit(f"the limit mirrors_max of {MIRRORS_MAX} is reached")
    if confines_copies(tables):
        definitions.record_older_origins(tables)
        if old is not None and old.is_unpromoted and new.phase is MirrorPhase.RELEASING:
            definitions.promote_policies(tables, old)
            old = tables.mirrors[old.number]  # `promote_policies` may have replaced the row.
    if old is None:
        _create_mirror(tables, new)
    else:
        _update_mirror(tables, old, new)
    return Done()


def _update_mirror(tables: MirrorTables, old: StoredMirror, new: StoredMirror) -> None:
    if old.phase is MirrorPhase.HANDED_OVER and new.phase is not old.phase:
        # The topics become writable again. Idle shared ones were unloaded without a wake-up time.
        wake_all(tables, WakeAll())
    given = {name: getattr(new, name) for name in _SETTINGS + _PEER_FIELDS}
    tables.put(replace(old, revision=old.revision + 1, **given))


def _create_mirror(tables: MirrorTables, new: StoredMirror) -> None:
    if new.phase in OUTGOING_PHASES and not tables.is_mirrored:
        tables.forget_changes()  # This is the first standby, and it must list all rows.
    # A promoted partition remembers its last redrive as operation 1, so no new one may get that id.
    if tables.counters.next_operation == 1:
        tables.take_number("next_operation")
    number = tables.take_number("next_mirror", of=MirrorCounters)
    tables.put(replace(new, number=number, revision=1, created_at_ms=tables.counters.wall_ms))


def set_topics_aside(tables: MirrorTables, command: m.SetAside) -> CatalogReply:
    for topic in map(tables.topic_by_id, command.topic_ids):
        if topic is None or topic.is_hidden or topic.is_internal or topic.kept_until_ms:
            continue
        if topic.mirror in (0, command.mirror):  # a local topic, or a copy of this mirror
            set_aside(tables, topic, command.keep_ms)
    return Done()


def note_leftovers(tables: MirrorTables, command: m.NoteLeftovers) -> CatalogReply:
    """Records a problem for each local row that the source lacks after taking over from here."""
    if command.mirror not in tables.mirrors:
        return Done()
    for key in command.keys:
        if (row := keys.find(tables, keys.parts_of(key))) is not None:
            topic_id = row.topic_id if isinstance(row, Topic) else ""
            problem = RowProblem(" ".join(keys.label_of(key, row)), LEFTOVER, topic_id)
            tables.put_problem(command.mirror, key, problem)
    return Done()


def settle_conflicts(tables: MirrorTables, command: m.SettleConflicts) -> CatalogReply:
    """Gives up the local rows and topics that an operator has chosen to replace."""
    mirror = command.mirror
    if mirror not in tables.mirrors:
        return Done()
    for key in command.dropped_keys:
        _drop_conflicting_row(tables, mirror, key)
    for topic_id, note in zip(command.topic_ids, command.notes, strict=True):
        topic = tables.topic_by_id(topic_id)
        if topic is None or topic.mirror or namespace_of(topic.name) != SET_ASIDE_NAMESPACE:
            continue
        tables.put_mirror_page(mirror, NOTE, topic.number.to_bytes(8), note.encode() or None)
        if not note:  # It has no data of its own, so it may be deleted after `keep_ms`.
            expire(tables, topic, mirror, command.keep_ms)
    return Done()


def _drop_conflicting_row(tables: MirrorTables, mirror: int, key: str) -> None:
    """Clears the problem with this key, and removes the local row that has caused it."""
    name = key.encode()
    problem = tables.mirror_page(mirror, PROBLEM, name)
    if problem is None:
        return
    tables.put_mirror_page(mirror, PROBLEM, name, None)
    row = keys.find(tables, keys.parts_of(key))
    is_copied = tables.mirror_page(mirror, COPIED, name) is not None
    if row is not None and (not is_copied or DIFFERS.encode() in problem):
        kinds.kind_of(row).remove(tables, row)


def release_topics(tables: MirrorTables, command: m.ReleaseTopics) -> CatalogReply:
    """Makes the copies of a promoted mirror writable, except those that are set aside."""
    for topic in map(tables.topic, command.numbers):
        if topic is not None and topic.mirror == command.mirror and not topic.kept_until_ms:
            release(tables, topic)
    return Done()


def tidy_mirror(tables: MirrorTables, command: m.TidyMirror) -> CatalogReply:
    """Does a bounded part of a mirror's cleanup. It is repeated while `needs_tidying` holds.

    Unwanted topics go first. A mirror that has ended then loses its definitions and its pages, and
    a deleted one finally its row. `tables.changed` shows that this command has found work.
    """
    if (mirror := tables.mirrors.get(command.mirror)) is None:
        return Done()
    for topic in map(tables.topic, _unwanted_topics(tables, mirror, tables.counters.wall_ms)):
        if topic is not None:
            delete_copy(tables, topic, "its mirror no longer kept it")
    if mirror.phase not in _ENDED_PHASES:
        return Done()
    if confines_copies(tables):
        # The deny entries must outlast the copies that they protect.
        if not tables.changed:
            _conclude_rows(tables, mirror)
        if tables.changed:
            return Done()
    notes = (NOTE,) if mirror.phase is MirrorPhase.DELETING else ()
    for kind in (*_ENDED_PAGES, *notes):
        for name, _ in tables.mirror_pages(mirror.number, kind, _TIDIED_PAGES):
            tables.put_mirror_page(mirror.number, kind, name, None)
    if mirror.phase is MirrorPhase.DELETING and not tables.changed:
        tables.put_mirror_page(mirror.number, UNRECORDED, b"", None)
        tables.drop(mirror)
    return Done()


def _conclude_rows(tables: MirrorTables, mirror: StoredMirror) -> None:
    """Removes or adopts some of the definitions that an ended mirror has copied."""
    concluded = 0
    for name, _ in tables.mirror_pages(mirror.number, COPIED, _TIDIED_PAGES):
        if not name.startswith(_KEYS_OF_TOPICS):
            definitions.conclude(tables, mirror, name.decode())
            concluded += 1
        tables.put_mirror_page(mirror.number, COPIED, name, None)
        if concluded == _TIDIED_DEFINITIONS:
            return


def needs_tidying(tables: MirrorTables, mirror: StoredMirror, now_ms: int) -> bool:
    if mirror.phase is MirrorPhase.DELETING or _unwanted_topics(tables, mirror, now_ms):
        return True
    page_kinds = _ENDED_PAGES if mirror.phase in _ENDED_PHASES else ()
    return any(tables.mirror_pages(mirror.number, kind, 1) for kind in page_kinds)


def _unwanted_topics(tables: MirrorTables, mirror: StoredMirror, now_ms: int) -> list[int]:
    """Returns some topics to delete: the set-aside ones that have expired or are too many, and all
    copies of a deleted mirror."""
    expiries = (
        tables.set_aside_until(mirror.number, _TIDIED_TOPICS) if mirror.set_aside_topics else []
    )
    if mirror.phase is not MirrorPhase.DELETING:
        excess = mirror.set_aside_topics - SET_ASIDE_TOPICS_MAX
        if excess > 0 and not may_delete_early(tables, mirror):
            excess = 0
        return [
            number
            for position, (until_ms, number) in enumerate(expiries)
            if until_ms <= now_ms or position < excess
        ]
    numbers = [number for _, number in expiries]
    numbers += [topic.number for topic in tables.dedicated_copies(mirror.number)]
    for slot in range(SHARED_GROUPS):
        numbers += tables.shared_copies(mirror.number, slot, _TIDIED_TOPICS)
    return numbers[:_TIDIED_TOPICS]


def refuse_read_only(tables: MirrorTables, command: CatalogCommand) -> CatalogRefused | None:
    """Returns a refusal if the command would change a read-only topic."""
    topic = _changed_topic(tables, command)
    if topic is None or (why := tables.why_read_only(topic)) is None:
        return None
    if isinstance(command, t.DeleteTopic) and (topic.kept_until_ms or is_lost(tables, topic)):
        return None  # An operator may delete a topic that is set aside or lost.
    if isinstance(command, t.AlterTopic) and command.settings == topic.settings:
        return None  # The replication factor is this cluster's own.
    updated_kind = command.kind if isinstance(command, o.PutObject) and command.revision else ""
    if updated_kind == SCHEDULE_KIND and not topic.mirror:
        return None  # A source that has handed over still records what its schedules published.
    return refusal(t.TopicReason.READ_ONLY, why)


def is_lost(tables: MirrorTables, topic: Topic) -> bool:
    """Returns whether all replicas of a partition were on nodes that have been removed."""
    for group in filter(None, map(tables.host_group, topic.group_ids)):
        members = (
            replica for replica in group.replicas if replica.replica_id in group.observed.members()
        )
        if not any(tables.is_current(replica.node_id, replica.incarnation) for replica in members):
            return True
    return False


def _changed_topic(tables: MirrorTables, command: CatalogCommand) -> Topic | None:
    """Returns the topic that the command would change, if any."""
    match command:
        case t.CreateSubscription():
            topic = tables.topic_by_id(command.topic_id)
            is_known = topic and tables.subscription_by_name(topic.number, command.name)
            return None if is_known else topic  # Repeating a creation changes nothing.
        case t.AlterTopic() | t.BeginGrowth() | t.DeleteTopic() | BeginMove() | o.PutObject():
            return tables.topic_by_id(command.topic_id)
        case t.ActivateTopic():
            return tables.topic_by_id(command.topic_id)
        case RenameTopic():
            replaced = tables.topic_by_id(command.replaced_id)
            is_read_only = replaced is not None and tables.why_read_only(replaced)
            return replaced if is_read_only else tables.topic_by_id(command.topic_id)
        case t.AlterSubscription() | t.DeleteSubscription():
            return tables.topic_of_subscription(command.subscription_id)
        case o.DeclareQueue() | o.ChangeQueue():
            return tables.topic_by_id(command.put.topic_id)
        case o.DeleteObject():
            stored = tables.objects.get((command.kind, command.name))
            return None if stored is None else tables.topic_by_id(stored.topic_id)
    return None


HANDLERS: Handlers = {
    m.PutMirror: put_mirror,
    m.CopyRows: copy_rows,
    m.SetAside: set_topics_aside,
    m.NoteLeftovers: note_leftovers,
    m.SettleConflicts: settle_conflicts,
    m.ReleaseTopics: release_topics,
    m.TidyMirror: tidy_mirror,
}
