"""Decides what a mirror may do to *definitions*: rows without a topic, such as users and policies.

This cluster may have a definition of its own under the same name as the source. Each mirror
therefore records an `Origin` for every definition that its source has:

    MIRRORED  only mirrors have brought it here
    RETURNED  the two clusters have had it in common since a failover
    LOCAL     this cluster has defined it too

A mirror never overwrites or removes a LOCAL definition, and the others only if `may_change` allows.

A *promotion* ends a mirror and makes its copies this cluster's own. Until then, a MIRRORED
definition is confined to the copies, and `tables.mirrors_of(row)` lists the mirrors behind it.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import cache, partial
from typing import Any

from google.protobuf.message import DecodeError

from cluster.controller.commands import CatalogCommand, CatalogRefused, CatalogReply
from node.store.metadata import kinds
from node.store.metadata.copies import confines_copies
from node.store.metadata.mirrors import keys
from node.store.metadata.mirrors.model import (
    OUTGOING_PHASES,
    SET_ASIDE_NAMESPACE,
    Origin,
    StoredMirror,
)
from node.store.metadata.mirrors.tables import COPIED, FORMER_MIRRORS, UNRECORDED, MirrorTables
from node.store.metadata.objects.commands import PutObject
from node.store.metadata.objects.model import GROUP_KIND, POLICY_KINDS, QUEUE_KIND, StoredObject
from node.store.metadata.policies.scope import clear_scope
from node.store.metadata.routing.commands import AddBindings
from node.store.metadata.routing.model import StoredBinding, StoredExchange
from node.store.metadata.security.commands import AddAcls, ChangeQuota
from node.store.metadata.security.model import StoredQuota, StoredUser
from node.store.metadata.topics.model import NamedProducer, namespace_of
from node.v1.groups_pb2 import GroupRecord
from quorumq.v1.policies_pb2 import Policy

_Handler = Callable[[Any, Any], CatalogReply]


def origin_of(tables: MirrorTables, mirror: StoredMirror, row: object) -> Origin:
    """Returns the origin to record for a definition of the source. `row` is the local one with the
    same key, or None."""
    if row is None:
        return Origin.MIRRORED
    if (recorded := tables.origin(mirror, row)) is not None:
        return recorded
    if tables.mirrors_of(row):
        return Origin.MIRRORED
    # A user is updated only if it came from the source, so its tokens and rights did too.
    user = tables.users.get(kinds.principal_of(row))
    is_of_source = isinstance(row, StoredUser) or (user and tables.is_copied(mirror.number, user))
    if is_of_source or tables.is_source_of(mirror) or was_promoted_from(tables, mirror, row):
        return Origin.RETURNED
    return Origin.LOCAL


def was_promoted_from(tables: MirrorTables, mirror: StoredMirror, row: object) -> bool:
    """Returns whether an earlier mirror of the same source has brought the definition."""
    source = tables.mirror_page(FORMER_MIRRORS, COPIED, keys.page_name(row))
    return source == mirror.peer_cluster_id.encode()


def may_change(tables: MirrorTables, mirror: StoredMirror, row: object) -> bool:
    """Returns whether replacing or deleting a local definition would affect only copies."""
    origin = origin_of(tables, mirror, row)
    has_other_source = any(
        other.peer_cluster_id != mirror.peer_cluster_id for other in tables.mirrors_of(row)
    )
    if origin is Origin.LOCAL or has_other_source:
        return False
    match row:
        case StoredExchange(namespace=namespace, name=name):
            outward = tables.bindings_from(namespace, name).values()
            inward = tables.bindings_to_exchange(namespace, name).values()
            return not any(
                _is_own_binding(tables, mirror, binding) for binding in (*outward, *inward)
            )
        case StoredObject() if row.kind in POLICY_KINDS and not tables.mirrors_of(row):
            # The policy is not confined to copies, so it may govern this cluster's own topics.
            return not has_own_topics(tables, mirror, namespace_of(row.name))
        case StoredObject() if row.kind == GROUP_KIND and origin is Origin.MIRRORED:
            topics = map(tables.topic_by_name, _topics_of_group(row))
            return all(topic is None or topic.mirror for topic in topics)
    return True


def _topics_of_group(row: StoredObject) -> list[str]:
    try:
        return list(GroupRecord.FromString(zlib.decompress(row.value)).topics)
    except zlib.error, DecodeError:  # The source's values are not checked.
        return []


def _is_own_binding(tables: MirrorTables, mirror: StoredMirror, row: StoredBinding) -> bool:
    """Returns whether the binding was made in this cluster, or leads to a queue that was."""
    if kinds.is_definition(row):
        return tables.origin(mirror, row) in (None, Origin.LOCAL)
    topic = tables.topic_of_subscription(row.subscription_id)
    return topic is None or not topic.mirror


def has_own_topics(tables: MirrorTables, mirror: StoredMirror, namespace: str) -> bool:
    """Returns False if the namespace certainly has only the mirror's copies. Shared topics are too
    many to visit, so they are counted."""
    if any(topic.mirror != mirror.number for topic in tables.topics_in(namespace)):
        return True
    exclusive = (row for row in tables.objects_of_topic("") if row.kind == QUEUE_KIND)
    if any(namespace_of(row.name) == namespace for row in exclusive):
        return True
    if not tables.shared.count_in(namespace):
        return False
    all_copies = tables.mirrors[mirror.number].topics
    shared_copies = all_copies - len(tables.dedicated_copies(mirror.number))
    set_aside = tables.shared.count_in(SET_ASIDE_NAMESPACE)
    return tables.shared.counters.topics > shared_copies + set_aside


def conflicts(local: Any, source: object) -> bool:
    """Returns whether the local definition differs too much to stand in for the source's."""
    match source:
        case StoredExchange():
            return bool(source.difference(local))
        case StoredBinding():
            return bool(source.sns_attributes != local.sns_attributes)
        case StoredQuota():
            return bool(replace(source, number=local.number) != local)
        case StoredObject() if source.kind != GROUP_KIND:
            return _content(source) != _content(local)
    return False


