"""Times what typed values and tracing add to raw bytes, in each client library."""

from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from statistics import median
from typing import Any

from bench.cluster import LaunchedCluster
from bench.run import measured_commit
from bench.usage import cpu_s
from clients.conformance.driver import Adapter, RemoteObject, running_adapter

RECORDS_BY_VALUE_BYTES = {100: 50_000, 100_000: 500}

_TOPIC = "orders"
_QUEUE = {"topic": _TOPIC, "subscription": "workers"}

type Figures = dict[str, float]


@dataclass(frozen=True, slots=True)
class Variant:
    name: str
    value_type: str
    is_traced: bool


VARIANTS = (
    Variant("raw", "bytes", is_traced=False),
    Variant("typed", "order", is_traced=False),
    Variant("traced", "order", is_traced=True),
)


async def compare_values(languages: Sequence[str], *, rounds: int, scale: float) -> dict[str, Any]:
    """Returns the median figures by language, size and variant. All options are the defaults."""
    line: dict[str, Any] = {
        "scenario": "values",
        "commit": measured_commit(),
        "config": {"rounds": rounds, "scale": scale},
    }
    async with LaunchedCluster() as cluster:
        for language in languages:
            async with running_adapter(language) as adapter:
                for value_bytes, records in RECORDS_BY_VALUE_BYTES.items():
                    load = Load(adapter, cluster.servers, value_bytes, max(1, int(records * scale)))
                    for variant, figures in (await load.alternate(rounds)).items():
                        line[f"{language} {value_bytes} {variant}"] = figures
    return line | {"failures": 0, "ok": True}  # A record that fails ends the run with an error.


@dataclass(frozen=True, slots=True)
class Load:
    """Sends records through one adapter, and then handles them with a runner."""

    adapter: Adapter
    servers: str
    value_bytes: int
    records: int

    async def alternate(self, rounds: int) -> dict[str, Figures]:
        """The first round warms up the just-in-time compilers and is not counted."""
        runs: dict[str, list[Figures]] = {variant.name: [] for variant in VARIANTS}
        for _ in range(1 + rounds):
            for variant in VARIANTS:
                runs[variant.name].append(await self._run(variant))
        return {name: _medians(figures[1:]) for name, figures in runs.items()}

    async def _run(self, variant: Variant) -> Figures:
        async with AsyncExitStack() as stack:
            options = {"servers": self.servers, "telemetry": variant.is_traced}
            client = await self.adapter.open("client", **options)
            stack.push_async_callback(client.call, "close")
            await client.call("admin.create_topic", topic=_TOPIC, config={})
            stack.push_async_callback(client.call, "admin.delete_topic", topic=_TOPIC)
            config = {"kind": "SUBSCRIPTION_KIND_QUEUE"}
            await client.call("admin.create_subscription", **_QUEUE, config=config)
            producer = await client.open("producer", topic=_TOPIC)
            kind = variant.value_type
            sent = await self._time(
                producer, "produce_values", type=kind, value_bytes=self.value_bytes
            )
            await producer.call("close")
            return sent | await self._time(client, "handle", type=kind, **_QUEUE)

    async def _time(self, subject: RemoteObject, name: str, **arguments: object) -> Figures:
        before_s = cpu_s(self.adapter.process.pid)
        timed = await subject.call(f"bench.{name}", records=self.records, **arguments)
        used_s = cpu_s(self.adapter.process.pid) - before_s
        return {
            f"{name}_per_s": self.records / timed["seconds"],
            f"{name}_client_cpu_us": 1e6 * used_s / self.records,
        }


def _medians(runs: list[Figures]) -> Figures:
    return {name: round(median(run[name] for run in runs), 1) for name in runs[0]}
