"""The nodes as a client sees them: which can be reached, who leads what, and calls that find one.

Any node takes any request and holds it while a partition has no leader, so the rules are few: go
to the leader if it is known and reachable, else to any node that is; a connection that breaks sends
its requests elsewhere at once; a node that failed is left alone for a short, growing, jittered
while.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from random import Random

from quorumq import methods
from quorumq.channel import CallFailed, Channel, ChannelFactory, Method
from quorumq.cluster_pin import ClusterPin, PinnableChannel
from quorumq.errors import (
    Closed,
    ConnectionLost,
    OutcomeUnknown,
    QuorumqError,
    RequestTimeout,
    TlsMismatch,
    TopicReplaced,
    Unauthenticated,
    Unavailable,
    Unreachable,
    WrongCluster,
    from_message,
    from_status,
)
from quorumq.partitioner import full_slot_map
from quorumq.produce_link import ProduceLink
from quorumq.tasks import Tasks
from quorumq.v1 import admin_pb2, errors_pb2
from quorumq.v1.messaging_pb2 import ProduceStreamResponse
from quorumq.values import JSON, Codec
from quorumq.wire import with_request_id

BACKOFF_S_MIN = 0.05
BACKOFF_S_MAX = 2.0
CONNECT_TIMEOUT_S = 2.0
ATTEMPT_TIMEOUT_S = 12.0  # above the 10 s that a node holds a request at most
METADATA_TIMEOUT_S = 1.5
NEW_TOPIC_KNOWN_WITHIN_S = 10.0
# While one seed has other TLS settings, this is how long the others have to come up.
TLS_GRACE_S = 2.0
REJECTING_NODE_AVOIDED_S = 10.0
SECOND_OPINIONS_MAX = 2

_TRY_ANOTHER_NODE = (
    "UNREACHABLE",
    "WRONG_CLUSTER",
    "TLS_MISMATCH",
    "CONNECTION_LOST",
    "TIMEOUT",
    "NODE_DRAINING",
)

Link = ProduceLink[bytes, ProduceStreamResponse]

# The client builds produce requests as bytes, see records.py.
_PRODUCE_BYTES: Method[bytes, ProduceStreamResponse] = Method(
    methods.PRODUCE_STREAM.path,
    methods.PRODUCE_STREAM.kind,
    bytes,
    bytes,
    ProduceStreamResponse.SerializeToString,
    ProduceStreamResponse.FromString,
)


def backoff_s(failures: int, rng: Random) -> float:
    """Wait before the next attempt after `failures` >= 1 in a row: doubled each time, jittered
    by half."""
    ceiling = min(BACKOFF_S_MAX, BACKOFF_S_MIN * 2.0 ** min(failures - 1, 10))
    return ceiling * (0.5 + rng.random() / 2)


def is_throttled(error: QuorumqError) -> bool:
    """Returns whether the client should wait, and then try the same node again."""
    return error.reason == "THROTTLED" and error.retry_after_ms is not None


def _is_renewable(error: QuorumqError) -> bool:
    """Returns whether the credentials have changed since they were rejected."""
    return isinstance(error, Unauthenticated) and error.retriable and error.retry_after_ms is None


class NodeConnection:
    """One endpoint: its channel, its produce link, and how it fared lately."""

    def __init__(self, endpoint: str, channels: ChannelFactory, rng: Random, tasks: Tasks) -> None:
        self.endpoint = endpoint
        self.failures = 0  # in a row
        self.retry_at = 0.0  # loop time; before it, others are preferred
        self.unreachable: Unreachable | None = None  # why the last call could not be sent
        self._closed = False
        self._channels = channels
        self._channel: Channel | None = None
        self._abandoned: list[Channel] = []
        self._link: Link | None = None
        self._other_links: list[Link] = []  # ended or single ones, until their tasks are done
        self._rng = rng
        self._tasks = tasks

    @property
    def channel(self) -> Channel:
        if self._channel is None:
            self._channel = self._channels(self.endpoint)
        return self._channel

    @property
    def is_working(self) -> bool:
        """Whether it has been used, and the last use did not fail."""
        return self._channel is not None and not self.failures

    def usable(self, now: float) -> bool:
        return now >= self.retry_at

    def uses(self, link: Link) -> bool:
        """Returns whether this is its link, which is then alive."""
        return link is self._link

    def link(self) -> Link:
        """The live link, made if there is none."""
        if self._link is None:
            self._link = self._new_link(self._link_ended, is_single=False)
        return self._link

    def single_link(self) -> Link:
        """A link of its own for one request."""
        link = self._new_link(lambda _cause: None, is_single=True)
        self._keep(link)
        return link

    def _new_link(self, on_end: Callable[[QuorumqError], None], *, is_single: bool) -> Link:
        return ProduceLink(
            self.channel,
            _PRODUCE_BYTES,
            attach_id=with_request_id,
            id_of=_request_id,
            on_end=on_end,
            connect_timeout_s=CONNECT_TIMEOUT_S,
            is_single=is_single,
        )

    def _keep(self, link: Link) -> None:
        self._other_links = [*(other for other in self._other_links if other.alive), link]

    def succeeded(self) -> None:
        self.failures = 0
        self.retry_at = 0.0
        self.unreachable = None

    def failed(self) -> None:
        self.failures += 1
        now = asyncio.get_running_loop().time()
        self.retry_at = now + backoff_s(self.failures, self._rng)

    def avoid(self, seconds: float) -> None:
        """It asked to be left alone."""
        self.retry_at = max(self.retry_at, asyncio.get_running_loop().time() + seconds)

    def abandon(self, why: str) -> None:
        """It says nothing any more. Its connection may be dead though no end of it was seen, so the
        next one is to be made anew."""
        if self._link is not None:
            self._link.break_off(why)
        if self._channel is not None and not self._closed:
            self._abandoned.append(self._channel)
            self._tasks.start(self._close_abandoned(), name=f"end of {self.endpoint}")
            self._channel = self._channels(self.endpoint)

    async def close(self) -> None:
        self._closed = True
        if self._link is not None:
            self._other_links.append(self._link)
        for link in self._other_links:
            await link.close()
        if self._channel is not None:
            self._abandoned.append(self._channel)
        await self._close_abandoned()

    async def _close_abandoned(self) -> None:
        while self._abandoned:
            await self._abandoned[0].close()
            self._abandoned = self._abandoned[1:]

    def _link_ended(self, cause: QuorumqError) -> None:
        if self._link is not None:
            self._keep(self._link)
            self._link = None
        # A node that throttles has not failed, and leaving it would evade its quota.
        if self.failures or not (is_throttled(cause) or _is_renewable(cause)):
            self.failed()


class TopicRoute:
    """What is known of a topic: its id, and its limits, partitions and leaders, which change.
    Shared by all who use the topic; `listeners` are called with a partition whose leader changed.
    """

    def __init__(self, name: str, topic: admin_pb2.TopicMetadata) -> None:
        self.name = name  # as the caller gave it
        self.topic_id = topic.topic_id
        self.partition_count = topic.partition_count
        self.partition_epoch = 0
        self.slot_map: list[int] = []
        self.leaders: list[errors_pb2.Leader | None] = [None] * topic.partition_count
        self.listeners: list[Callable[[int], None]] = []
        self.is_replaced = False  # The name now belongs to another topic.
        self.update(topic)

    def update(self, topic: admin_pb2.TopicMetadata) -> None:
        """Raises TopicReplaced when it is another topic of the same name."""
        if topic.topic_id != self.topic_id:
            self.is_replaced = True
            raise TopicReplaced(
                f"topic {self.name} is {topic.topic_id} now, it was {self.topic_id}"
            )
        self.feature_level = topic.feature_level
        self.record_bytes_max = topic.record_bytes_max
        self.batch_bytes_max = topic.batch_bytes_max
        if not self.slot_map or topic.partition_epoch > self.partition_epoch:
            self.partition_epoch = topic.partition_epoch
            self.partition_count = topic.partition_count
            self.growths = list(topic.growths)
            self.key_hash = topic.key_hash
            self.leaders += [None] * (topic.partition_count - len(self.leaders))
            self.slot_map = full_slot_map(
                topic.slot_map, hash_slots=topic.hash_slots, partitions=topic.partition_count
            )
        for partition in topic.partitions:
            if partition.HasField("leader"):
                self.learn(partition.partition, partition.leader)

    def learn(self, partition: int, leader: errors_pb2.Leader) -> None:
        """Somebody says who leads. Older news than what is known is ignored."""
        known = self.leaders[partition]
        if not leader.client_endpoint:
            return
        if known is not None and leader.leader_epoch < known.leader_epoch:
            return
        self.leaders[partition] = leader
        if known is None or known.client_endpoint != leader.client_endpoint:
            for listener in list(self.listeners):
                listener(partition)

    def leader_epoch(self, partition: int) -> int:
        leader = self.leaders[partition]
        return 0 if leader is None else leader.leader_epoch


class Connection:
    """All nodes. One for each client."""

    def __init__(self, servers: Sequence[str], *, channels: ChannelFactory, rng: Random) -> None:
        assert servers
        self.rng = rng
        self.tasks = Tasks(report)
        self.closed = False
        self.inherited: Closed | None = None  # the error to raise in a forked child
        self.codec: Codec = JSON
        self.guard: object = None  # keeps the ClientGuard alive
        self._channels = channels
        self._pin = ClusterPin()
        self._seeds = frozenset(servers)
        self._forgotten: list[NodeConnection] = []  # until they are closed
        self._nodes: dict[str, NodeConnection] = {}
        self._current: NodeConnection | None = None  # where calls go, until it fails
        self._routes: dict[str, TopicRoute] = {}
        self._created: dict[str, float] = {}  # topics this client made: loop time
        self._refreshing: dict[str, asyncio.Task[None]] = {}
        for server in servers:
            self.node(server)

    @property
    def nodes(self) -> list[NodeConnection]:
        return list(self._nodes.values())

    def node(self, endpoint: str) -> NodeConnection:
        node = self._nodes.get(endpoint)
        if node is None:
            node = self._nodes[endpoint] = NodeConnection(
                endpoint, self._new_channel, self.rng, self.tasks
            )
        return node

    def _new_channel(self, endpoint: str) -> Channel:
        channel = self._channels(endpoint)
        if isinstance(channel, PinnableChannel):
            channel.use_pin(self._pin)
        return channel

    def pick(self) -> NodeConnection:
        """A node to ask: the one asked last while it answers, else a random one of those that have
        answered since they last failed, or that did not fail lately, else the one whose backoff
        ends first."""
        now = asyncio.get_running_loop().time()
        if self._current is not None and self._current.usable(now) and not self._current.failures:
            return self._current
        usable = [node for node in self._nodes.values() if node.usable(now)]
        if usable:
            usable = [node for node in usable if not node.failures] or usable
            self._current = self.rng.choice(usable)
            return self._current
        return min(self._nodes.values(), key=lambda node: node.retry_at)

    def pick_for(self, topic: str) -> NodeConnection:
        """`pick` for somebody who wants the records of all partitions: the node that leads most of
        them, as far as is known, for it has to ask no other node for these."""
        route = self._routes.get(topic)
        if route is None:
            return self.pick()
        leaders = (self.leader_node(route, partition) for partition in range(route.partition_count))
        leads = Counter(node for node in leaders if node is not None and not node.failures)
        most = max(leads.values(), default=0)
        return self.rng.choice([n for n in leads if leads[n] == most]) if leads else self.pick()

    def leader_node(self, route: TopicRoute, partition: int) -> NodeConnection | None:
        """The leader's node, if it is known and did not fail lately."""
        leader = route.leaders[partition] if partition < route.partition_count else None
        if leader is None:
            return None
        node = self.node(leader.client_endpoint)
        return node if node.usable(asyncio.get_running_loop().time()) else None

    async def call[Q, R](
        self,
        method: Method[Q, R],
        request: Q,
        *,
        timeout_s: float,
        attempt_s: float = ATTEMPT_TIMEOUT_S,
    ) -> R:
        """Ask nodes until one answers. Repeats what is certainly not done, and what may be done if
        the method is repeatable. Raises the last error when `timeout_s` is over."""
        loop = asyncio.get_running_loop()
        began_at = loop.time()
        deadline = began_at + timeout_s
        in_doubt = False
        failures = 0
        answered = ""  # the last error that came from a node
        while True:
            if self.closed:
                raise self.inherited or Closed("the client is closed")
            node = self.pick()
            left_s = deadline - loop.time()
            was_tried = node.usable(loop.time())
            try:
                if not was_tried:
                    raise _no_node_answers(node)
                response = await _attempt(node, self._pin, method, request, min(left_s, attempt_s))
                node.succeeded()
                return response
            except QuorumqError as error:
                failures += 1
                in_doubt |= not error.outcome_known
                if isinstance(error, RequestTimeout) and answered:
                    error.message += f"; before that it was {answered}"
                elif not isinstance(error, Unreachable | ConnectionLost | RequestTimeout):
                    answered = str(error)
                wait_s = self._wait_s(node, error, method.repeatable, failures)
                if await self.others_accept(node, error):
                    wait_s = 0.0
                is_last = wait_s is None or loop.time() + wait_s >= deadline
                # During a backoff nothing was tried, and the files may have been corrected since.
                if isinstance(error, Unreachable) and (was_tried or is_last):
                    self._check_tls(in_doubt, is_last, waited_s=loop.time() - began_at)
                if wait_s is None or is_last:
                    if in_doubt and error.outcome_known:
                        error.outcome_known = False  # an earlier attempt may have done it
                    raise
            await asyncio.sleep(wait_s)

    def _check_tls(self, in_doubt: bool, is_last: bool, *, waited_s: float) -> None:
        """Raises TlsMismatch if the TLS settings are why no node can be used."""
        causes = [node.unreachable for node in self._nodes.values()]
        problems = [cause for cause in causes if isinstance(cause, TlsMismatch)]
        if not problems or None in causes:
            return
        never_connected = not self._pin.cluster_id
        if is_last or len(problems) == len(causes) or (never_connected and waited_s > TLS_GRACE_S):
            raise TlsMismatch(
                problems[0].message, outcome_known=never_connected or not in_doubt
            ) from None

    async def others_accept(self, node: NodeConnection, error: QuorumqError) -> bool:
        """Returns whether `node` rejected credentials that another node accepts. It may have other
        settings or an outdated catalog, and is then avoided for a while."""
        if not isinstance(error, Unauthenticated) or _is_renewable(error):
            return False
        now = asyncio.get_running_loop().time()
        others = [one for one in self._nodes.values() if one is not node and one.usable(now)]
        for other in sorted(others, key=lambda one: one.failures)[:SECOND_OPINIONS_MAX]:
            try:
                await self.metadata_of(other)
            except QuorumqError:
                continue
            node.failed()
            node.avoid(REJECTING_NODE_AVOIDED_S)
            self._current = other
            return True
        return False

    def _wait_s(
        self, node: NodeConnection, error: QuorumqError, repeatable: bool, failures: int
    ) -> float | None:
        """How long to wait before the next attempt; None = there is none."""
        # In doubt because of a bug (INTERNAL, UNKNOWN) it would fail the same way again.
        in_doubt = isinstance(error, OutcomeUnknown) and not error.outcome_known
        if not (error.retriable or (repeatable and in_doubt)):
            return None
        if error.reason in _TRY_ANOTHER_NODE:
            now = asyncio.get_running_loop().time()
            return max(0.0, self.pick().retry_at - now)
        if error.reason in ("NO_LEADER", "OUTCOME_UNKNOWN") and node is self._current:
            self._current = None  # It may be cut off from the others.
        if error.retry_after_ms is not None:
            return error.retry_after_ms / 1000
        return backoff_s(failures, self.rng)

    async def topic(
        self, name: str, *, timeout_s: float, confirm_partitions: bool = False
    ) -> TopicRoute:
        """The topic as it is now: a producer or reader that begins must not be sent to one that was
        deleted since. Those of the same topic share what is learned. Raises TopicNotFound."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        while True:
            topic = await self._topic_metadata(
                name, timeout_s=deadline - loop.time(), confirm_partitions=confirm_partitions
            )
            if not topic.HasField("error"):
                break
            # A node may not yet know of a topic that was made a moment ago through another one.
            made_at = self._created.get(name)
            young = made_at is not None and loop.time() < made_at + NEW_TOPIC_KNOWN_WITHIN_S
            error = from_message(topic.error)
            if loop.time() >= deadline or not (young or error.retriable):
                raise error
            await asyncio.sleep(BACKOFF_S_MIN)
        route = self._routes.get(name)
        if route is None or route.topic_id != topic.topic_id:
            route = self._routes[name] = TopicRoute(name, topic)
        else:
            route.update(topic)
        return route

    async def known_topic(self, name: str, *, timeout_s: float) -> TopicRoute:
        """Returns what was last learned about the topic, and asks only the first time."""
        return self._routes.get(name) or await self.topic(name, timeout_s=timeout_s)

    async def stored_key_hash(self, route: TopicRoute, *, timeout_s: float) -> admin_pb2.KeyHash:
        """Asks which hash fits the stored keys, unless the topic leaves no choice."""
        if route.key_hash or route.partition_count == 1:
            return admin_pb2.KEY_HASH_QUORUMQ
        request = admin_pb2.GetMetadataRequest(topics=[route.name], choose_key_hash=True)
        (topic,) = (await self.call(methods.GET_METADATA, request, timeout_s=timeout_s)).topics
        if topic.HasField("error"):
            raise from_message(topic.error)
        return topic.key_hash

    def new_id(self) -> str:
        """Nobody else's: for a session, or for a request that is answered elsewhere."""
        return f"{self.rng.getrandbits(128):032x}"

    def created(self, name: str) -> None:
        """This client made the topic: soon all nodes know it."""
        self._created[name] = asyncio.get_running_loop().time()
        self._routes.pop(name, None)

    def forget(self, name: str) -> None:
        self._created.pop(name, None)
        self._routes.pop(name, None)

    async def refresh(self, route: TopicRoute) -> None:
        """Learn anew who leads. Raises TopicReplaced, TopicNotFound, or why nobody told."""
        self._current = None  # it may be cut off from its peers, and know nothing new for hours
        topic = await self._topic_metadata(route.name, timeout_s=METADATA_TIMEOUT_S * 2)
        if topic.HasField("error"):
            raise from_message(topic.error)
        try:
            route.update(topic)
        except TopicReplaced:
            if self._routes.get(route.name) is route:
                del self._routes[route.name]
            raise

    def refresh_soon(self, route: TopicRoute) -> None:
        """`refresh` in the background, once at a time; its errors are those of the requests that
        wait for it, and shown there."""
        if route.name not in self._refreshing and not self.closed:
            task = self.tasks.start(self._try_refresh(route), name=f"metadata of {route.name}")
            self._refreshing[route.name] = task

    def reconnect(self, why: str) -> None:
        """Replaces all channels and produce links. Outstanding batches are retried."""
        for node in list(self._nodes.values()):
            node.abandon(why)

    async def close(self) -> None:
        self.closed = True
        await self.tasks.close()
        for node in [*self._nodes.values(), *self._forgotten]:
            await node.close()

    async def metadata(
        self, topics: Sequence[str], *, timeout_s: float, confirm_partitions: bool = False
    ) -> admin_pb2.GetMetadataResponse:
        response = await self.call(
            methods.GET_METADATA,
            admin_pb2.GetMetadataRequest(topics=topics, confirm_partitions=confirm_partitions),
            timeout_s=timeout_s,
            attempt_s=METADATA_TIMEOUT_S,
        )
        self._learn_nodes(response)
        return response

    async def metadata_of(self, node: NodeConnection) -> admin_pb2.GetMetadataResponse:
        """Asks one node once, about no topics."""
        request = admin_pb2.GetMetadataRequest()
        response = await _attempt(
            node, self._pin, methods.GET_METADATA, request, METADATA_TIMEOUT_S
        )
        node.succeeded()
        self._learn_nodes(response)
        return response

    def _learn_nodes(self, response: admin_pb2.GetMetadataResponse) -> None:
        for info in response.nodes:
            if info.client_endpoint:
                self.node(info.client_endpoint)
        # A node without a controller may be cut off, and then lists only itself.
        if response.HasField("controller") and not self.closed:
            self._forget_stale({info.client_endpoint for info in response.nodes})

    def _forget_stale(self, listed: set[str]) -> None:
        """Forgets learned endpoints that the cluster no longer lists, unless they still work."""
        unlisted = self._nodes.keys() - listed - self._seeds
        if not unlisted:
            return
        # A leader's endpoint would be added again at once, without its record of failures.
        for route in self._routes.values():
            unlisted -= {leader.client_endpoint for leader in route.leaders if leader is not None}
        for endpoint in sorted(unlisted):
            if self._nodes[endpoint].is_working:
                continue
            node = self._nodes.pop(endpoint)
            if node is self._current:
                self._current = None
            self._forgotten.append(node)
            self.tasks.start(self._close_forgotten(node), name=f"end of {endpoint}")

    async def _close_forgotten(self, node: NodeConnection) -> None:
        await node.close()
        self._forgotten.remove(node)

    async def _topic_metadata(
        self, name: str, *, timeout_s: float, confirm_partitions: bool = False
    ) -> admin_pb2.TopicMetadata:
        response = await self.metadata(
            [name], timeout_s=timeout_s, confirm_partitions=confirm_partitions
        )
        if len(response.topics) != 1:
            raise Unavailable(f"asked for topic {name}, got {len(response.topics)} topics")
        return response.topics[0]

    async def _try_refresh(self, route: TopicRoute) -> None:
        try:
            await self.refresh(route)
        except QuorumqError:
            pass  # see refresh_soon
        finally:
            self._refreshing.pop(route.name, None)