def _content(row: StoredObject) -> object:
    """Returns an object's value for comparison, without a policy's cluster-specific fields."""
    if row.kind not in POLICY_KINDS:
        return row.value
    try:
        policy = Policy.FromString(row.value)
    except DecodeError:
        return row.value
    clear_scope(policy)
    return policy


def record_older_origins(tables: MirrorTables) -> None:
    """Stores the inferred origin of the definitions that older releases copied without recording
    one. Call it before every change of a mirror, which could alter the inference."""
    for number, mirror in sorted(tables.mirrors.items()):
        if mirror.phase not in OUTGOING_PHASES:
            origin = tables.unrecorded_origin(mirror)
            tables.put_mirror_page(number, UNRECORDED, b"", origin.to_bytes())


def promote_policies(tables: MirrorTables, mirror: StoredMirror) -> None:
    """Stamps the mirror's policies with the time of its promotion, so that they do not start to
    apply to this cluster's own topics; see policies/scope.py."""
    now_ms = tables.counters.wall_ms
    # Concatenating encoded protobuf messages merges them, so this extends the repeated field.
    added_field = Policy(promotions_ms=[now_ms]).SerializeToString()
    has_local_topics = cache(partial(has_own_topics, tables, mirror))
    rows = (row for kind in POLICY_KINDS for row in tables.objects_of(kind))
    for row in sorted(rows, key=lambda row: row.number):
        mirrors = tables.mirrors_of(row)
        is_copied = any(other.number == mirror.number for other in mirrors)
        if not is_copied or not has_local_topics(namespace_of(row.name)):
            continue
        tables.put(replace(row, value=row.value + added_field))
        for other in mirrors:
            if now_ms not in other.promotions_ms:
                tables.update_mirror(other.number, promotions_ms=(*other.promotions_ms, now_ms))


def exported_scope(tables: MirrorTables, row: StoredObject) -> bytes:
    """Returns the fields that a backup adds to a mirrored policy, since a restore promotes it."""
    is_policy = row.kind in POLICY_KINDS and confines_copies(tables)
    mirrors = tables.mirrors_of(row) if is_policy else []
    if not mirrors or not has_own_topics(tables, mirrors[0], namespace_of(row.name)):
        return b""
    # The topics in a backup know their mirrors only by number.
    numbers = [str(mirror.number) for mirror in mirrors]
    return Policy(mirrors=numbers, promotions_ms=[tables.counters.wall_ms]).SerializeToString()


def conclude(tables: MirrorTables, mirror: StoredMirror, key: str) -> None:
    """Detaches one definition from a mirror that has ended.

    After a promotion, the definition stays and its source is noted. If the mirror was deleted
    unpromoted, a definition that only it has brought is removed.
    """
    row = keys.find(tables, keys.parts_of(key))
    if not kinds.is_definition(row) or keys.key_of(row) != key:
        return
    origin = tables.origin(mirror, row)
    if not mirror.is_unpromoted:
        _keep_promoted(tables, mirror, row, key, origin)
    elif origin is Origin.MIRRORED and not isinstance(row, NamedProducer):
        is_last = len(tables.mirrors_of(row)) == 1
        if is_last and may_change(tables, mirror, row):
            kinds.kind_of(row).remove(tables, row)
    tables.set_origin(mirror.number, row, None)


def _keep_promoted(
    tables: MirrorTables, mirror: StoredMirror, row: object, key: str, origin: Origin | None
) -> None:
    """Makes a definition this cluster's own, and notes its source for `was_promoted_from`."""
    _make_own(tables, row, Origin.RETURNED)
    # A binding or an exchange can be dropped with another row, which would leave its note behind.
    is_noted = isinstance(row, kinds.SecurityRow | StoredObject) and origin is not Origin.LOCAL
    if is_noted and mirror.peer_cluster_id:
        source = mirror.peer_cluster_id.encode()
        tables.put_mirror_page(FORMER_MIRRORS, COPIED, key.encode(), source)


def _make_own(tables: MirrorTables, row: object, origin: Origin) -> None:
    """Gives a mirrored definition another origin, so that it applies to the whole cluster."""
    for number, mirror in sorted(tables.mirrors.items()):
        if tables.origin(mirror, row) is Origin.MIRRORED:
            tables.set_origin(number, row, origin)


def defining(handler: _Handler) -> _Handler:
    """Wraps the handler of a client's command, so that a mirrored definition which it sets becomes
    LOCAL."""

    def apply(tables: MirrorTables, command: CatalogCommand) -> CatalogReply:
        reply = handler(tables, command)
        if tables.mirrors and confines_copies(tables) and not isinstance(reply, CatalogRefused):
            for row in filter(kinds.is_definition, _defined_by(tables, command)):
                _make_own(tables, row, Origin.LOCAL)
        return reply

    return apply


def _defined_by(tables: MirrorTables, command: CatalogCommand) -> Iterator[object]:
    match command:
        case PutObject() if command.kind != GROUP_KIND:  # Coordinators write groups, not clients.
            yield tables.objects.get((command.kind, command.name))
        case AddAcls():
            yield from map(tables.acls.get, command.rules)
        case ChangeQuota():
            yield tables.quotas.get((command.quota.principal, command.quota.namespace))
        case AddBindings():
            yield from command.bindings
