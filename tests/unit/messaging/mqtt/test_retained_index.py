"""Compares the packed index of retained messages with a dictionary."""

from itertools import product
from random import Random

from node.base.filters.topic_filters import matches_topic
from node.messaging.mqtt.retained.index import ENTRY_BYTES, RetainedIndex


def test_the_index_behaves_like_a_sorted_dictionary():
    random, index, model = Random(1), RetainedIndex(), {}
    # Many names are prefixes of others.
    names = ["".join(random.choices("ab/é", k=random.randint(1, 6))).encode() for _ in range(1_500)]
    for removal_share in (0.1, 0.95, 0.3):
        for offset in range(4_000):
            name = random.choice(names)
            if random.random() < removal_share:
                index.remove(name)
                model.pop(name, None)
            else:
                index.put(name, offset, offset % 3, offset % 7)
                model[name] = name, offset, offset % 3, offset % 7
        for first in (b"", *names[:10]):
            assert list(index.entries(first)) == sorted(v for k, v in model.items() if k >= first)
        assert index.count == len(model)
        assert index.size_bytes == sum(len(name) + ENTRY_BYTES for name in model)


def index_of(names):
    index = RetainedIndex()
    for name in names:
        index.put(name.encode(), 0, 0, 0)
    return index


def test_skipping_misses_no_match():
    def joined(levels):
        return ["/".join(one) for depth in (1, 2, 3) for one in product(levels, repeat=depth)][1:]

    names = Random(1).sample(joined(["", "a", "a-", "a0", "b", "é"]), 180)
    index, filters = index_of(names), joined(["", "+", "a", "a0"])
    for one in (*filters, *(f"{one}/#" for one in filters)):
        found = {entry.name.decode() for entry in index.candidates(one.encode(), b"")}
        assert found >= {name for name in names if matches_topic(one, name)}, one


def test_an_early_wildcard_visits_a_few_names_for_each_of_its_values():
    index = index_of(f"fleet/site{number % 10}/{number}/state" for number in range(3_000))
    for one in (b"fleet/+/17/command", b"+/+/17/#", b"fleet/+", b"+/other/#"):
        assert len(list(index.candidates(one, b""))) <= 40
