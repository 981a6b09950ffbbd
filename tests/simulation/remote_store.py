"""Simulates the object store of tiered storage on virtual time.

    cluster = SimCluster(random, remote_store=True)
    cluster.remote.faults = StoreFaults(failure_rate=0.2, late_rate=0.1)
    cluster.remote.is_down = True

`SimNode.remote` is the store that a node opens at its next start: the cluster's, another, or None.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from random import Random

from node.log.tiering.names import group_of, upload_of
from node.store.objects.store import StoredFile, StoreFailed


@dataclass(frozen=True)
class StoreFaults:
    delay_s: tuple[float, float] = (0.001, 0.01)  # before a request takes effect, and again after
    failure_rate: float = 0.0  # Half of these requests take effect before they fail.
    late_rate: float = 0.0  # These time out, and take effect up to `late_s` afterwards.
    timeout_s: float = 2.0
    late_s: float = 10.0


class SimRemoteStore:
    """Implements RemoteStore. A request takes effect even if its caller is cancelled or crashes."""

    def __init__(self, random: Random, location: str = "sim://store") -> None:
        self.location = location
        self.objects: dict[str, bytes] = {}
        self.faults = StoreFaults()
        self.is_down = False  # Requests fail at once.
        self.hangs = False  # Requests time out, and never take effect.
        self.refused: set[str] = set()  # Requests of these kinds fail, such as "put".
        self.requests: Counter[str] = Counter()  # by kind
        self.read_bytes = 0
        self.throttled = 0  # puts that came too soon after another of the same name
        self.pending = 0  # requests that have yet to take effect
        self.on_delete: Callable[[str], None] = lambda _name: None  # sees each segment that goes
        self._random = random
        self._modified_at_s: dict[str, float] = {}

    def segments(self, folder: str = "") -> list[str]:
        """Returns the names of the objects in the folders of partitions."""
        return sorted(n for n in self.objects if n.startswith(folder) and group_of(n))

    def lose(self, name: str) -> bytes:
        return self.objects.pop(name)

    def damage(self, name: str, position: int | None = None) -> bytes:
        """Flips one bit, and returns the intact object."""
        data = bytearray(intact := self.objects[name])
        data[self._random.randrange(len(data)) if position is None else position] ^= 1
        self.objects[name] = bytes(data)
        return intact

    def heal(self) -> None:
        """Ends all faults. Late requests are still on their way while `pending` is not 0."""
        self.faults, self.is_down, self.hangs, self.refused = StoreFaults(), False, False, set()

    async def put(self, name: str, data: bytes) -> None:
        self._check_name(name)
        now = asyncio.get_running_loop().time()
        if now < self._modified_at_s.get(name, -inf) + 1:  # as in Google Cloud Storage and R2
            self.throttled += 1
            await self._request("put", lambda: None)
            raise StoreFailed(f"{self.location}: more than one write per second to {name}")

        def store() -> None:
            self.objects[name] = bytes(data)
            self._modified_at_s[name] = asyncio.get_running_loop().time()

        await self._request("put", store)

    async def get(self, name: str, start: int = 0, length: int | None = None) -> bytes | None:
        self._check_name(name)

        def read() -> bytes | None:
            if (data := self.objects.get(name)) is None:
                return None
            data = data[start : None if length is None else start + length]
            self.read_bytes += len(data)
            return data

        return await self._request("get", read)

    async def files(self, folder: str) -> dict[str, StoredFile]:
        self._check_name(folder)

        def listed() -> dict[str, StoredFile]:
            return {
                name: StoredFile(len(data), self._modified_at_s.get(name, 0.0))
                for name, data in sorted(self.objects.items())
                if name.startswith(folder)
            }

        return await self._request("files", listed)

    async def folders(self, folder: str) -> list[str]:
        self._check_name(folder)

        def listed() -> list[str]:
            below = (name.removeprefix(folder) for name in self.objects if name.startswith(folder))
            return sorted({f"{folder}{rest.partition('/')[0]}/" for rest in below if "/" in rest})

        return await self._request("folders", listed)

    async def delete(self, name: str) -> None:
        def remove() -> None:
            if self.objects.pop(name, None) is not None and upload_of(name):
                self.on_delete(name)

        await self._request("delete", remove)

    def _check_name(self, name: str) -> None:
        assert "//" not in f"/{name}", f"MinIO refuses the empty part in {name}"
        assert max(map(len, name.split("/"))) <= 255, f"MinIO refuses the long part in {name}"

    async def _request[T](self, kind: str, effect: Callable[[], T]) -> T:
        self.requests[kind] += 1
        faults, random = self.faults, self._random
        there_s, back_s = random.uniform(*faults.delay_s), random.uniform(*faults.delay_s)
        if self.hangs or random.random() < faults.late_rate:
            if not self.hangs:
                self._later(faults.timeout_s + random.uniform(0, faults.late_s), effect)
            await asyncio.sleep(faults.timeout_s)
            raise StoreFailed(f"{self.location}: no answer in {faults.timeout_s:g} s")
        is_refused = self.is_down or kind in self.refused
        fails = is_refused or random.random() < faults.failure_rate
        is_lost = is_refused or (fails and random.random() < 0.5)
        results = [] if is_lost else self._later(there_s, effect)
        await asyncio.sleep(there_s + back_s + 1e-6)
        if fails:
            raise StoreFailed(f"{self.location}: {kind} failed")
        return results[0]

    def _later[T](self, delay_s: float, effect: Callable[[], T]) -> list[T]:
        results: list[T] = []

        def take_effect() -> None:
            self.pending -= 1
            results.append(effect())

        self.pending += 1
        asyncio.get_running_loop().call_later(delay_s, take_effect)
        return results
