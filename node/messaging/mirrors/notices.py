"""Finds the facts in the catalog that a mirror's status reports as notices.

Unlike a problem, a notice does not mean that something fails to be copied.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from itertools import islice

from node.base.tls.mirror_login import exposed_address
from node.base.work.pace import paced
from node.messaging.mirrors.progress import LISTED_MAX
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.mirrors.model import (
    SET_ASIDE_NAMESPACE,
    StoredMirror,
)
from node.store.metadata.mirrors.selection import keeps_deleted, selection_of
from node.store.metadata.mirrors.tables import NOTE
from node.store.metadata.topics.model import RETAINED_TOPIC, Topic
from quorumq.v1 import mirrors_pb2 as pb

# These limits bound the work for one status.
_SHARED_TOPICS_MAX = 2_000
_LOGINS_MAX = 100
_KEPT_TOPICS_MAX = 10 * LISTED_MAX

INHERITED = (
    "paused, because it was started under another cluster_label; resume it only if the original"
    " cluster no longer uses its source"
)
_HANDED_OVER = (
    "read-only like all that the standby has taken over; to fail back, create a mirror of the"
    " standby here, or delete this mirror to let both clusters accept writes"
)
_NOTHING_HANDED_OVER = (
    "none of its topics is left here, but new ones that it selects would be read-only; delete this"
    " mirror unless you want that"
)


async def handed_over(catalog: TopicCatalog, row: StoredMirror) -> pb.MirrorNote:
    """Reports that this cluster's topics are read-only since its standby was promoted.

    The subject is empty only if no topic is affected. The CLI and the console then show no warning.
    """
    subject = await _find_read_only_subject(catalog, row)
    return pb.MirrorNote(subject=subject, message=_HANDED_OVER if subject else _NOTHING_HANDED_OVER)


async def _find_read_only_subject(catalog: TopicCatalog, row: StoredMirror) -> str:
    def is_read_only(topic: Topic) -> bool:
        return selection_of(row.config).has_topic(topic) and catalog.is_passive(topic.number)

    for topic in catalog.topics():
        if is_read_only(topic):
            return f"topic {topic.name}"
    numbers = list(islice(catalog.shared.numbers(0), _SHARED_TOPICS_MAX + 1))
    async for number in paced(numbers[:_SHARED_TOPICS_MAX]):
        shared = catalog.topic(number)
        if shared is not None and is_read_only(shared):
            return f"topic {shared.name}"
    has_unexamined_topics = len(numbers) > _SHARED_TOPICS_MAX
    return "any topic that it selects" if has_unexamined_topics else ""


def local_logins(catalog: TopicCatalog, row: StoredMirror) -> Iterator[pb.MirrorNote]:
    """Reports the users and tokens that exist here but not in the source.

    A restore or an earlier mirror may have left logins that the source has since revoked. Those
    are among the oldest, so only the oldest are examined.
    """
    users = heapq.nsmallest(_LOGINS_MAX, catalog.users.values(), key=lambda user: user.number)
    tokens = heapq.nsmallest(_LOGINS_MAX, catalog.tokens.values(), key=lambda token: token.number)
    local_users = [user.name for user in users if not catalog.is_copied(row.number, user)]
    logins = [f"user {name}" for name in local_users]
    for token in tokens:
        if token.user not in local_users and not catalog.is_copied(row.number, token):
            logins.append(f"token {token.token_id} of {token.user}")
    if logins:
        text = "the source lacks these logins, whose rights here may cover the copies"
        yield pb.MirrorNote(message=f"{text}: {', '.join(logins)}")


def retained_copies(catalog: TopicCatalog, row: StoredMirror) -> Iterator[pb.MirrorNote]:
    """Reports each copied topic of retained MQTT messages, which is read-only on a standby."""
    for topic in catalog.dedicated_copies(row.number):
        if topic.name.endswith(f"/{RETAINED_TOPIC}"):
            text = "MQTT clients here cannot retain messages in its namespace until the promotion"
            yield pb.MirrorNote(subject=f"topic {topic.name}", message=text)


def set_aside_topics(row: StoredMirror) -> Iterator[pb.MirrorNote]:
    if row.set_aside_topics:
        how_long = "until you delete them" if keeps_deleted(row) else "for a while"
        yield pb.MirrorNote(
            message=f"{row.set_aside_topics} topics that the source has deleted or replaced, or"
            f" that --replace has displaced, are kept {how_long} in the namespace"
            f" {SET_ASIDE_NAMESPACE}"
        )


def kept_topics(catalog: TopicCatalog, row: StoredMirror) -> Iterator[pb.MirrorNote]:
    """Reports each topic that the mirror does not delete automatically, with the reason."""
    for number, reason in catalog.mirror_pages(row.number, NOTE, _KEPT_TOPICS_MAX):
        topic = catalog.topic(int.from_bytes(number))
        if topic is not None:
            text = f"{reason.decode()}, so it is kept until you delete it"
            yield pb.MirrorNote(subject=f"topic {topic.name}", message=text)


def unconfirmed_plaintext(row: StoredMirror) -> Iterator[pb.MirrorNote]:
    """Reports a mirror of an earlier release that logs in without TLS."""
    config = pb.MirrorConfig.FromString(row.config)
    if config.HasField("allow_plaintext"):
        return
    config.allow_plaintext = False
    if address := exposed_address(config, pb.MirrorSecrets.FromString(row.secrets)):
        yield pb.MirrorNote(
            message=f"the login travels to {address} without TLS; create the mirror anew with TLS,"
            f" or accept that with `quorumq mirror alter {row.name} --allow-plaintext`"
        )
