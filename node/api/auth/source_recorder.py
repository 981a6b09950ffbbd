"""Records the denied sources of each topic while the routes to it still exist.

A *denied source* is a resource on which `consume` is denied, and whose messages can reach
the topic. The messages stay in the topic after the route is removed, so RoutedDenies needs this
record to keep refusing them.

The ForwardIndex (forwards/) tracks the routes. An *arrival* stands for messages that reach an
endpoint. The index collects in `unrecorded` the arrivals whose sources may have changed, and each
*round* of this recorder works those off.

Every node records in the background, which is harmless because sources are only added. A command
that can remove a route first waits until its node has nothing left to record.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import islice

from cluster.controller import commands as c
from cluster.controller.model import OperationKind
from cluster.interfaces import StorageError
from node.api.auth.deny_rules import DenyRules
from node.api.auth.forwards.endpoints import Arrival, Endpoint, topic_endpoint
from node.api.auth.forwards.index import ForwardIndex, forwards_of
from node.api.auth.permissions import ALL_SUBSCRIPTIONS, Action, Permission
from node.api.auth.routed_denies import RoutedDenies
from node.base.background.timing import RETRY_S, backoff_s
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import in_turns
from node.base.work.steps import Steps, completed, slices
from node.delivery.dead_letters.selection import decode_arguments
from node.delivery.dead_letters.targets import address_of, subscription_id_of
from node.messaging.routing.router import resource_of
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.denied_sources import ANY_SOURCE, MAPPING_SEPARATOR, merged_sources
from node.store.metadata.objects import commands as o
from node.store.metadata.objects.model import (
    MQTT_INBOUND_KIND,
    MQTT_OUTBOUND_KIND,
    POLICY_KINDS,
    QUEUE_KIND,
)
from node.store.metadata.objects.mqtt_mappings import MappingDirectory
from node.store.metadata.renaming import RenameTopic
from node.store.metadata.routing import commands as x
from node.store.metadata.security.commands import AddAcls
from node.store.metadata.security.model import MQTT_TOPIC_PREFIX
from node.store.metadata.topics import commands as t
from node.store.metadata.topics.model import SESSION_QUEUE_PREFIX, SHARE_QUEUE_PREFIX, Topic
from node.v1.mqtt_topics_pb2 import StoredMappings

_TOPICS_PER_COMMAND = 64
_INDEX_POLL_S = 0.002
_RETRY_S_MAX = 1.0
_ROUTING_KINDS = (*POLICY_KINDS, MQTT_INBOUND_KIND, MQTT_OUTBOUND_KIND)
_REROUTING = (
    x.DropBindings,
    x.DropExchange,
    x.PutExchange,
    t.DeleteTopic,
    t.AlterSubscription,
    t.DeleteSubscription,
    o.ChangeQueue,
    RenameTopic,
)

_Additions = dict[tuple[str, ...], list[str]]  # topic ids, by their new sources


class SourceRecorder:
    """Records new sources in rounds. As the `CommandGuard`, it is also called before and after this
    node's catalog commands. It does nothing in a cluster without deny entries."""

    def __init__(self, access: CatalogAccess) -> None:
        self._access = access
        self._catalog = access.catalog
        self._routed = RoutedDenies(access.catalog)
        self._mappings = MappingDirectory(access.catalog)
        self._rules = DenyRules(access.catalog, ())  # of all principals
        self._rules_version: object = None  # the index and its `entry_changes` behind `_rules`
        self._due = asyncio.Event()  # requests a round
        self._next_round = asyncio.Event()  # set when the next round to begin has succeeded
        self._is_recording = False  # A round is in progress.

    def catalog_changed(self) -> None:
        if not self._catalog.has_denies:
            forwards_of(self._catalog).unrecorded.clear()
        elif self._has_work():
            self._due.set()

    async def before(self, command: c.CatalogCommand, deadline: Deadline) -> None:
        """Records the sources that could no longer be derived after the command."""
        is_redrive = isinstance(command, c.StartOperation) and command.kind == OperationKind.REDRIVE
        if not (self._catalog.has_denies and (is_redrive or _may_remove_route(command))):
            return
        await self._require_caught_up(deadline)
        if isinstance(command, c.StartOperation):
            await self._record_redrive(command, deadline)
        elif isinstance(command, o.PutObject) and command.kind == MQTT_OUTBOUND_KIND:
            kept = StoredMappings.FromString(command.value).filters
            await self._record_unmapping(
                command.topic_id, {one.topic_filter for one in kept}, deadline
            )
        elif isinstance(command, t.DeleteTopic):
            await self._record_unmapping(command.topic_id, set(), deadline)
        elif isinstance(command, t.DeleteSubscription):
            for topic_id, target in list(self._mappings.outbound().items()):
                if target.row.subscription_id == command.subscription_id:
                    await self._record_unmapping(topic_id, set(), deadline)

    async def after(self, command: c.CatalogCommand, deadline: Deadline) -> None:
        """Delays the reply to a new deny entry until it covers everything that it reaches."""
        is_deny = isinstance(command, AddAcls) and any(rule.is_deny for rule in command.rules)
        if is_deny and not await self._catch_up(deadline):
            text = "the deny entry is stored, but may not cover all that its resource feeds yet"
            raise RequestRefused("OUTCOME_UNKNOWN", text)

    async def extend_denies(self, namespace: str, queue: str, destinations: list[str]) -> set[str]:
        """Gives the denied sources of a queue to the destinations of its waiting dead letters.

        Returns those that lack a source and have no topic to record it, such as exclusive queues.
        Raises RequestRefused.
        """
        if not self._catalog.has_denies:
            return set()
        deadline = Deadline(HOLD_S)
        await self._require_caught_up(deadline)
        rules = self._current_rules()
        address = address_of(self._catalog, namespace, queue)
        sources = completed(self._routed.denied_sources(rules, topic_endpoint(address.topic)))
        if subscription_id_of(self._catalog, namespace, queue):
            alias = resource_of(namespace, queue)
            reading = Permission(Action.CONSUME, address.topic, address.subscription, alias=alias)
            sources.update(rules.sources_of(reading))
        exposed = set[str]()
        topic_ids = []
        for name in destinations if sources else ():
            present = await in_turns(self._routed.denied_sources(rules, topic_endpoint(name)))
            if sources <= present or ANY_SOURCE in present:
                continue
            if (topic := self._catalog.topic_by_name(name)) is None:
                exposed.add(name)
            else:
                topic_ids.append(topic.topic_id)
        for batch in slices(topic_ids, _TOPICS_PER_COMMAND):
            await self._add(batch, merged_sources((), sources), deadline)
        return exposed

    async def run(self) -> None:
        self.catalog_changed()
        while True:
            await self._due.wait()
            self._due.clear()
            ended = self._next_round
            self._next_round = asyncio.Event()
            self._is_recording = True
            failures = 0
            while not await self._try_round():
                failures += 1
                await asyncio.sleep(backoff_s(failures, RETRY_S, _RETRY_S_MAX))
            self._is_recording = False
            ended.set()

    def _has_work(self) -> bool:
        forwards = forwards_of(self._catalog)
        return self._catalog.has_denies and (forwards.has_work or bool(forwards.unrecorded))

    async def _require_caught_up(self, deadline: Deadline) -> None:
        if not await self._catch_up(deadline):
            text = "this node is still recording which queues and topics the deny entries reach"
            raise RequestRefused("THROTTLED", text, retry_after_ms=1_000)

    async def _catch_up(self, deadline: Deadline) -> bool:
        """Returns whether all that this node's catalog implies was recorded in time."""
        if not (self._is_recording or self._has_work()):
            return True
        self._due.set()
        try:
            async with asyncio.timeout_at(deadline.at):
                await self._next_round.wait()
        except TimeoutError:
            return False
        return True

    async def _try_round(self) -> bool:
        """Completes the ForwardIndex and stores the new sources. Returns False to be retried."""
        forwards = forwards_of(self._catalog)
        arrivals: dict[Arrival, None] = {}
        try:
            forwards.refresh()
            # If the catalog gets a new index meanwhile, the round is repeated with that one.
            while forwards.has_work and forwards is forwards_of(self._catalog):
                await asyncio.sleep(_INDEX_POLL_S)
                forwards.take_turn()
            arrivals = forwards.unrecorded
            forwards.unrecorded = {}
            additions: _Additions = {}
            await in_turns(self._find_additions(forwards, arrivals, additions))
            for sources, topic_ids in additions.items():
                for batch in slices(topic_ids, _TOPICS_PER_COMMAND):
                    await self._add(batch, sources, Deadline(HOLD_S))
        except RequestRefused, StorageError:
            forwards.unrecorded.update(arrivals)
            return False
        return forwards is forwards_of(self._catalog)

    def _find_additions(
        self, forwards: ForwardIndex, arrivals: dict[Arrival, None], additions: _Additions
    ) -> Steps[None]:
        """Follows the routes as far as they bring something new, and extends `arrivals` by them."""
        pending = list(arrivals)
        for arrival in pending:  # The list grows.
            endpoint = arrival.endpoint
            following = self._storage_of(endpoint)
            if endpoint.is_exchange:  # It stores nothing, and passes everything on.
                is_affected = True
            else:
                is_affected = yield from self._examine(forwards, endpoint, additions)
            if is_affected:
                following += yield from self._routed.following(arrival)
            pending += [one for one in dict.fromkeys(following) if one not in arrivals]
            arrivals.update(dict.fromkeys(following))
            yield

    def _storage_of(self, endpoint: Endpoint) -> list[Arrival]:
        """Returns the topic of a queue, which may have another name."""
        if endpoint.is_exchange:
            return []
        queue = self._catalog.object_by_name(QUEUE_KIND, endpoint.resource)
        topic = self._catalog.topic_by_id(queue.topic_id) if queue else None
        return [Arrival(topic_endpoint(topic.name))] if topic else []

    def _examine(
        self, forwards: ForwardIndex, endpoint: Endpoint, additions: _Additions
    ) -> Steps[bool]:
        """Returns whether an endpoint has new sources. A topic's are put in `additions`, and an
        exclusive queue's are stored in the index at once."""
        topic = self._catalog.topic_by_name(endpoint.resource)
        queue = self._catalog.object_by_name(QUEUE_KIND, endpoint.resource)
        recorded = forwards.denied_sources(endpoint.resource)
        is_missing = topic is None and queue is None
        if is_missing or ANY_SOURCE in recorded:  # ANY_SOURCE includes every further source.
            return False
        inherited = yield from self._routed.inherited_sources(self._current_rules(), endpoint)
        sources = merged_sources(recorded, inherited)
        if sources == recorded:
            return False
        if topic is not None:
            additions.setdefault(sources, []).append(topic.topic_id)
        elif queue is not None and not queue.topic_id:
            forwards.record_exclusive_sources(queue, sources)
        return True

    async def _record_redrive(self, command: c.StartOperation, deadline: Deadline) -> None:
        """Gives the destination of a redrive the denied sources of the records that it will get."""
        request = decode_arguments(command.arguments)
        if request.dry_run or request.discard or not request.destination_topic:
            return
        destination = self._catalog.topic_by_name(request.destination_topic)
        source = self._catalog.topic_by_name(request.source_topic)
        origin = source.name if source else request.dead_letter_topic
        rules = self._current_rules()
        sources = completed(self._routed.denied_sources(rules, topic_endpoint(origin)))
        for name in origin, request.dead_letter_topic:
            sources.update(rules.sources_of(Permission(Action.CONSUME, name, ALL_SUBSCRIPTIONS)))
        if destination is not None and destination.name != origin and sources:
            await self._add([destination.topic_id], merged_sources((), sources), deadline)

    async def _record_unmapping(self, topic_id: str, kept: set[str], deadline: Deadline) -> None:
        """Records a topic's denied sources in the MQTT queues, for each outbound filter being
        removed (not `kept`). Those queues may still hold its messages, and sessions come and go too
        often to record that in advance."""
        target = self._mappings.outbound().get(topic_id)
        topic = self._catalog.topic_by_id(topic_id)
        if target is None or topic is None:
            return
        search = self._routed.denied_sources(self._current_rules(), topic_endpoint(topic.name))
        sources = {
            source.partition(MAPPING_SEPARATOR)[0] + MAPPING_SEPARATOR + mapped.topic_filter
            for source in completed(search)
            for mapped in target.filters
            if mapped.topic_filter not in kept and not source.startswith(MQTT_TOPIC_PREFIX)
        }
        if not sources:
            return
        for queues in self._mqtt_queues(target.namespace):
            lacking = [one.topic_id for one in queues if not sources.issubset(one.denied_sources)]
            if lacking:
                await self._add(lacking, merged_sources((), sources), deadline)
            await asyncio.sleep(0)

    def _mqtt_queues(self, namespace: str) -> Iterator[list[Topic]]:
        """Yields the topics of sessions and shares, as many at a time as one command takes."""
        catalog = self._catalog
        prefixes = f"{namespace}/{SESSION_QUEUE_PREFIX}", f"{namespace}/{SHARE_QUEUE_PREFIX}"
        dedicated = [one for one in catalog.topics_in(namespace) if one.name.startswith(prefixes)]
        yield from slices(dedicated, _TOPICS_PER_COMMAND)
        for prefix in prefixes:
            after = ""
            while rows := list(islice(catalog.shared.rows(prefix, after), _TOPICS_PER_COMMAND)):
                yield [one.topic for one in rows]
                after = rows[-1].topic.name

    async def _add(
        self, topic_ids: Iterable[str], sources: tuple[str, ...], deadline: Deadline
    ) -> None:
        make = partial(t.AddDeniedSources, topic_ids=tuple(topic_ids), sources=sources)
        await self._access.submit(make, c.Done, deadline)

    def _current_rules(self) -> DenyRules:
        forwards = forwards_of(self._catalog)
        if self._rules_version != (forwards, forwards.entry_changes):
            self._rules_version = forwards, forwards.entry_changes
            rules = self._catalog.deny_rules()
            distinct = {(one.action, one.topic, one.subscription): one for one in rules}
            self._rules = DenyRules(self._catalog, list(distinct.values()))
        return self._rules


def _may_remove_route(command: c.CatalogCommand) -> bool:
    if isinstance(command, o.DeleteObject):
        return command.kind in (*_ROUTING_KINDS, QUEUE_KIND)
    if isinstance(command, o.PutObject):
        return command.kind in _ROUTING_KINDS
    return isinstance(command, _REROUTING)
