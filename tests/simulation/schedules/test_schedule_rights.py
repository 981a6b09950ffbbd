"""Checks the rights and quotas of schedules, when they are created and at each occurrence."""

import asyncio

import pytest

from quorumq.v1 import errors_pb2 as errors
from quorumq.v1 import schedules_pb2 as pb
from quorumq.v1 import security_pb2 as security
from tests.simulation.api.secured import TOPIC, refused, root, secured


async def create(s, who, name="s", record=None, **timing):
    request = pb.CreateScheduleRequest(
        topic=TOPIC, schedule_id=name, record=record or {"value": b"secret"}, timing=timing
    )
    await s.api.schedules.create_schedule(request, who())


async def listing(s, who):
    request = pb.ListSchedulesRequest(namespace="shop", with_records=True)
    return (await s.api.schedules.list_schedules(request, who())).schedules


async def cancel(s, who, name="s"):
    request = pb.CancelScheduleRequest(namespace="shop", schedule_id=name)
    return (await s.api.schedules.cancel_schedule(request, who())).existed


async def blocked_by(s, reason):
    async with asyncio.timeout(30):
        while (info := (await listing(s, root))[0]).blocked.reason != reason:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    return info


@secured
async def test_who_may_create_see_read_and_cancel(s):
    owner, peer = [await s.user(name, "produce shop/jobs") for name in ("owner", "peer")]
    reader = await s.user("reader", "consume shop/jobs")
    manager = await s.user("manager", "admin shop/jobs")
    stranger = await s.user("stranger", "produce shop/other")
    await s.topic("shop/private")
    with refused("PERMISSION_DENIED"):
        await create(s, reader)
    with refused("PERMISSION_DENIED", "reply-to"):
        await create(s, owner, record={"headers": [{"name": "reply-to", "value": b"private"}]})
    for name in ("s", "t"):
        await create(s, owner, name, delay_ms=60_000)
    assert not await listing(s, stranger)
    for who, value in (owner, b"secret"), (reader, b"secret"), (peer, b""):
        first, _ = await listing(s, who)
        assert (first.principal, first.record.value) == ("owner", value)
    with refused("PERMISSION_DENIED"):
        await cancel(s, peer)
    assert await cancel(s, owner)
    assert await cancel(s, manager, "t")
    audit = (s.folder / "audit").read_text()
    assert "CreateSchedule" in audit
    assert "secret" not in audit


@pytest.mark.longer
@secured
async def test_occurrences_need_the_rights_and_quota_of_the_creator(s):
    owner = await s.user("owner", "produce shop/jobs")
    await create(s, owner, record={"value": bytes(1_000)}, period_ms=500, endless=True)
    await s.revoke("owner", "produce shop/jobs")
    before = await blocked_by(s, errors.REASON_PERMISSION_DENIED)
    await asyncio.sleep(2)
    assert (await listing(s, root))[0].published_count == before.published_count
    await s.grant("owner", "produce shop/jobs")
    assert (await blocked_by(s, 0)).published_count > before.published_count
    await s.quota(principal="owner", produce_bytes_per_s=1_000)
    await blocked_by(s, errors.REASON_THROTTLED)
    await s.manage.security.delete_user(security.DeleteUserRequest(name="owner"), root())
    assert "deleted" in (await blocked_by(s, errors.REASON_PERMISSION_DENIED)).blocked.message
