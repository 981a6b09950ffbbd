"""A pass runs its stages in order, and each at most once per iteration of the event loop."""

import asyncio
from functools import partial

from cluster.loop_pass import Stage, running_pass


async def test_a_delivery_passes_all_stages_in_one_iteration_and_ahead_of_publishers():
    add = running_pass().add
    ran = []

    def deliver():
        ran.append("deliver")
        running_pass().add(Stage.WRITE, partial(ran.append, "write"))

    add(Stage.PUBLISH, partial(ran.append, "publish"))
    add(Stage.LEASE, partial(add, Stage.DELIVER, deliver))
    await asyncio.sleep(0)
    assert ran == ["deliver", "publish", "write"]


async def test_work_that_adds_itself_again_waits_for_the_next_iteration():
    left = [1, 2, 3]

    def repeat():
        left.pop()
        if left:
            running_pass().add(Stage.SEND, repeat)

    running_pass().add(Stage.SEND, repeat)
    for expected in [1, 2], [1], []:
        await asyncio.sleep(0)
        assert left == expected


async def test_a_failure_is_reported_and_stops_no_other_callback():
    seen = []
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(lambda _, context: seen.append(type(context["exception"])))
    running_pass().add(Stage.LEASE, [].pop)
    running_pass().add(Stage.LEASE, partial(seen.append, "next"))
    await asyncio.sleep(0)
    assert seen == [IndexError, "next"]
