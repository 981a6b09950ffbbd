"""Checks ACL matching, and the paths on which a request could reach a resource indirectly."""

import pytest
import zstandard

from node.api.auth.options import AuthMode
from node.api.context import RequestContext
from node.base.rpc.produce_request import ReceivedProduce
from node.v1 import wire_pb2 as wire
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from quorumq.v1 import security_pb2 as security
from quorumq.v1.records_pb2 import CODEC_ZSTD, Header, Record, RecordBatch, RecordList
from tests.simulation.api.secured import QUEUE, TOPIC, batch, refused, root, secured
from tests.simulation.api.subscriber import subscribe

DENIED = "PERMISSION_DENIED"


def pull(**fields):
    return pb.PullRequest(**{**QUEUE, "request_id": "1", "wait_ms": 500, **fields})


def identity(opened, **fields):
    return {"producer": {"producer_id": opened.producer_id, "epoch": opened.epoch, **fields}}


@pytest.mark.exhaustive
@secured
async def test_patterns_match_topics_prefixes_and_namespaces(s):
    topics = (TOPIC, "shop/jobs2", "shop/mail", "shopping/jobs", "jobs")
    for topic in topics[1:]:
        await s.topic(topic)
    expected = {
        "produce shop/jobs": topics[:1],
        "produce shop/jobs*": topics[:2],
        "produce shop/*": topics[:3],
        "produce *": topics[4:],
        "produce */*": topics,
        "admin shop/mail": topics[2:3],
        "admin cluster": topics,
        "admin shop/jobs queue": (),
        "consume */*": (),
        "describe cluster": (),
    }
    for number, (right, allowed) in enumerate(expected.items()):
        who = await s.user(f"user{number}", right)
        for topic in topics:
            if topic in allowed:
                await s.api.publish(batch(topic), who())
            else:
                with refused(DENIED, f"user{number} lacks the right 'produce' on topic .*{topic}"):
                    await s.api.publish(batch(topic), who())


@pytest.mark.longer
@secured
async def test_a_subscription_right_opens_nothing_else_of_the_topic(s):
    worker = await s.user("worker", "consume shop/jobs queue")
    await s.api.publish(batch(), root())
    assert len((await s.api.receive(pull(), worker())).deliveries) == 1
    metadata = await s.api.admin.get_metadata(admin.GetMetadataRequest(topics=[TOPIC]), worker())
    assert metadata.topics[0].partition_count == 1
    with refused(DENIED):
        await s.api.receive(pull(subscription="other"), worker())
    with refused(DENIED):
        await anext(s.api.fetch(pb.ReadRequest(topic=TOPIC), worker()))
    with refused(DENIED):
        await s.api.admin.get_record(admin.GetRecordRequest(topic=TOPIC), worker())
    describe = admin.DescribeSubscriptionRequest(topic=TOPIC, name="other")
    other = (await s.api.admin.describe_subscription(describe, root())).subscription
    with refused("TOPIC_REPLACED"):
        await s.api.receive(pull(subscription_id=other.subscription_id), worker())


@pytest.mark.longer
@secured
async def test_a_denial_does_not_tell_whether_the_topic_exists(s):
    nobody = await s.user("nobody")
    for topic in (TOPIC, "shop/missing"):
        with refused(DENIED):
            await s.api.admin.get_metadata(admin.GetMetadataRequest(topics=[topic]), nobody())


@pytest.mark.longer
@secured
async def test_forwarded_batches_are_authorized_by_the_node_that_receives_them(s):
    nobody, sender = await s.user("nobody"), await s.user("sender", "produce shop/jobs")
    for node in s.cluster.nodes.values():
        await node.services.api.publish(batch(), sender())
        with refused(DENIED):
            await node.services.api.publish(batch(), nobody())
    async with s.produce_stream(nobody) as (requests, responses, _):
        requests.put_nowait(batch()._replace(leader_term=1))  # Only nodes may set this.
        assert "lacks the right" in (await responses.get()).produced.error.message


