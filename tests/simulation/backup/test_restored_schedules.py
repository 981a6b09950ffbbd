"""A restored schedule continues, and leaves no gap behind the records of the backup."""

import asyncio
import itertools

import pytest

from node.api.context import RequestContext
from node.api.exchanges.publishing import RoutedMessage
from node.api.queues.ledger import NO_INPUTS
from node.cli.backup.calls import BackupCalls
from node.cli.backup.commit_hold import CommitHold
from node.store.metadata.objects.model import SCHEDULE_KIND
from node.v1.backup_pb2 import ExportCatalogRequest
from quorumq.v1 import schedules_pb2 as pb
from quorumq.v1.records_pb2 import Record
from tests.simulation.backup.harness import drain, is_capture, is_release, once, with_backups
from tests.simulation.schedules.harness import finished, numbers


@pytest.mark.longer
@with_backups
async def test_occurrences_during_a_backup_are_not_lost(scene):
    await scene.client.routing.declare_queue("q")
    create = scene.client.schedules.create_schedule
    await create(b"", queue="q", schedule_id="long", period_ms=1_000, repeat=11)
    await create(b"", queue="q", schedule_id="short", delay_ms=4_000)
    await asyncio.sleep(2.5)
    await scene.create(once(is_release, lambda: asyncio.sleep(3)))
    assert not scene.left_out
    async with scene.restored() as client:
        await finished(client)
        assert set(await numbers(client, "q", "long")) == set(range(1, 13))
        assert (await numbers(client, "q", "long"))[:4] == [1, 2, 3, 4]
        assert set(await numbers(client, "q", "short")) == {1}


class SchedulingTransaction:
    """Sends messages and creates schedules for the queue `q` as the JMS adapter does, but never
    concludes the schedules itself, as if its node had failed after the commit."""

    def __init__(self, scene, *, messages, delay_ms=3_600_000):
        self.api = scene.cluster.nodes[1].services.api
        self.messages, self.delay_ms = messages, delay_ms
        self.session = self.api.transactions.new_creating_session()
        self.task = None

    async def schedule(self):
        timing = {"delay_ms": self.delay_ms}
        request = pb.CreateScheduleRequest(queue="q", record={"value": b"later"}, timing=timing)
        pending = self.api.schedules.pending(self.session)
        await pending._store_all([request], lambda call: call(RequestContext()))

    async def commit(self):
        publisher = await self.api.routing.open_publisher(RequestContext())
        route = await publisher.resolve("", ("q",), tuple)
        messages = [RoutedMessage(route, Record(value=b"now").SerializeToString())] * self.messages
        commit = self.api.transactions.commit_buffered
        await commit(publisher, messages, NO_INPUTS, RequestContext(), self.session)
        publisher.close()

    async def finish(self, *, within_s):
        """Adds a second schedule and commits. A backup's hold can outlast this call."""
        await self.schedule()
        self.task = asyncio.ensure_future(self.commit())
        await asyncio.wait([self.task], timeout=within_s)


async def restored_parts(scene):
    """Returns the number of messages, and that of schedules, whether they have been due or not."""
    async with scene.restored() as client:
        await asyncio.sleep(3)
        values = await drain(client, "q")
        waiting = await client.schedules.list_schedules()
        assert scene.left_out == []
        return values.count(b"now"), len(waiting) + values.count(b"later")


@pytest.mark.exhaustive
@pytest.mark.parametrize(("messages", "first_call"), list(itertools.product([1, 0], [0, 1, 2])))
def test_a_transaction_is_restored_whole_whenever_it_commits(messages, first_call):
    """Commits before every third call of the backup in turn, including its last ones."""
    outcomes = set()

    async def scenario(scene):
        await scene.client.routing.declare_queue("q")
        for expected, at in enumerate(itertools.count(first_call, 3)):
            transaction = SchedulingTransaction(scene, messages=messages)
            await transaction.schedule()
            await scene.create(committing_at(at, transaction, scene.client))
            found = await restored_parts(scene)
            assert found in [(messages * n, 2 * n) for n in (expected, expected + 1)], at
            outcomes.add(found[1] > 2 * expected)
            if transaction.task is None:
                return
            await transaction.task

    with_backups.run(scenario)
    assert outcomes == {False, True}


def committing_at(number, transaction, client):
    """Returns a hook that counts the calls between which a commit can make a difference."""
    steps = itertools.count()

    async def outdate_the_first_copy():
        async with client.transaction() as other:
            other.send("q", b"other")

    async def hook(request):
        await after_the_first_copy(request)
        table = request.table if isinstance(request, ExportCatalogRequest) else "objects"
        if table in ("objects", "bindings") and next(steps) == number:
            await transaction.finish(within_s=0.2)

    after_the_first_copy = once(is_release, outdate_the_first_copy)
    return hook


@with_backups
async def test_a_commit_of_schedules_alone_waits_for_a_backup(scene):
    await scene.client.routing.declare_queue("q")
    first, second = (SchedulingTransaction(scene, messages=0) for _ in range(2))
    await first.finish(within_s=5)
    hold = CommitHold(BackupCalls(scene.client))
    await hold.begin()
    await second.finish(within_s=2)
    assert (first.task.done(), second.task.done()) == (True, False)
    assert await hold.end()
    await second.task


@pytest.mark.longer
@with_backups
async def test_a_schedule_that_has_published_during_the_hold_is_kept(scene):
    await scene.client.routing.declare_queue("q")
    transaction = SchedulingTransaction(scene, messages=1, delay_ms=2_500)
    captures, catalog = [], scene.cluster.brokers()[0].catalog

    async def hook(request):
        if is_release(request) and transaction.task is None:
            await transaction.schedule()
            await transaction.finish(within_s=5)
        elif is_capture(request):
            captures.append(request)
        elif isinstance(request, ExportCatalogRequest) and len(captures) > 1:
            await scene.cluster.until(lambda: not catalog.count_objects(SCHEDULE_KIND), "both")

    await scene.create(hook)
    assert len(captures) > 1
    assert await restored_parts(scene) == (1, 2)


@pytest.mark.longer
@with_backups
async def test_a_topic_under_a_new_name_gets_no_schedules(scene):
    client = scene.client
    await client.admin.create_topic("t")
    await client.schedules.create_schedule(b"", topic="t", delay_ms=3_600_000)
    await scene.create()
    await client.admin.delete_topic("t")
    await scene.restore(client, {"t": "copy"})
    assert not await client.schedules.list_schedules()
    await scene.restore(client, {"t": "t"})
    assert [one.topic for one in await client.schedules.list_schedules()] == ["default/t"]
