"""A table of the catalog keeps its indexes and its segments with its rows."""

from __future__ import annotations

from cluster.controller.table import Table
from node.store.metadata.topics.model import DeletedTopic


def deleted(number: int, name: str) -> DeletedTopic:
    return DeletedTopic(number=number, topic_id=f"t{number}", name=name)


def test_indexes_follow_the_rows() -> None:
    table = Table("deleted", DeletedTopic, lambda row: row.number, block_rows=2)
    by_id, by_name = table.unique(lambda row: row.topic_id), table.grouped(lambda row: row.name)
    first, second = deleted(1, "a"), deleted(2, "a")
    table.load(first)
    table.put(second)
    assert by_id == {"t1": first, "t2": second}
    assert by_name == {"a": {1: first, 2: second}}
    table.put(renamed := deleted(2, "b"))
    table.drop(first)
    assert by_id == {"t2": renamed}
    assert by_name == {"b": {2: renamed}}


def test_what_there_is_no_room_for_goes_lowest_number_first() -> None:
    table = Table("deleted", DeletedTopic, lambda row: row.number, block_rows=1, rows_max=2)
    by_id = table.unique(lambda row: row.topic_id)
    for number in (1, 2):
        table.put(deleted(number, "a"))
    table.take_dirty()
    table.put(deleted(3, "a"))
    assert list(by_id) == ["t2", "t3"]
    assert table.take_dirty() == [
        (table.segment_name(1), []),
        (table.segment_name(3), [deleted(3, "a")]),
    ]