@pytest.mark.longer
@secured
async def test_listings_show_only_what_the_caller_may_describe(s):
    for topic in ("shop/a", "shop/b", "shop/dead", "zoo/a"):
        await s.topic(topic, "queue")
    user = await s.user("user", "produce shop/b", "consume shop/jobs other")
    page = await s.api.admin.list_topics(admin.ListTopicsRequest(page_size=1), user())
    rest = admin.ListTopicsRequest(page_size=1, page_token=page.next_page_token)
    last = await s.api.admin.list_topics(rest, user())
    assert [topic.name for topic in (*page.topics, *last.topics)] == ["shop/b", TOPIC]
    assert not last.next_page_token
    listed = await s.api.admin.list_subscriptions(admin.ListSubscriptionsRequest(), user())
    names = [(one.topic, one.name) for one in listed.subscriptions]
    assert names == [("shop/b", "queue"), (TOPIC, "other")]
    started = {
        topic: await s.api.admin.redrive(admin.RedriveRequest(dead_letter_topic=topic), root())
        for topic in ("shop/b", "shop/dead")
    }
    operations = await s.api.admin.list_operations(admin.ListOperationsRequest(), user())
    assert [operation.topic for operation in operations.operations] == ["shop/b"]
    own, foreign = (
        admin.GetOperationRequest(operation_id=one.operation.operation_id)
        for one in started.values()
    )
    await s.api.admin.get_operation(own, user())
    with refused(DENIED, "on the cluster"):
        await s.api.admin.get_operation(foreign, user())


@pytest.mark.longer
@secured
async def test_a_dead_letter_target_needs_produce(s):
    owner = await s.user("owner", "admin shop/jobs")
    config = {"kind": admin.SUBSCRIPTION_KIND_QUEUE, "dead_letter_topic": "bank/ledger"}
    create = admin.CreateSubscriptionRequest(topic=TOPIC, name="new", config=config)
    alter = admin.AlterSubscriptionRequest(topic=TOPIC, name="queue", config=config)
    with refused(DENIED, "'produce' on topic bank/ledger"):
        await s.api.admin.create_subscription(create, owner())
    with refused(DENIED, "'produce' on topic bank/ledger"):
        await s.api.admin.alter_subscription(alter, owner())
    await s.grant("owner", "produce bank/ledger")
    created = await s.api.admin.create_subscription(create, owner())
    assert created.subscription.config.dead_letter_topic == "bank/ledger"


@pytest.mark.longer
@secured
async def test_a_redrive_needs_rights_on_both_ends(s):
    await s.topic("shop/dead")
    owner = await s.user("owner", "admin shop/dead")
    source = {"source_topic": TOPIC, "source_subscription": "queue"}

    def redrive(**fields):
        request = admin.RedriveRequest(dead_letter_topic="shop/dead", **fields)
        return s.api.admin.redrive(request, owner())

    with refused(DENIED, "subscription queue of topic shop/jobs"):
        await redrive(**source)
    await s.grant("owner", "admin shop/jobs queue")
    with refused(DENIED, "the cluster"):
        await redrive()
    with refused(DENIED, "on topic shop/jobs"):
        await redrive(source_topic=TOPIC)
    counting = await redrive(dry_run=True)
    cancel = admin.CancelOperationRequest(operation_id=counting.operation.operation_id)
    await s.api.admin.cancel_operation(cancel, owner())
    assert (await redrive(**source)).operation.topic == "shop/dead"


@pytest.mark.longer
@secured
async def test_a_move_needs_the_right_to_produce_wherever_records_may_go(s):
    await s.topic("shop/dead", "review")
    await s.topic("shop/slow", "queue")
    config = {"kind": admin.SUBSCRIPTION_KIND_QUEUE, "dead_letter_topic": "shop/dead"}
    request = admin.CreateSubscriptionRequest(topic=TOPIC, name="failing", config=config)
    await s.api.admin.create_subscription(request, root())
    owner = await s.user("owner", "admin shop/dead")
    elsewhere = {"destination_topic": "shop/slow", "destination_subscription": "queue"}
    for topic, fields in ((TOPIC, {}), ("shop/slow", elsewhere)):
        wanted = {"dead_letter_topic": "shop/dead", "subscription": "review", **fields}
        named = f"topic {topic}" if fields else "a source of shop/dead"
        with refused(DENIED, f"'produce' on {named}"):
            await s.api.admin.redrive(admin.RedriveRequest(**wanted), owner())
        await s.grant("owner", f"produce {topic}")
        started = await s.api.admin.redrive(admin.RedriveRequest(**wanted), owner())
        cancel = admin.CancelOperationRequest(operation_id=started.operation.operation_id)
        await s.api.admin.cancel_operation(cancel, owner())


