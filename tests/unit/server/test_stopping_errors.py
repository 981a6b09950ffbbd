"""A request that arrives while its node stops is not reported as a bug."""

import asyncio

import pytest

from cluster.tasks import TaskGroup
from node.base.rpc.errors import refused_of


async def test_a_task_that_cannot_start_any_more_is_no_internal_error(caplog):
    async with TaskGroup("services") as tasks:
        tasks.cancel()
        with pytest.raises(RuntimeError) as caught:
            tasks.start(asyncio.sleep(0), name="supply")
    assert refused_of(caught.value).reason == "OUTCOME_UNKNOWN"
    assert not caplog.records
