"""Chooses the topics or subscriptions that get series of their own, when there are too many."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from heapq import nlargest
from itertools import chain, islice, zip_longest

from node.base.work.steps import Steps

OTHERS = "(others)"  # the label under which the rest are summed


def most_notable[T](scores: Mapping[T, Sequence[float]], count: int) -> Steps[set[T]]:
    """Returns up to `count` keys. Each key has a row of scores, such as its backlog and its age.

    Each column is ranked separately, without its zeros. The rankings are merged round-robin, so
    that one kind of trouble cannot hide another. Any remaining slots go to the first keys, which
    keeps their series stable.
    """
    if len(scores) <= count:
        return set(scores)
    rankings: list[list[T]] = []
    for column in range(len(next(iter(scores.values())))):
        scored = {key: row[column] for key, row in scores.items() if row[column]}
        rankings.append(nlargest(count, scored, key=scored.__getitem__))
        yield
    merged = (key for same_rank in zip_longest(*rankings) for key in same_rank if key is not None)
    distinct = dict.fromkeys(chain(merged, islice(scores, count)))
    return set(islice(distinct, count))
