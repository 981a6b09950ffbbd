"""Implements the calls of connections.proto, by asking the nodes that hold the connections."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

from cluster.api import Cluster, PeerError, peer_method
from cluster.worker_names import name_workers
from node.api.admin.connections.activity import ClientActivity
from node.api.admin.connections.filters import Selection
from node.api.admin.connections.local import CLOSE_S, LocalConnections
from node.base.rpc.errors import RequestRefused, bad_request
from node.base.rpc.fan_out import ask_each
from node.base.rpc.paging import after_of, page_size, token_of
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.workers import by_node, worker_of
from node.v1 import connections_pb2 as own
from quorumq.v1 import connections_pb2 as pb

REASON_BYTES_MAX = 200
_ANSWER_TIMEOUT_S = 3.0
_PAGE = peer_method("connections.page", own.ConnectionQuery, own.ConnectionPage)
_DESCRIBE = peer_method(
    "connections.describe", pb.DescribeConnectionRequest, pb.DescribeConnectionResponse
)
_CLOSE = peer_method("connections.close", own.ConnectionEviction, own.ConnectionEvicted)
_CLOSE_SESSION = peer_method("connections.close_session", own.SessionEviction, own.SessionEvicted)
_ID = re.compile(r"([0-9]{1,19})-[0-9a-f]{6}-[0-9]{1,18}")  # node, start time, connection number
_KEY = re.compile(r"-?[0-9]{1,18}(?: [0-9]{1,18}){3}")  # a SortKey of local.py, in a page token


class AdminConnections:
    """Merges the connection lists of all nodes, and passes a call on one connection to its node.

    Listing needs no controller and no partition leader. The methods raise RequestRefused.
    """

    def __init__(self, cluster: Cluster, catalog: TopicCatalog, local: LocalConnections) -> None:
        self._cluster = cluster
        self._catalog = catalog
        self._local = local
        cluster.calls.serve(_PAGE, local.page)
        cluster.calls.serve(_DESCRIBE, local.describe)
        cluster.calls.serve(_CLOSE, local.close)
        cluster.calls.serve(_CLOSE_SESSION, local.close_session)

    async def list_connections(
        self, request: pb.ListConnectionsRequest
    ) -> pb.ListConnectionsResponse:
        response = pb.ListConnectionsResponse()
        query = own.ConnectionQuery(most_held_first=request.most_held_first)
        items = await self._list(request, query, response)
        response.connections.extend(item.connection for item in items)
        return response

    async def list_consumers(self, request: pb.ListConsumersRequest) -> pb.ListConsumersResponse:
        response = pb.ListConsumersResponse()
        items = await self._list(request, own.ConnectionQuery(lists_consumers=True), response)
        response.consumers.extend(item.consumer for item in items)
        return response

    async def describe(
        self, request: pb.DescribeConnectionRequest
    ) -> pb.DescribeConnectionResponse:
        node_id = self._node_of(request.connection_id)
        with self._asking(node_id, request.connection_id, "NO_LEADER"):
            response = await self._cluster.calls.ask_member(
                node_id, _DESCRIBE, request, _ANSWER_TIMEOUT_S
            )
        if not response.HasField("connection"):
            raise no_connection(request.connection_id)
        return response

    async def close(
        self, request: pb.CloseConnectionRequest, *, by: str, through: ClientActivity
    ) -> pb.CloseConnectionResponse:
        """`by` names the operator in the log, and `through` is the operator's own connection."""
        connection_id = request.connection_id
        reason = request.reason
        if len(reason.encode()) > REASON_BYTES_MAX:
            raise bad_request("reason", f"is longer than {REASON_BYTES_MAX} bytes")
        node_id = self._node_of(connection_id)
        if found := self._local.find(connection_id):
            _, connection = found
            if connection.activity is through:
                raise bad_request(
                    "connection_id", "names the connection on which this request arrived"
                )
        why = f"closed by an operator: {reason}" if reason else "closed by an operator"
        eviction = own.ConnectionEviction(connection_id=connection_id, why=why, by=by)
        with self._asking(node_id, connection_id, "OUTCOME_UNKNOWN"):
            closed = await self._cluster.calls.ask_member(node_id, _CLOSE, eviction, CLOSE_S + 3)
        if not closed.HasField("connection"):
            raise no_connection(connection_id)
        if closed.problem:
            text = "the connection is closed, but what it held may stay so until it times out"
            raise RequestRefused("OUTCOME_UNKNOWN", f"{text}: {closed.problem}")
        return pb.CloseConnectionResponse(connection=closed.connection)

    async def close_session(self, eviction: own.SessionEviction) -> int:
        """Closes the connections that use a session, and returns their number. It skips the nodes
        that do not answer, because the sessions of those must be able to end as well."""

        async def ask(node_id: int) -> int:
            try:
                calls = self._cluster.calls
                answer = await calls.ask_member(
                    node_id, _CLOSE_SESSION, eviction, _ANSWER_TIMEOUT_S
                )
            except PeerError:
                return 0
            return answer.connections

        alive = list(filter(self._cluster.is_alive, self._members_to_ask(0)))
        return sum(await ask_each(alive, ask))

    async def _list(
        self,
        request: pb.ListConnectionsRequest | pb.ListConsumersRequest,
        query: own.ConnectionQuery,
        response: pb.ListConnectionsResponse | pb.ListConsumersResponse,
    ) -> list[own.ConnectionPageItem]:
        """Returns the items of a page, and sets the other fields of the response."""
        Selection(request.filter, self._catalog)  # A bad filter fails here and not on each node.
        size = page_size(request.page_size)
        query.after.extend(_sort_key_of(request.page_token))
        query.filter.CopyFrom(request.filter)
        query.count = size + 1  # The additional item shows that there is another page.
        node_ids = self._members_to_ask(request.filter.node_id)
        items: list[own.ConnectionPageItem] = []
        unlisted: list[pb.UnlistedNode] = []
        for answer in await ask_each(node_ids, lambda node_id: self._page(node_id, query)):
            if isinstance(answer, pb.UnlistedNode):
                unlisted.append(answer)
            else:
                response.total += answer.total
                items += answer.items
        for node_id, workers in by_node(self._catalog, unlisted).items():
            response.unlisted_nodes.append(self._unlisted(node_id, workers))
        items.sort(key=lambda item: tuple(item.key))
        if len(items) > size:
            response.next_page_token = token_of(" ".join(map(str, items[size - 1].key)))
        return items[:size]

    def _members_to_ask(self, only_node: int) -> list[int]:
        """Returns the ids of the workers of one node, or of all nodes if `only_node` is 0."""
        member_ids = sorted(member.node_id for member in self._catalog.members())
        if only_node:
            member_ids = [one for one in member_ids if self._catalog.machine_of(one) == only_node]
            if not member_ids:
                raise RequestRefused("NODE_NOT_FOUND", f"there is no node {only_node}")
        return member_ids

    def _unlisted(self, node_id: int, workers: list[pb.UnlistedNode]) -> pb.UnlistedNode:
        """Names the node once, and its missing workers if others have answered."""
        if len(workers) >= len(self._catalog.workers_of(node_id)):
            return workers[0]
        reasons = (
            f"worker {worker_of(self._catalog, worker.node_id)}: {worker.message}"
            for worker in workers
        )
        return pb.UnlistedNode(node_id=node_id, message="; ".join(reasons))

    async def _page(
        self, node_id: int, query: own.ConnectionQuery
    ) -> own.ConnectionPage | pb.UnlistedNode:
        if not self._cluster.is_alive(node_id):
            message = f"silent for {self._cluster.silence_ms(node_id) / 1000:.0f} s"
            return pb.UnlistedNode(node_id=node_id, message=message)
        try:
            return await self._cluster.calls.ask_member(node_id, _PAGE, query, _ANSWER_TIMEOUT_S)
        except PeerError as error:
            return pb.UnlistedNode(node_id=node_id, message=name_workers(str(error)))

    @contextmanager
    def _asking(self, node_id: int, connection_id: str, reason: str) -> Iterator[None]:
        """Turns a failed call to the connection's node into a refusal."""
        try:
            yield
        except PeerError as error:
            who = (
                f"node {self._catalog.machine_of(node_id)}, which holds connection {connection_id}"
            )
            raise RequestRefused(reason, f"{who}, has not answered: {error}") from error

    def _node_of(self, connection_id: str) -> int:
        if (parsed := _ID.fullmatch(connection_id)) is None:
            text = f"{connection_id[:80]!r} is not a connection id such as 2-5f3a9c-17"
            raise bad_request("connection_id", text)
        node_id = int(parsed[1])
        if self._catalog.member(node_id) is None:
            raise no_connection(connection_id)
        return node_id


def _sort_key_of(page_token: str) -> list[int]:
    """Returns the sort key of the previous page's last item, which is empty for the first page."""
    after = after_of(page_token)
    if after is None:
        return []
    if not _KEY.fullmatch(after):
        raise bad_request("page_token", "is no token of this list")
    return [int(number) for number in after.split()]


def no_connection(connection_id: str) -> RequestRefused:
    return RequestRefused("SESSION_NOT_FOUND", f"there is no open connection {connection_id}")
