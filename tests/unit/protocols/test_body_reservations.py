"""Runs many uploads against the budget for large bodies, one second at a time."""

from random import Random

import pytest

from node.protocols.connection.reservations import BODIES_BYTES_MAX, BodyReservations

MIB = 1 << 20
READ_BYTES = 256_000


class Upload:
    def __init__(self, bodies, size, bytes_per_s, *, account="ada", is_size_known=True):
        self.bodies, self.size, self.bytes_per_s = bodies, size, bytes_per_s
        self.account, self.is_size_known = account, is_size_known
        self.expected_bytes = size if is_size_known else 16 * MIB
        self.received_bytes = 0
        self.is_reading = True

    def send(self):
        end = min(self.size, self.received_bytes + self.bytes_per_s)
        while self.is_reading and self.received_bytes < end:
            self.received_bytes = min(end, self.received_bytes + READ_BYTES)
            if self.received_bytes < self.size:
                self.bodies.charge(self, self.received_bytes)
            else:
                self.expected_bytes = 0
                self.bodies.release(self)

    def pause(self, _holder):
        self.is_reading = False

    def resume(self, _holder):
        self.is_reading = True

    def abort(self, why):
        pytest.fail(why)


def each_second(bodies, uploads):
    """Yields the bytes that the incomplete uploads hold, until all have ended."""
    for _ in range(5_000):
        for upload in uploads:
            upload.send()
        bodies.check()
        if not (uploads := [upload for upload in uploads if upload.expected_bytes]):
            return
        yield sum(upload.received_bytes for upload in uploads)
    pytest.fail("the uploads are deadlocked")


@pytest.mark.parametrize("is_size_known", [True, False])
@pytest.mark.parametrize(("sites", "bytes_per_s"), [(8, 20_000), (8, 250_000), (60, 250_000)])
def test_a_smaller_message_passes_slow_uploads_at_any_time(sites, bytes_per_s, is_size_known):
    bodies = BodyReservations()
    uploads = [
        Upload(bodies, 10_000_000, bytes_per_s, is_size_known=is_size_known) for _ in range(sites)
    ]
    for held in each_second(bodies, uploads):
        assert held <= BODIES_BYTES_MAX + sites * bytes_per_s
        size = 3 * MIB if is_size_known else 300_000
        local = Upload(bodies, size, size, is_size_known=is_size_known)
        local.send()
        assert local.received_bytes == size


@pytest.mark.parametrize("seed", range(5))
def test_mixed_uploads_of_several_users_all_finish(seed):
    random, bodies = Random(seed), BodyReservations()
    uploads = [
        Upload(
            bodies,
            random.randint(200_000, 16 * MIB),
            random.choice([100_000, MIB, 20 * MIB]),
            account=random.choice("abcd"),
            is_size_known=random.random() < 0.5,
        )
        for _ in range(60)
    ]
    assert max(each_second(bodies, uploads)) <= 1.5 * BODIES_BYTES_MAX + 60 * READ_BYTES


def test_a_small_worker_reads_one_large_body_at_a_time_and_lets_smaller_ones_pass():
    bodies = BodyReservations(scale=0.2)
    uploads = [Upload(bodies, 10 * MIB, MIB) for _ in range(16)]
    for held in each_second(bodies, uploads):
        assert held <= 16 * MIB + len(uploads) * READ_BYTES
        smaller = Upload(bodies, 400_000, MIB)
        smaller.send()
        assert not smaller.expected_bytes
