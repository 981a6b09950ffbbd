"""A worker's threads run as batch threads only while it is busy."""

from __future__ import annotations

import os
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from node.server.workers.scheduling import Policy


def test_all_threads_follow_the_load_with_hysteresis() -> None:
    if sys.platform != "linux" or os.sched_getscheduler(0) != os.SCHED_OTHER:
        pytest.skip("needs Linux with its default policy")
    try:
        os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
    except OSError:
        pytest.skip("may not set a scheduling policy")
    policy, normal, batch = Policy(), os.SCHED_OTHER, os.SCHED_BATCH
    with ThreadPoolExecutor(1) as other:
        try:
            for cores, expected in [(0.5, normal), (0.9, batch), (0.5, batch), (0.1, normal)]:
                policy.adapt(cores)
                assert os.sched_getscheduler(0) == expected
                assert other.submit(os.sched_getscheduler, 0).result() == expected
        finally:
            policy.adapt(0)
