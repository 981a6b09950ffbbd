"""Compares the packed index of retained messages with a dictionary."""

from random import Random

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