def _no_node_answers(node: NodeConnection) -> Unreachable:
    if isinstance(node.unreachable, WrongCluster):
        return WrongCluster(node.unreachable.message)
    cause = "" if node.unreachable is None else f": {node.unreachable.message}"
    return Unreachable(f"no node answers, the last one asked was {node.endpoint}{cause}")


async def _attempt[Q, R](
    node: NodeConnection, pin: ClusterPin, method: Method[Q, R], request: Q, timeout_s: float
) -> R:
    try:
        await node.channel.ready(min(timeout_s, CONNECT_TIMEOUT_S))
    except CallFailed as failure:
        error = from_status(failure.code, failure.details, failure.trailers)
        if error.reason in ("THROTTLED", "UNAUTHENTICATED"):
            raise error from None
        node.failed()
        kind = type(error) if isinstance(error, WrongCluster | TlsMismatch) else Unreachable
        node.unreachable = kind(failure.details)  # never raised, so it holds no request alive
        raise kind(failure.details) from None
    node.unreachable = None
    try:
        response = await node.channel.unary(method, request, timeout_s=timeout_s)
        if isinstance(response, admin_pb2.GetMetadataResponse):
            pin.check(node.endpoint, response.cluster_id)
        return response
    except CallFailed as failure:
        error = from_status(failure.code, failure.details, failure.trailers)
        if error.reason in _TRY_ANOTHER_NODE:
            node.failed()
        if isinstance(error, RequestTimeout):
            error.message = (
                f"{method.path}: no answer from {node.endpoint} within {timeout_s:.3g} s"
            )
        raise error from None


def _request_id(response: ProduceStreamResponse) -> int:
    return response.produced.request_id


def report(name: str, error: BaseException) -> None:
    """A bug of ours: to whoever reads the loop's exceptions."""
    asyncio.get_running_loop().call_exception_handler(
        {"message": f"{name} failed", "exception": error}
    )
