"""The regular expressions of the management API run outside the node's process."""

from __future__ import annotations

import asyncio
import subprocess
from contextlib import closing

import pytest

from node.base.rpc.errors import RequestRefused
from node.protocols.http.rabbitmq.patterns import PatternMatcher


async def test_a_repeated_pattern_is_evaluated_again_only_for_new_names(monkeypatch):
    runs, run = [], subprocess.run
    monkeypatch.setattr(subprocess, "run", lambda *a, **k: runs.append(a) or run(*a, **k))
    with closing(PatternMatcher()) as matcher:
        for _ in range(3):
            assert await matcher.matching("^A(?!b)", {"ab", "ac", "ü"}) == {"ac"}
        assert await matcher.matching("^A(?!b)", {"ab", "ad"}) == {"ad"}
    assert len(runs) == 2


@pytest.mark.longer
async def test_an_exponential_pattern_is_refused_while_the_loop_runs():
    with closing(PatternMatcher()) as matcher:
        matching = asyncio.ensure_future(matcher.matching("(a+)+b", {"a" * 100}))
        await asyncio.sleep(0.05)
        assert not matching.done()
        with pytest.raises(RequestRefused, match="more than 1 s"):
            await matching
        assert await matcher.matching("a", {"a"}) == {"a"}
