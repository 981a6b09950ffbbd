"""Runs one seed: it creates a layout, runs all features through faults, drains and judges."""

import asyncio
import traceback
from collections import Counter
from dataclasses import dataclass, field
from functools import cache
from random import Random

from cluster.interfaces import StorageError
from cluster.tasks import TaskGroup
from tests.node_exceptions import logged_exceptions
from tests.simulation.loop import MillisecondLoop, VirtualTimeLoop, run_simulation
from tests.simulation.whole import audit, features, pairs, shared_groups
from tests.simulation.whole.environment import WholeCluster, WholeFaults, repeatable_process
from tests.simulation.whole.features import tiering
from tests.simulation.whole.layout import Layout
from tests.simulation.whole.ledger import NEVER, WholeLedger, now
from tests.simulation.whole.world import World

_TRAFFIC_S, _FOCUSED_TRAFFIC_S = 3.0, 10.0
_CALLS_END_WITHIN_S = 150.0
CONSUMER_COUNTS = {"work": [0, 1, 2, 2, 3], "dead": [0, 0, 1], "delay": [0]}  # by a queue's role


@dataclass
class SeedReport:
    """`violations` has pairs of a rule and a text. `steps` changes if anything ran differently."""

    seed: int
    facts: Counter = field(default_factory=Counter)
    violations: list = field(default_factory=list)
    context: list = field(default_factory=list)
    pairs: set = field(default_factory=set)
    steps: int = 0

    def failure(self):
        """Returns the first violation of each rule, or "" if there is none."""
        first = dict(reversed(self.violations))
        return "\n".join(f"seed {self.seed}: {rule}: {text}" for rule, text in first.items())


def run_seed(seed, focus="", mutant=None):
    """With `focus`, that feature always operates, mostly with faults, and as a rule alone."""
    report = SeedReport(seed)
    loop_type = MillisecondLoop if seed % 2 else VirtualTimeLoop
    with repeatable_process(seed) as patch, logged_exceptions() as exceptions:
        if mutant is not None:
            mutant.plant(patch)
        report.context.append(shared_groups.draw_limits(patch, Random(f"limits {seed}")))
        random = Random(f"tiering limits {seed}")
        report.context.append(shared_groups.draw_limits(patch, random, tiering.LIMITS))
        try:
            run_simulation(
                lambda random: _run(random, report, focus, patch),
                seed,
                until_s=800,
                loop_type=loop_type,
            )
        except Exception as error:
            text = "".join(traceback.format_exception(error, limit=-4))
            report.violations.append((type(error).__name__, text))
    report.violations += [("exception in a log", text) for text in exceptions]
    return report


@cache
def ordinary_report(seed):
    """Runs a seed once for all the searches that need it."""
    return run_seed(seed)


def first_detection(mutant, seeds):
    """Returns the report of the first seed that detects the bug and passes without it, or None."""
    for seed in pairs.with_operator(seeds):
        report = run_seed(seed, mutant=mutant)
        if mutant.rule in dict(report.violations) and not ordinary_report(seed).violations:
            return report
    return None


def _draw_world(random, report, focus, patch):
    """Returns the World, and the feature that runs alone in it or ""."""
    required = {focus} if focus else pairs.required_features(report.seed)
    layout = Layout(Random(random.random()))
    has_faults = random.random() < (0.6 if focus in ("", "deployments") else 0.9)
    if required & {"added_nodes", "group_shares", "ordinary_day", "upgrades"}:
        has_faults = "upgrades" in required
    needs_other_traffic = focus in ("mirrors", "sick_disks", "slow_disks")
    alone = "" if needs_other_traffic else focus
    if focus in ("amqp_transactions", "tiering") and report.seed % 4 >= 2:
        alone = ""  # Half of their runs use the others' topics.
    weights = [1, 6, 3] if alone else [12, 7, 1]
    if "operator" in required:  # It runs for longer, beside a second cluster.
        weights = [15, 4, 1]
    if focus == "deployments":  # Most of its checks need many seeds rather than many nodes.
        weights = [6, 3, 1]
    if focus in ("ordinary_day", "sick_disks"):  # Bystanders need a node that keeps working.
        weights = [0, 4, 1]
    if "added_nodes" in required:
        weights = [1, 0, 0]
    cluster = WholeCluster(random, nodes=random.choices([1, 3, 4], weights)[0])
    if alone:
        layout.queues, layout.routes = [], []
    world = World(cluster, WholeLedger(layout), Random(random.random()), has_faults=has_faults)
    world.facts, world.violations = report.facts, report.violations
    world.focus, world.patch = focus, patch
    world.required = required
    world.context = report.context
    report.context += [f"{len(cluster.nodes)} nodes"]
    report.context += [f"{q} -> {[target.name for target in q.targets]}" for q in layout.queues]
    for prepare in features.offering("prepare"):
        prepare(world, world.fork_random())
    for prepare in features.offering_among(required, "prepare_required"):
        prepare(world, world.fork_random())
    return world, alone


