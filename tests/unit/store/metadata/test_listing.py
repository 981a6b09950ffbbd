"""Tests how much of the catalog a scan reads in one iteration of the event loop."""

import asyncio

from node.store.metadata import listing
from node.store.metadata.restore import commands as r
from node.store.metadata.shared.rows import SharedTopics
from tests.unit.catalog_harness import Cluster

HIDDEN = 20


def restored(name):
    return r.HiddenSharedTopic(
        original_id=name, name=name, settings=b"", created_at_ms=1, subscriptions=(), queues=()
    )


async def test_a_scan_pauses_among_topics_that_are_being_restored(monkeypatch):
    cluster = Cluster(1)
    names = [f"default/t{number:02}" for number in range(HIDDEN + 1)]
    cluster.apply(
        r.CreateHiddenSharedTopics(
            backup_id="b",
            topics=tuple(map(restored, names)),
            replication_factor=1,
            assignment=(1,),
            group_settings=b"",
        )
    )
    *_, last = cluster.catalog.shared.rows()
    cluster.apply(r.EndHiddenTopics(numbers=(last.topic.number,), discards=False))
    read_rows = SharedTopics.rows
    unpaused = []

    def counted_rows(shared, prefix, after):
        for rows in read_rows(shared, prefix, after):
            asyncio.get_running_loop().call_soon(unpaused.clear)
            unpaused.append(rows)
            assert len(unpaused) <= listing.ROWS_PER_TURN
            yield rows

    monkeypatch.setattr(listing, "ROWS_PER_TURN", 2)
    monkeypatch.setattr(SharedTopics, "rows", counted_rows)
    assert [rows.topic.name async for rows in listing.scan_topics(cluster.catalog)] == names[-1:]
