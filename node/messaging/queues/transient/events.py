"""Reports the messages that exclusive queues drop, and the end of those queues."""

from __future__ import annotations

from dataclasses import replace

from node.log.events.drops import drop_event
from node.log.events.service import EventLog
from node.messaging.queues.transient.directory import TransientTarget
from node.messaging.queues.transient.host import Ending
from node.messaging.queues.transient.settings import QueueSettings
from node.partition.accounts.account import Cause
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.events.model import StoredEvent
from node.store.metadata.events.names import queue_resource
from node.store.metadata.events.resources import LAST_CONSUMER_LEFT, Limits, unused_for
from node.store.metadata.policies.matching import policies_of
from node.store.metadata.policies.queues import exclusive_values

_DETAILS = {
    Ending.IDLE_EXPIRY: "",
    Ending.AUTO_DELETE: LAST_CONSUMER_LEFT,
    Ending.CONNECTION_CLOSED: "it was exclusive to a connection, which closed",
    Ending.RELEASED: "it was temporary, and its connection no longer needed it",
    Ending.NODE_LOST: "it was exclusive to a connection whose node stopped",
}


class TransientEvents:
    """Leaves out reply mailboxes, which have no names that anybody could look up."""

    def __init__(self, catalog: TopicCatalog, log: EventLog) -> None:
        self._catalog = catalog
        self._log = log

    def dropped(self, queue: QueueSettings, cause: Cause, messages: int) -> None:
        self._log.tally(self._drop_event, messages, queue, cause)

    def ended(self, queue: QueueSettings, ending: Ending, messages: int) -> None:
        if queue.target.is_mailbox:
            return
        event = replace(_deletion(queue.target, ending), messages=messages)
        if ending is Ending.IDLE_EXPIRY:
            policy = self._limits(queue).policy_of(["idle_expiry_ms"])
            event = replace(event, detail=unused_for(queue.config.idle_expiry_ms), policy=policy)
        self._log.add(event)

    def lost(self, target: TransientTarget) -> None:
        self._log.add(_deletion(target, Ending.NODE_LOST))

    def _drop_event(self, queue: QueueSettings, cause: Cause) -> StoredEvent | None:
        if queue.target.is_mailbox:
            return None
        return drop_event(queue_resource(queue.target.key), cause, self._limits(queue))

    def _limits(self, queue: QueueSettings) -> Limits:
        matched = policies_of(self._catalog).matching(
            queue.target.subject(self._catalog, queue.declared)
        )
        return Limits(exclusive_values(queue.declared, matched), matched)


def _deletion(target: TransientTarget, ending: Ending) -> StoredEvent:
    resource = queue_resource(target.key)
    detail = _DETAILS[ending]
    return StoredEvent(ending.value, resource, target.storage_id, detail=detail, deleted=True)
