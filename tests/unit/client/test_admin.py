"""Admin: each call asks for what it says and gives what was answered; pages, news and errors."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

import quorumq
from node.base.rpc.call import Handler
from quorumq import errors, methods
from quorumq.channel import Method
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import errors_pb2, messaging_pb2, records_pb2
from quorumq.v1.messaging_pb2 import StartPosition
from tests.client_harness.backends import Harness, in_process
from tests.client_harness.model import Refused


class Asked:
    """A node that answers what the test says, and keeps what it was asked."""

    def __init__(self, harness: Harness) -> None:
        self.requests: list[Any] = []
        self._harness = harness

    async def client(
        self, *answers: tuple[Method[Any, Any], Callable[[Any], Any]]
    ) -> quorumq.Client:
        async def metadata(_request: Any, _call: Any) -> Any:
            topic = pb.TopicMetadata(name="t", topic_id="id", partition_count=1, hash_slots=64)
            return pb.GetMetadataResponse(topics=[topic])

        handlers = [Handler(methods.GET_METADATA, metadata)]
        handlers += [Handler(method, self._answering(answer)) for method, answer in answers]
        await self._harness.backend.serve(9, {handler.method.path: handler for handler in handlers})
        return await self._harness.client(servers=self._harness.backend.endpoint(9))

    def _answering(self, answer: Callable[[Any], Any]) -> Callable[..., Any]:
        async def handle(request: Any, _call: Any) -> Any:
            self.requests.append(request)
            response = answer(request)
            if asyncio.iscoroutine(response):
                response = await response
            if isinstance(response, Exception):
                raise response
            return response

        return handle


def _always(response: Any) -> Callable[[Any], Any]:
    return lambda _request: response


# --------------------------------------------------------------------------- against the model


def test_a_topic_that_was_just_made_may_not_be_known_everywhere() -> None:
    async def scenario(harness: Harness) -> None:
        client = await harness.client()
        await client.admin.create_topic("t")
        known = harness.cluster.topics.pop("t")

        async def appear() -> None:
            await asyncio.sleep(1.0)
            harness.cluster.topics["t"] = known

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(appear())
            await client.producer("t").start()
        with pytest.raises(errors.TopicNotFound):
            await client.producer("another").start()

    in_process(scenario)


# -------------------------------------------------------------------------------------- requests


def test_settings_of_a_topic() -> None:
    async def scenario(harness: Harness) -> None:
        asked = Asked(harness)
        client = await asked.client(
            (methods.CREATE_TOPIC, _always(pb.CreateTopicResponse())),
            (methods.ALTER_TOPIC, _always(pb.AlterTopicResponse())),
        )
        admin = client.admin
        await admin.create_topic(
            "t", partitions=6, config=pb.TopicConfig(replication_factor=1), retention_ms=1000
        )
        await admin.alter_topic("t", retention_ms=2000, reset=["retention_bytes"])
        create, alter = asked.requests
        assert create.config == pb.TopicConfig(
            partitions=6, replication_factor=1, retention_ms=1000
        )
        assert alter.config == pb.TopicConfig(retention_ms=2000)
        assert list(alter.update_mask.paths) == ["retention_ms", "retention_bytes"]
        with pytest.raises(ValueError, match="no_such_setting"):
            await admin.create_topic("t", no_such_setting=1)

    in_process(scenario)


PAGED: list[tuple[Method[Any, Any], str, str, type[Any], type[Any]]] = [
    (methods.LIST_TOPICS, "list_topics", "topics", pb.TopicInfo, pb.ListTopicsResponse),
    (
        methods.LIST_SUBSCRIPTIONS,
        "list_subscriptions",
        "subscriptions",
        pb.SubscriptionInfo,
        pb.ListSubscriptionsResponse,
    ),
    (
        methods.LIST_OPERATIONS,
        "list_operations",
        "operations",
        pb.Operation,
        pb.ListOperationsResponse,
    ),
    (
        methods.LIST_PRODUCERS,
        "list_producers",
        "producers",
        pb.ProducerInfo,
        pb.ListProducersResponse,
    ),
]


@pytest.mark.parametrize(
    ("method", "call", "field", "item", "response"), PAGED, ids=[row[1] for row in PAGED]
)
def test_lists_are_read_to_their_last_page(
    method: Method[Any, Any], call: str, field: str, item: type[Any], response: type[Any]
) -> None:
    pages = {"": "second", "second": "third", "third": ""}

    async def scenario(harness: Harness) -> None:
        asked = Asked(harness)
        client = await asked.client(
            (
                method,
                lambda request: response(
                    **{field: [item(), item()]}, next_page_token=pages[request.page_token]
                ),
            )
        )
        arguments = ["t"] if call == "list_producers" else []
        assert len(await getattr(client.admin, call)(*arguments)) == 6
        assert [request.page_token for request in asked.requests] == list(pages)

    in_process(scenario)


def test_where_a_subscription_begins() -> None:
    async def scenario(harness: Harness) -> None:
        asked = Asked(harness)
        client = await asked.client(
            (methods.CREATE_SUBSCRIPTION, _always(pb.CreateSubscriptionResponse())),
            (methods.DELETE_SUBSCRIPTION, _always(pb.DeleteSubscriptionResponse())),
            (methods.DESCRIBE_SUBSCRIPTION, _always(pb.DescribeSubscriptionResponse())),
        )
        kind = pb.SUBSCRIPTION_KIND_STREAM
        for start in ("earliest", "latest", quorumq.Time(42), 7):
            await client.admin.create_subscription("t", "s", kind=kind, start=start)
        starts = [request.start for request in asked.requests]
        assert starts == [
            StartPosition(earliest={}),
            StartPosition(latest={}),
            StartPosition(time_ms=42),
            StartPosition(offset=7),
        ]
        assert asked.requests[0].config.kind == kind
        await client.admin.describe_subscription("t", "s")
        await client.admin.delete_subscription("t", "s")
        for request in asked.requests[4:]:
            assert (request.topic, request.name) == ("t", "s")

    in_process(scenario)


def test_calls_about_nodes_and_leaders() -> None:
    async def scenario(harness: Harness) -> None:
        asked = Asked(harness)
        operation = pb.Operation(operation_id="op")
        client = await asked.client(
            (methods.ADD_NODE, _always(pb.AddNodeResponse(operation=operation))),
            (methods.DRAIN_NODE, _always(pb.DrainNodeResponse(operation=operation))),
            (methods.REMOVE_NODE, _always(pb.RemoveNodeResponse(operation=operation))),
            (methods.MOVE_REPLICA, _always(pb.MoveReplicaResponse(operation=operation))),
            (
                methods.TRANSFER_LEADER,
                _always(pb.TransferLeaderResponse(leader=errors_pb2.Leader(node_id=3))),
            ),
            (
                methods.RECOVER_PARTITION,
                _always(pb.RecoverPartitionResponse(leader=errors_pb2.Leader(node_id=2))),
            ),
            (methods.GET_CLUSTER, _always(pb.GetClusterResponse(cluster_id="c"))),
            (methods.DESCRIBE_TOPIC, _always(pb.DescribeTopicResponse())),
        )
        admin = client.admin
        for operated in (
            await admin.add_node(4, "d:1"),
            await admin.drain_node(4, cancel=True),
            await admin.remove_node(4, force=True),
            await admin.move_replica("t", 1, from_node_id=1, to_node_id=4),
        ):
            assert operated == operation
        assert (await admin.transfer_leader("t", 1, to_node_id=3)).node_id == 3
        assert (await admin.recover_partition("", lost_node_ids=[3])).node_id == 2
        assert (await admin.get_cluster()).cluster_id == "c"
        await admin.describe_topic("t")
        assert asked.requests[:6] == [
            pb.AddNodeRequest(node_id=4, peer_endpoint="d:1"),
            pb.DrainNodeRequest(node_id=4, cancel=True),
            pb.RemoveNodeRequest(node_id=4, force=True),
            pb.MoveReplicaRequest(topic="t", partition=1, from_node_id=1, to_node_id=4),
            pb.TransferLeaderRequest(topic="t", partition=1, to_node_id=3),
            pb.RecoverPartitionRequest(lost_node_ids=[3]),
        ]

    in_process(scenario)


def test_an_operation_is_watched_to_its_end() -> None:
    news = [
        pb.Operation(operation_id="op", version=1, state=pb.OPERATION_STATE_RUNNING),
        pb.Operation(operation_id="op", version=1, state=pb.OPERATION_STATE_RUNNING),  # no news
        pb.Operation(operation_id="op", version=2, state=pb.OPERATION_STATE_RUNNING),
        pb.Operation(operation_id="op", version=3, state=pb.OPERATION_STATE_SUCCEEDED),
    ]

    async def scenario(harness: Harness) -> None:
        asked = Asked(harness)
        answers = iter(news)
        client = await asked.client(
            (methods.GET_OPERATION, lambda _: pb.GetOperationResponse(operation=next(answers)))
        )
        seen = [operation.version async for operation in client.admin.watch_operation("op")]
        assert seen == [1, 2, 3]
        known = [r.known_version if r.HasField("known_version") else None for r in asked.requests]
        assert known == [None, 1, 1, 2]

    in_process(scenario)


# ---------------------------------------------------------------------------------------- errors


def test_a_partitions_error_is_raised() -> None:
    error = Refused("PARTITION_NOT_FOUND", "3").error

    async def scenario(harness: Harness) -> None:
        asked = Asked(harness)
        client = await asked.client(
            (
                methods.LIST_OFFSETS,
                _always(
                    pb.ListOffsetsResponse(results=[pb.OffsetResult(partition=3, error=error)])
                ),
            ),
            (
                methods.GET_POSITIONS,
                _always(
                    messaging_pb2.GetPositionsResponse(
                        positions=[messaging_pb2.PartitionPosition(partition=3, error=error)]
                    )
                ),
            ),
            (
                methods.COMMIT,
                _always(
                    messaging_pb2.CommitResponse(
                        results=[messaging_pb2.CommitResult(partition=3, error=error)]
                    )
                ),
            ),
        )
        for call in (
            client.admin.list_offsets("t", {3: "latest"}),
            client.admin.positions("t", "s", [3]),
            client.admin.commit("t", "s", {3: 0}),
        ):
            with pytest.raises(errors.PartitionNotFound, match="3"):
                await call

    in_process(scenario)


def test_a_refused_call_is_repeated_as_long_as_it_may_be() -> None:
    async def scenario(harness: Harness) -> None:
        asked = Asked(harness)
        record = records_pb2.Record(value=b"found")
        answers = iter(
            [
                Refused("NO_LEADER", retriable=True),
                Refused("THROTTLED", retriable=True, retry_after_ms=5000),
                pb.GetRecordResponse(record=record),
                Refused("BAD_REQUEST", "no"),
                Refused("INTERNAL", "a bug", outcome_known=False),
            ]
        )
        client = await asked.client((methods.GET_RECORD, lambda _: next(answers)))
        begin = asyncio.get_running_loop().time()
        assert (await client.admin.get_record("t", 0, 0)).value == b"found"
        assert 5.0 <= asyncio.get_running_loop().time() - begin < 5.2
        for hopeless in (errors.InvalidRequest, errors.InternalError):
            with pytest.raises(hopeless):
                await client.admin.get_record("t", 0, 0)
        assert len(asked.requests) == 5

    in_process(scenario)


def test_a_call_that_gets_no_answer_at_last_tells_the_one_before() -> None:
    """The last attempt may have too little time left, on a node that is well."""

    async def scenario(harness: Harness) -> None:
        answers = iter([Refused("NO_LEADER", "of the controller", retriable=True)])
        client = await Asked(harness).client(
            (methods.GET_RECORD, lambda _: next(answers, None) or asyncio.sleep(60.0))
        )
        client.admin.timeout_ms = 3000
        with pytest.raises(errors.RequestTimeout, match="it was NO_LEADER: of the controller"):
            await client.admin.get_record("t", 0, 0)

    in_process(scenario)