def _ignore_crashed_processes():
    """A crashed node still ends its drains and consumers, whose callbacks then read its disk."""
    loop = asyncio.get_running_loop()
    report = loop.get_exception_handler()

    def handle(loop, context):
        error = context.get("exception")
        if not (isinstance(error, StorageError) and str(error).endswith("the engine has crashed")):
            report(loop, context)

    loop.set_exception_handler(handle)


async def _run(random, report, focus, patch):
    _ignore_crashed_processes()
    world, alone = _draw_world(random, report, focus, patch)
    cluster, layout = world.cluster, world.layout
    try:
        await cluster.start()
        async with world.connected(), world.resources:
            await layout.create(cluster, world.client)
            await _run_steps(world.before_traffic)
            await _traffic(world, alone)
            await _run_steps(world.after_traffic)
            await _run_steps(world.before_drain)
            state = await audit.drain(world)
            await _run_steps(world.after_drain)
            audit.judge(world, state)
            await audit.check_balances(world)
            await _run_steps(world.at_end)
            if focus != "ordinary_day":  # Waiting for its deleted topics adds a third to its cost.
                await shared_groups.check(world)
    finally:
        _summarize(world, cluster, report)
        await cluster.close()


async def _run_steps(steps):
    for step in steps:
        await step()


async def _traffic(world, focus):
    cluster, random = world.cluster, world.fork_random()
    catalog = cluster.brokers()[0].catalog
    names = [f"default/{queue.name}" for queue in world.layout.queues]
    await cluster.until(lambda: all(map(catalog.topic_by_name, names)), "topics")
    group_ids = tuple(n for topic in catalog.topics_in("default") for n in topic.group_ids)
    cluster.faults = WholeFaults(cluster, world.fork_random(), group_ids)
    traffic_s = _FOCUSED_TRAFFIC_S if focus not in ("", "backlogs") else _TRAFFIC_S
    world.ends_at = now() + traffic_s
    async with asyncio.timeout(_CALLS_END_WITHIN_S), TaskGroup("traffic") as tasks:
        for route in world.layout.routes:
            for _ in range(random.choice([1, 2])):
                tasks.start(_take_turns(world, "produce", route), name="producer")
        for queue in world.layout.queues:
            for _ in range(random.choice(CONSUMER_COUNTS[queue.role])):
                tasks.start(_take_turns(world, "consume", queue), name="consumer")
        for operate in features.offering("operate"):
            if not focus or operate.__module__.endswith(f".{focus}"):
                tasks.start(operate(world, world.fork_random()), name=operate.__module__)
        for operate in features.offering_among(world.required, "operate_required"):
            tasks.start(operate(world, world.fork_random()), name=operate.__module__)
        if world.mirroring is not None:
            tasks.start(world.mirroring.accompany(), name="standby")
        if world.disturb is not None:
            await world.disturb()
        elif world.has_faults:
            await cluster.faults.storm(traffic_s - 0.7)
            await cluster.faults.calm()
    # A salvaged node restarts by itself, which would break the connections of the final checks.
    await cluster.until(
        lambda: not any(one.cluster.is_salvaged for one in cluster.brokers()), "end of a salvage"
    )


async def _take_turns(world, role, place):
    """Runs one client after another, each of a protocol that it draws."""
    random = world.fork_random()
    if role == "consume" and random.random() < 0.4:
        await world.some_time(random, latest=0.6)  # A backlog builds up meanwhile.
    while world.is_running:
        await asyncio.sleep(random.uniform(0.0, 0.3))
        await random.choice(features.offering(role))(world, random, place)


def _summarize(world, cluster, report):
    facts, happened = world.facts, getattr(cluster.faults, "happened", [])
    report.steps = asyncio.get_running_loop().hops
    report.context += [*happened, f"ended at {now():.3f}"]
    facts["several workers"] += cluster.workers > 1 or any(
        one.count > 1 for one in cluster.machines.values()
    )
    facts.update(f"fault: {line.split()[1]}" for line in happened)
    facts.update(f"layout: {name}" for queue in world.layout.queues for name in queue.features())
    facts.update(f"layout: {r.exchange_type} exchange" for r in world.layout.routes if r.exchange)
    for one in world.ledger.transactions:
        outcome = "committed" if one.committed_at < NEVER else "without an answer"
        facts[f"{one.producer}: {'aborted' if one.aborted_at < NEVER else outcome}"] += 1
    for message in world.ledger.messages.values():
        if message.confirmed_at < NEVER:
            facts[f"stored by {message.producer}"] += 1
    report.pairs = pairs.reached(world)