@pytest.mark.longer
@secured
async def test_a_reply_topic_must_be_open_to_the_requester(s):
    await s.topic("bank/ledger")
    user = await s.user("user", "produce shop/jobs")
    headers = [Header(name="reply-to", value=b"bank/ledger")]
    body = RecordList(records=[Record(headers=headers)]).SerializeToString()
    packed = RecordBatch(
        record_count=1,
        codec=CODEC_ZSTD,
        compressed=zstandard.compress(body),
        uncompressed_bytes=len(body),
    )
    compressed = ReceivedProduce(wire.ProduceRequest(topic=TOPIC), packed.SerializeToString())
    for request in (batch(headers=headers), compressed):
        with refused(DENIED, "bank/ledger, named in reply-to"):
            await s.api.publish(request, user())
    await s.api.publish(batch(headers=[Header(name="reply-to", value=b"a@example.org")]), user())
    await s.grant("user", "consume bank/ledger")
    await s.api.publish(compressed, user())
    async with s.produce_stream(user) as (requests, responses, _):
        requests.put_nowait(batch()._replace(batch=b"\xffreply-to"))
        requests.put_nowait(batch())
        answers = [(await responses.get()).produced for _ in range(2)]
        assert [answer.HasField("error") for answer in answers] == [True, False]


@pytest.mark.longer
@secured
async def test_a_receipt_is_authorized_as_its_subscription(s):
    worker = await s.user("worker", "consume shop/jobs queue")
    other = await s.user("other", "consume shop/jobs other")
    await s.api.publish(batch(), root())
    (delivery,) = (await s.api.receive(pull(), worker())).deliveries
    settlements = [pb.Settlement(receipts=delivery.receipts, ack={})]
    with refused(DENIED) as caught:
        await s.api.settle(pb.AckRequest(settlements=settlements), other())
    assert TOPIC not in str(caught.value)
    disguised = pb.AckRequest(topic=TOPIC, subscription="other", settlements=settlements)
    with refused("BAD_REQUEST", "another subscription"):
        await s.api.settle(disguised, other())
    (result,) = (await s.api.settle(pb.AckRequest(settlements=settlements), worker())).results
    assert result.outcome == pb.SETTLEMENT_OUTCOME_SETTLED


@pytest.mark.longer
@secured
async def test_a_session_belongs_to_its_principal(s):
    alice, bob = [await s.user(name, "consume shop/jobs") for name in ("alice", "bob")]
    await s.api.publish(batch(), root())
    first = await s.api.receive(pull(session_id="mine"), alice())
    for session_id in ("mine", first.session_id):
        again = await s.manage.receive(pull(session_id=session_id), alice())
        assert again.deliveries[0].lease_id == first.deliveries[0].lease_id
    assert not (await s.api.receive(pull(session_id="mine"), bob())).deliveries
    with refused(DENIED, "another principal"):
        await s.api.receive(pull(session_id=first.session_id), bob())
    async with subscribe(s.api, pb.OpenSession(**QUEUE, window_records=1), alice()) as subscriber:
        takeover = pb.OpenSession(**QUEUE, session_id=subscriber.opened.session_id)
        with refused(DENIED, "another principal"):
            async with subscribe(s.api, takeover, bob()):
                pass


@pytest.mark.longer
@secured
async def test_an_unnamed_producer_belongs_to_its_principal(s):
    alice, bob = [await s.user(name, "produce shop/jobs") for name in ("alice", "bob")]
    request = pb.OpenProducerRequest(topics=[TOPIC])
    hers, his = [await s.manage.open_producer(request, who()) for who in (alice, bob)]
    for epoch, reason in ((hers.epoch, DENIED), (his.epoch, DENIED), (1, "PRODUCER_EXPIRED")):
        with refused(reason):
            await s.api.publish(batch(**identity(hers, epoch=epoch)), bob())
    stored = [await s.api.publish(batch(**identity(hers)), alice()) for _ in range(2)]
    assert [(one.base_offset, one.duplicate) for one in stored] == [(0, False), (0, True)]


