"""Decides whether the broker may still move dead letters for the principal that asked for it.

That principal is the *author* (see authors.py) of a redrive or of a share group's dead-letter
topic. `key` is the escaped name of the share group, which also names its subscriptions.
"""

from __future__ import annotations

from collections.abc import Iterator

from node.api.access.admission import Admission
from node.api.access.authors import author_context
from node.api.access.rules import AccessRule, denied, on_cluster, require
from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused
from node.delivery.dead_letters.selection import decode_arguments, only_queue_of
from node.delivery.kafka_groups.configs import stored_configs
from node.v1.authors_pb2 import Authorship
from quorumq.v1.admin_pb2 import RedriveRequest

REDRIVE_ANYWHERE = on_cluster(Action.ADMIN, Action.PRODUCE)
REDRIVE_DESTINATION = AccessRule(Action.PRODUCE, "destination_topic", is_optional=True)
_REDRIVE_SOURCE = AccessRule(Action.ADMIN, "source_topic", "source_subscription")


def redrive_source_rights(request: RedriveRequest, context: RequestContext) -> Iterator[Permission]:
    """Yields the rights to return dead letters to their sources. A request that does not restrict
    the sources may write to any topic. Kept letters return to the queue that keeps them."""
    if request.discard or request.dry_run or request.destination_topic or request.kept_by:
        return
    if request.allowed_topics:
        yield from AccessRule(Action.PRODUCE, "allowed_topics")(request, context)
    elif request.source_topic:
        yield from _REDRIVE_SOURCE(request, context)
    else:
        yield REDRIVE_ANYWHERE


def redrive_body_rights(request: RedriveRequest, context: RequestContext) -> Iterator[Permission]:
    """Yields the rights to read and to write bodies. A filter reveals them through its count, and
    a move through its destination. A new body amounts to a new message."""
    topic = request.dead_letter_topic or request.selection.dead_letter_topic
    if request.filter or request.moves_backlog:
        yield Permission(Action.CONSUME, context.qualify(topic), only_queue_of(request) or None)
    if request.HasField("value") and not (request.destination_topic or request.dry_run):
        receiver = topic if request.kept_by else request.source_topic
        if receiver:  # Without one, `redrive_source_rights` asks for as much.
            yield Permission(Action.PRODUCE, context.qualify(receiver))


def admit_redrive(admission: Admission, topic: str, arguments: bytes) -> None:
    """Checks a running redrive of this dead-letter topic. Raises RequestRefused."""
    stored = Authorship.FromString(arguments)
    context = author_context(admission, stored.author, stored.user_number)
    request = decode_arguments(arguments)
    needed = (
        Permission(Action.ADMIN, topic, only_queue_of(request) or None),
        *redrive_body_rights(request, context),
        *REDRIVE_DESTINATION(request, context),
        *redrive_source_rights(request, context),
    )
    if not all(map(context.has, needed)):
        # The error names no topic, because the operation's viewers may not be allowed to see it.
        raise denied(f"its creator {stored.author.name} has lost a right that it needs")


def admit_share_target(admission: Admission, key: str, topic: str) -> None:
    """Raises RequestRefused unless the author may consume `topic` as the share group, and produce
    to the group's dead-letter topic."""
    configs = stored_configs(admission.catalog, key)
    context = author_context(admission, configs.dead_letter_author)
    reading = Permission(Action.CONSUME, topic, key)
    require(context, [reading, Permission(Action.PRODUCE, configs.dead_letter_topic)])


def admit_share_letters(admission: Admission, key: str, topic: str, target: str) -> None:
    """Raises RequestRefused if the author may no longer consume `topic`, but could read its dead
    letters in `target`."""
    configs = stored_configs(admission.catalog, key)
    if configs.dead_letter_topic != target:
        return
    try:
        context = author_context(admission, configs.dead_letter_author)
    except RequestRefused:
        return  # A deleted or disabled author reads nothing, so the group can continue.
    if context.has(Permission(Action.CONSUME, target, via_subscription=True)):
        require(context, [Permission(Action.CONSUME, topic, key)])
