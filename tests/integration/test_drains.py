"""Drains the AMQP, OpenWire, STOMP and SQS ports of one cluster into another."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from urllib.parse import quote
from uuid import uuid4

import pika
import pytest
import pytest_asyncio

from node.local_cluster import LocalCluster
from node.protocols.amqp.vhosts import namespace_of
from quorumq import connect
from quorumq.errors import InvalidRequest
from quorumq.v1.mirrors_pb2 import MIRROR_STATE_DRAINING
from tests.activemq.stomp.peer import peers
from tests.integration import drains
from tests.integration.command import quorumq
from tests.integration.sqs_calls import SqsCalls

PORTS = {"amqp": True, "activemq": True, "sqs": True, "http": True}
SCHEMES = ("amqp", "openwire", "stomp", "sqs")
pytestmark = pytest.mark.longer


@asynccontextmanager
async def running(**options):
    async with (
        LocalCluster(1, **PORTS, **options) as cluster,
        await connect(cluster.servers, **cluster.client_options) as client,
    ):
        cluster.node, cluster.client = cluster.nodes[1], client
        yield cluster


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def old():
    async with running() as cluster:
        yield cluster


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def new():
    async with running() as cluster:
        yield cluster


@pytest.fixture
def name():
    return f"t{uuid4().hex[:12]}"


def create(new, old, scheme, name, queues="", **settings):
    options = {
        "amqp": {"management": old.node.http_url},
        "sqs": {},
    }.get(scheme, {"queues": queues or name})
    source = f"{scheme}://{old.node.settings[f'{scheme}_listen']}"
    settings = {"pattern": name, "drain": True, "options": options} | settings
    return new.client.mirrors.create_mirror(name, source, **settings)


def fill(cluster, queue, bodies, **arguments):
    with drains.amqp_channel(cluster.node.amqp_url) as channel:
        channel.queue_declare(queue, durable=True, arguments=arguments)
        for body in bodies:
            channel.basic_publish("", queue, body)


def bodies(cluster, queue, wanted=None):
    return [one[3] for one in drains.amqp_messages(cluster.node.amqp_url, queue, wanted)]


def numbered(count, size=4):
    return [b"%0*d" % (size, number) for number in range(count)]


async def test_amqp_messages_keep_their_properties_and_the_topology_follows(old, new, name):
    properties = pika.BasicProperties(
        *("text/plain", "gzip", {"n": 2**40, "raw": b"\xff", "nested": {"list": [1, "a"]}}, 2, 3),
        *("correlation", "replies", "600000", "the same id", 1_700_000_000, "kind", "guest", "app"),
    )
    with drains.amqp_channel(old.node.amqp_url) as channel:
        channel.exchange_declare(name, "topic", durable=True)
        for queue in (name, f"{name}-auto", f"other-{name[1:]}"):
            channel.queue_declare(queue, durable=True, auto_delete=queue.endswith("auto"))
            channel.queue_bind(queue, name, "a.*")
        channel.queue_declare(f"{name}-log", durable=True, arguments={"x-queue-type": "stream"})
        channel.queue_bind(f"{name}-log", name, "a.*")
        for body in (b"", b"same", b"same", bytes(300_000)):
            channel.basic_publish(name, "a.b", body, properties)

    plan = (await create(new, old, "amqp", name, drain=False, dry_run=True)).plan
    found = {(item.kind, item.name): item for item in plan}
    assert found["queue", name].detail == "4 messages"
    assert "auto-delete" in found["queue", f"{name}-auto"].obstacle
    assert {("exchange", name), ("binding", f"{name} -> {name} (a.*)")} <= found.keys()
    assert not await new.client.routing.list_queues(names=[name])

    await create(new, old, "amqp", name, target_namespace="moved")
    await drains.reaches(new.client, name, 4, "moved")
    fill(old, f"{name}-late", [b"late"])
    await drains.promote(new.client, name)

    url = f"amqp://{new.node.amqp_endpoint}"
    expected = drains.amqp_messages(old.node.amqp_url, f"other-{name[1:]}")
    assert len(expected) == 4
    assert drains.amqp_messages(f"{url}/moved", name) == expected
    assert await drains.length(new.client, f"{name}-late", "moved") == 1
    assert [await drains.length(old.client, one) for one in (name, f"{name}-auto")] == [0, 4]
    with drains.amqp_channel(f"{url}/moved") as channel:
        channel.basic_publish(name, "a.c", b"routed", mandatory=True)
    assert await drains.length(new.client, f"{name}-log", "moved") == 1


@pytest.mark.parametrize("scheme", ["openwire", "stomp"])
async def test_jms_messages_keep_their_headers(old, new, name, scheme):
    headers = {"JMSXGroupID": "g", "correlation-id": "c", "type": "t", "reply-to": "/queue/r"}
    headers |= {"priority": "7", "expires": "4000000000000", "odd:name": "line\nbreak"}
    with peers([old.node.stomp_endpoint]) as connect_peer:
        connect_peer().send(f"/queue/{name}", "first", "", "\0 ünï 🙂", **headers)
    expected = drains.stomp_messages(old.node.stomp_endpoint, name)

    (item,) = (await create(new, old, scheme, name, dry_run=True)).plan
    assert (item.detail, item.obstacle) == ("3 messages", "")
    await create(new, old, scheme, name)
    await drains.promote(new.client, name)

    assert drains.stomp_messages(new.node.stomp_endpoint, name) == expected
    assert await drains.length(old.client, name) == 0


@pytest.mark.exhaustive
@pytest.mark.parametrize("scheme", ["openwire", "stomp"])
async def test_a_repeated_id_of_another_protocol_is_no_duplicate(old, new, name, scheme):
    with drains.amqp_channel(old.node.amqp_url) as channel:
        channel.queue_declare(name, durable=True)
        for body in numbered(3):
            channel.basic_publish("", name, body, pika.BasicProperties(message_id="x", timestamp=1))
    await create(new, old, scheme, name)
    await drains.promote(new.client, name)
    assert await drains.length(new.client, name) == 3


async def test_sqs_messages_keep_their_ids_groups_and_attributes(old, new, name):
    source, target, queue = SqsCalls(old.node.sqs_url), SqsCalls(new.node.sqs_url), f"{name}.fifo"
    dead = f"dead-{name[1:]}.fifo"
    await source.call("CreateQueue", QueueName=dead, Attributes={"FifoQueue": "true"})
    arn = await source.on_queue(dead, "GetQueueAttributes", AttributeNames=["QueueArn"])
    policy = f'{{"deadLetterTargetArn":"{arn["Attributes"]["QueueArn"]}","maxReceiveCount":9}}'
    settings = {"FifoQueue": "true", "VisibilityTimeout": "77", "RedrivePolicy": policy}
    await source.call("CreateQueue", QueueName=queue, Attributes=settings)
    attributes = {
        "n": {"DataType": "Number.int", "StringValue": "007"},
        "b": {"DataType": "Binary", "BinaryValue": "AP8="},
    }
    sent = []
    for number in range(25):
        ids = {"MessageGroupId": f"g{number % 2}", "MessageDeduplicationId": f"d{number}"}
        message = {"MessageBody": f"ü{number}", "MessageAttributes": attributes, **ids}
        result = await source.on_queue(queue, "SendMessage", **message)
        sent.append(message | {"MessageId": result["MessageId"]})

    (item,) = (await create(new, old, "sqs", name, dry_run=True)).plan
    assert item.detail == "25 messages"
    await create(new, old, "sqs", name)
    await drains.promote(new.client, name)

    copied = await target.on_queue(queue, "GetQueueAttributes", AttributeNames=list(settings))
    assert copied["Attributes"] == settings
    received, everything = [], {"AttributeNames": ["All"], "MessageAttributeNames": ["All"]}
    while page := await target.on_queue(
        queue, "ReceiveMessage", MaxNumberOfMessages=10, **everything
    ):
        for one in page["Messages"]:
            fields = one | one["Attributes"] | {"MessageBody": one["Body"]}
            received.append({key: fields[key] for key in sent[0]})
            await target.on_queue(queue, "DeleteMessage", ReceiptHandle=one["ReceiptHandle"])
    for group in ("g0", "g1"):
        ours, theirs = (
            [m for m in some if m["MessageGroupId"] == group] for some in (received, sent)
        )
        assert ours == theirs
    assert await drains.length(old.client, queue) == 0


@pytest.mark.parametrize(
    "limit",
    [
        {"x-max-length": 7},
        pytest.param({"x-max-length-bytes": 30}, marks=pytest.mark.exhaustive),
        pytest.param(
            {"x-max-length-bytes": 30, "x-overflow": "reject-publish"}, marks=pytest.mark.exhaustive
        ),
        pytest.param(
            {"x-max-length": 7, "x-overflow": "reject-publish-dlx"}, marks=pytest.mark.exhaustive
        ),
    ],
    ids=["drop-count", "drop-bytes", "reject-bytes", "dead-letter"],
)
async def test_a_full_queue_drops_and_reorders_nothing(old, new, name, limit):
    fill(old, name, numbered(20))
    fill(new, dead := f"dead-{name[1:]}", [])
    fill(
        new, name, [], **limit, **{"x-dead-letter-exchange": "", "x-dead-letter-routing-key": dead}
    )
    await create(new, old, "amqp", name)
    await new.client.mirrors.promote_mirror(name)

    mirror = await drains.problem(new.client, name, "is full")
    assert (mirror.state, await drains.length(new.client, name)) == (MIRROR_STATE_DRAINING, 7)
    assert 13 <= mirror.lag_records <= 20
    await drains.mirror_when(new.client, name, lambda one: one.lag_ms > 0)
    assert await asyncio.to_thread(bodies, new, name, 20) == numbered(20)
    assert [await drains.length(new.client, one) for one in (name, dead)] == [0, 0]
    await new.client.mirrors.resume_mirror(name)
    await new.client.mirrors.delete_mirror(name)


@pytest.mark.parametrize(
    "scope", ["queue", pytest.param("messageGroup", marks=pytest.mark.exhaustive)]
)
async def test_sqs_messages_keep_their_deduplication_and_dead_letter_source(old, new, name, scope):
    source, target = SqsCalls(old.node.sqs_url), SqsCalls(new.node.sqs_url)
    queue, dead = f"{name}.fifo", f"{name}-dead.fifo"
    fifo = {"FifoQueue": "true", "DeduplicationScope": scope}
    await source.call("CreateQueue", QueueName=dead, Attributes=fifo)
    described = await source.on_queue(dead, "GetQueueAttributes", AttributeNames=["QueueArn"])
    arn = described["Attributes"]["QueueArn"]
    policy = f'{{"deadLetterTargetArn":"{arn}","maxReceiveCount":1}}'
    await source.call("CreateQueue", QueueName=queue, Attributes=fifo | {"RedrivePolicy": policy})

    async def send(sqs, body):
        ids = {"MessageGroupId": "g", "MessageDeduplicationId": body}
        await sqs.on_queue(queue, "SendMessage", MessageBody=body, **ids)

    await send(source, "failed")
    await source.on_queue(queue, "ReceiveMessage", VisibilityTimeout=1, WaitTimeSeconds=5)
    await drains.reaches(old.client, dead, 1)
    await send(source, "repeated")
    await create(new, old, "sqs", name)
    await drains.promote(new.client, name)
    for body in "repeated", "new":
        await send(target, body)
    listed = await quorumq(new, "dlq", "list", dead)
    assert "given up before the move" in listed.out, listed
    await target.call("StartMessageMoveTask", SourceArn=arn)
    await drains.reaches(new.client, queue, 3)
    page = await target.on_queue(queue, "ReceiveMessage", MaxNumberOfMessages=10)
    assert [one["Body"] for one in page["Messages"]] == ["repeated", "new", "failed"]


async def test_a_single_active_consumer_that_times_out_causes_no_duplicate(old, new, name):
    fill(old, name, numbered(6), **{"x-single-active-consumer": True})
    await old.client.policies.set_policy(name, name, ack_timeout_ms=1_000)
    await new.client.policies.set_policy(name, name, is_operator=True, length_max=2)
    await create(new, old, "amqp", name)
    await drains.reaches(new.client, name, 2)

    async def has_timed_out():
        return (await old.client.routing.get_queue(name)).ready_messages == 4

    await drains.eventually(has_timed_out)
    await new.client.policies.delete_policy(name, is_operator=True)
    await drains.reaches(new.client, name, 6)
    await drains.promote(new.client, name)
    assert bodies(new, name) == numbered(6)


async def test_the_command_asks_before_a_ttl_or_an_expiry_gets_the_only_copy(old, new, name):
    fill(old, name, numbered(5), **{"x-expires": 600_000, "x-message-ttl": 600_000})
    await new.client.policies.set_policy(name, name, message_ttl_ms=300_000)
    creation = "mirror", "create", name, "--from", f"amqp://{old.node.amqp_endpoint}", "--drain"
    creation += "--pattern", name, "--option", f"management={old.node.http_url}"
    refused = await quorumq(new, *creation)
    assert "this drain deletes 5 messages" in refused.err
    assert "needs --yes" in refused.err
    assert (await quorumq(new, *creation, "--yes")).code == 0
    await drains.reaches(new.client, name, 5)
    estimate = await quorumq(new, "mirror", "promote", name, "--dry-run")
    assert "deletes 5 messages and lets 1 unused queue expire" in estimate.out
    await new.client.mirrors.delete_mirror(name)


async def test_a_delay_queue_waits_until_its_target_exists_here(old, new, name):
    route = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": f"work-{name[1:]}"}
    fill(old, name, numbered(5), **route, **{"x-message-ttl": 600_000})
    await create(new, old, "amqp", name)
    await drains.problem(new.client, name, "dead letters could not leave their queue")
    assert await drains.length(old.client, name) == 5
    fill(new, route["x-dead-letter-routing-key"], [])
    await drains.reaches(new.client, name, 5)
    await new.client.mirrors.delete_mirror(name)


async def test_an_oversized_message_stays_at_the_source_with_its_successors(old, new, name):
    sent = [*numbered(5), bytes(5_000), *numbered(5)]
    fill(old, name, sent)
    fill(new, name, [])
    await new.client.admin.alter_topic(name, record_bytes_max=1_000)
    await create(new, old, "amqp", name)

    await drains.problem(new.client, name, "stays at the source")

    async def is_divided():  # The source does not confirm acknowledgements.
        return [await drains.length(one.client, name) for one in (new, old)] == [5, 6]

    await drains.eventually(is_divided)
    await new.client.admin.alter_topic(name, record_bytes_max=10_000)
    await new.client.mirrors.resume_mirror(name)
    await drains.reaches(new.client, name, len(sent))
    assert bodies(new, name) == sent
    await new.client.mirrors.delete_mirror(name)


@pytest.mark.exhaustive
async def test_pauses_and_a_rate_limit_cause_no_duplicates(old, new, name):
    sent = numbered(10_000, 100)
    sent[5_000] = bytes(12 << 20)
    with pika.BlockingConnection(pika.URLParameters(old.node.amqp_url)) as connection:
        channel = connection.channel()
        channel.queue_declare(name, durable=True)
        for body in sent:
            channel.basic_publish("", name, body)
    await drains.reaches(old.client, name, len(sent))
    await create(new, old, "amqp", name, bytes_per_s=100)
    await drains.reaches(new.client, name, 1)
    mirror = await drains.mirror_when(new.client, name, lambda one: one.lag_records < len(sent))
    assert mirror.lag_records >= len(sent) - 30
    await new.client.mirrors.alter_mirror(name, bytes_per_s=0)
    for _ in range(5):
        await new.client.mirrors.pause_mirror(name)
        await new.client.mirrors.resume_mirror(name)
        wanted = min(len(sent), await drains.length(new.client, name) + 1)
        await drains.reaches(new.client, name, wanted)
    await drains.promote(new.client, name)
    assert bodies(new, name) == sent


@pytest.mark.exhaustive
async def test_a_queue_with_consumers_is_left_to_them(old, new, name):
    fill(old, name, [])
    with drains.amqp_channel(old.node.amqp_url) as channel:
        channel.basic_consume(name, lambda *_: None)
        await create(new, old, "amqp", name)
        await drains.problem(new.client, name, "other consumers")
    fill(old, name, [b"a"])
    await drains.reaches(new.client, name, 1)
    await drains.mirror_when(new.client, name, lambda mirror: not mirror.problems)
    await new.client.mirrors.delete_mirror(name)


@pytest.mark.parametrize("scheme", SCHEMES)
async def test_a_mistaken_mirror_is_refused(old, new, name, scheme):
    with pytest.raises(InvalidRequest, match="drain"):
        await create(new, old, scheme, name, drain=False)
    with pytest.raises(InvalidRequest, match="this source knows"):
        await create(new, old, scheme, name, options={"typo": "1"})
    with pytest.raises(InvalidRequest, match="cannot drain itself"):
        await create(new, new, scheme, name)


@pytest.mark.exhaustive
async def test_all_sources_work_with_tls_and_logins(name):
    async with running(secure=True) as old, running(secure=True) as new:
        security = old.client.security
        await security.create_user("mover", password="a long secret")
        await security.grant("mover", "admin", topic="*/*")
        await security.grant("mover", "admin", cluster=True)
        key = await security.create_token("mover", access_key=True)
        for scheme in SCHEMES:
            queue = f"{name}-{scheme}"
            await old.client.routing.declare_queue(queue)
            await old.client.routing.publish("", b"text", routing_key=queue)
            user, secret = "mover", "a long secret"
            if scheme == "sqs":
                user, secret = key.token.token_id, key.secret
            login = {"tls": True, "user": user, "ca_pem": old.tls.ca_file.read_text()}
            with pytest.raises(InvalidRequest, match="cannot be mirrored") as refusal:
                await create(new, old, scheme, queue, **login, password="a wrong secret")
            assert "a wrong secret" not in str(refusal.value)
            with pytest.raises(InvalidRequest, match="certificate"):
                await create(new, old, scheme, queue, **login | {"ca_pem": ""}, password=secret)
            await create(new, old, scheme, queue, **login, password=secret)
            await drains.reaches(new.client, queue, 1)
        assert "a long secret" not in new.node.last_words()


@pytest.mark.exhaustive
async def test_the_runbook_for_sqs_survives_a_kill_on_each_side(new, name, tmp_path):
    async with running(secure=True) as old:
        await old.client.security.create_user("mover")
        await old.client.security.grant("mover", "admin", topic="*/*")
        key = await old.client.security.create_token("mover", access_key=True)
        (password := tmp_path / "password").write_text(key.secret)
        replacements = {
            "sqs.eu-west-1.amazonaws.com": old.node.settings["sqs_listen"],
            "--source-tls": f"--source-tls --source-ca-file {old.tls.ca_file}",
            "AKIAEXAMPLE": key.token.token_id,
        }
        dry_run, create_mirror, status, promote = drains.runbook(new, "SQS", password, replacements)
        await old.client.routing.declare_queue(name)
        for body in (sent := numbered(200)):
            await old.client.routing.publish("", body, routing_key=name)

        assert "200 messages" in await dry_run()
        await create_mirror("--rate", "2KB")
        for cluster in (new, old):
            await drains.grows(new.client, [name])
            cluster.kill(1)
            await cluster.restart(1)
        assert name in await status()
        await new.client.mirrors.alter_mirror("sqs", bytes_per_s=0)
        await promote()
        assert sorted(bodies(new, name)) == sent
        assert await drains.length(old.client, name) == 0


@pytest.mark.parametrize("prefix", ["", "/"])
async def test_a_virtual_host_is_drained_to_where_its_clients_look(old, new, name, prefix):
    path = quote(prefix + name, safe="")
    await old.client.routing.declare_queue(name, namespace=namespace_of(prefix + name))
    with drains.amqp_channel(f"amqp://{old.node.amqp_endpoint}/{path}") as channel:
        channel.basic_publish("", name, b"job")
    source = f"amqp://{old.node.amqp_endpoint}/{path}"
    options = {"management": old.node.http_url}
    await new.client.mirrors.create_mirror(name, source, drain=True, options=options)
    await drains.promote(new.client, name)
    assert not await new.client.routing.list_queues(names=[name], namespace="default")
    (message,) = drains.amqp_messages(f"amqp://{new.node.amqp_endpoint}/{path}", name)
    assert message[3] == b"job"