@pytest.mark.longer
@secured
async def test_a_producer_name_belongs_to_its_first_principal(s):
    alice, bob = [await s.user(name, "produce shop/jobs") for name in ("alice", "bob")]

    def open_as(who, name="shop/till"):
        return s.api.open_producer(pb.OpenProducerRequest(name=name, topics=[TOPIC]), who())

    hers = await open_as(alice)
    with refused(DENIED, "belongs to another principal"):
        await open_as(bob)
    with refused(DENIED):
        await s.api.publish(batch(**identity(hers)), bob())
    with refused(DENIED):
        await s.api.publish(batch(**identity(hers, epoch=hers.epoch + 1)), alice())
    with refused(DENIED, "not in the namespace"):
        await open_as(bob, "bank/importer")
    await s.api.publish(batch(**identity(hers)), alice())
    await open_as(root)
    with refused(DENIED):
        await open_as(bob)
    await s.grant("bob", "admin shop/till")
    assert (await open_as(bob)).partitions[0].last_sequence == 0
    with refused(DENIED):
        await open_as(alice)
    await s.manage.security.delete_user(security.DeleteUserRequest(name="bob"), root())
    assert (await open_as(alice)).producer_id == hers.producer_id


@secured
async def test_a_token_cannot_extend_its_own_life_or_rights(s):
    user, _ = await s.user("user", "admin */*"), await s.user("other")
    api = s.api.security
    for call, request in (
        (api.create_token, security.CreateTokenRequest()),
        (api.alter_user, security.AlterUserRequest(name="user", password="a new password")),
        (api.list_tokens, security.ListTokensRequest(user="other")),
        (api.revoke_token, security.RevokeTokenRequest(token_id=s.tokens["other"].token.token_id)),
        (api.grant_access, security.GrantAccessRequest()),
    ):
        with refused(DENIED, "'admin' on the cluster"):
            await call(request, user())
    (own,) = (await api.list_tokens(security.ListTokensRequest(), user())).tokens
    await api.revoke_token(security.RevokeTokenRequest(token_id=own.token_id), user())
    with refused("UNAUTHENTICATED"):
        await api.who_am_i(security.WhoAmIRequest(), user())


@secured(auth=AuthMode.PERMISSIVE)
async def test_permissive_mode_restricts_only_callers_with_credentials(s):
    nobody, sender = await s.user("nobody"), await s.user("sender", "produce shop/jobs")
    opened = await s.api.open_producer(pb.OpenProducerRequest(topics=[TOPIC]), RequestContext())
    await s.api.publish(batch(), RequestContext())
    await s.api.publish(batch(**identity(opened)), sender())
    with refused(DENIED):
        await s.api.publish(batch(), nobody())
    assert s.cluster.nodes[2].broker.counters.anonymous_requests == 2


@pytest.mark.longer
@pytest.mark.parametrize(
    "right",
    ["produce shop/jobs queue", "consume sh*p/x", "consume shop*/x", "admin cluster queue"],
)
@secured
async def test_a_meaningless_entry_is_rejected(s, *, right):
    with refused("BAD_REQUEST"):
        await s.user("user", "describe cluster", right)
    assert not (await s.api.security.list_acls(security.ListAclsRequest(), root())).entries


@pytest.mark.longer
@secured
async def test_activating_a_copy_needs_more_than_altering_it(s):
    nobody = await s.user("nobody")
    owner = await s.user("owner", "admin shop/jobs")
    chief = await s.user("chief", "admin cluster")
    for activate, lacking, allowed in (False, nobody, owner), (True, owner, chief):
        request = admin.AlterTopicRequest(name=TOPIC, activate=activate)
        with refused(DENIED):
            await s.api.admin.alter_topic(request, lacking())
        await s.api.admin.alter_topic(request, allowed())
