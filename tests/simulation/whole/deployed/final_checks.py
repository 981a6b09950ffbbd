"""Examines a deployment once its steps and the faults have ended."""

import asyncio
from functools import partial

from quorumq.v1.admin_pb2 import RECORD_STATE_WAITING
from tests.deployments import model
from tests.simulation.whole.deployed import changes
from tests.simulation.whole.deployed.configuration import DEFAULT_DEAD_LETTERS, PREFIX
from tests.simulation.whole.deployed.connections import ANONYMOUS_ONLY
from tests.simulation.whole.deployed.consumers import CONSUMERS
from tests.simulation.whole.deployed.fates import Fates
from tests.simulation.whole.layout import SUBSCRIPTION
from tests.simulation.whole.ledger import now

_PATIENCE_S = 30.0
_RETENTION_S = 1.2  # Each topic has been trimmed after this time.
_PREFETCH = 10
_WORKERS = [name for name in CONSUMERS if name not in ("kafka", "redis")]
_REJECTERS = [name for name, kind in CONSUMERS.items() if "reject" in kind.outcomes]
_INTRUDERS = [name for name in CONSUMERS if name not in ANONYMOUS_ONLY]


async def run(player, random):
    for queue, arguments in player.declared.items():
        await changes.check_arguments(player.site, queue, arguments)
    await _reject_some(player, random)
    await asyncio.sleep(_RETENTION_S)
    await player.survey()
    await _try_every_queue(player, random)
    for queue in _work_queues(player):
        if not player.history.configuration.queues[queue].is_single_active:
            find = partial(_find_stranded, player, queue, random.choice(_WORKERS))
            await player.site.eventually("stranded message", find)
    for name in list(player.traffic.consumers):
        await player.traffic.disconnect(name)
    await _judge(player)


def _work_queues(player):
    queues = player.history.configuration.queues
    own = [one for one in player.live_queues() if one != DEFAULT_DEAD_LETTERS]
    return [one for one in own if not queues[one].is_stream]


async def _reject_some(player, random):
    """Tries the dead-letter routes that the changes have left."""
    for queue in _work_queues(player):
        if count := len(await player.survey_queue(queue)):
            outcomes = ("reject",) * random.randint(1, min(count, _PREFETCH))
            await player.play(model.Take(random.choice(_REJECTERS), queue, outcomes))


async def _try_every_queue(player, random):
    """Denies the user some of the places where messages entered, while it reads every queue."""
    history = player.history
    names = sorted({*history.configuration.queues, *history.deleted})
    for queue in names:
        if queue != DEFAULT_DEAD_LETTERS and (history.content(queue) or queue in history.copies):
            protocol = random.choice(_INTRUDERS)
            await player.play(
                model.Subscribe(queue, protocol, queue, is_browser=True, is_restricted=True)
            )
    entrances = sorted({one.exchange or one.key for one in history.messages.values()})
    for name in random.sample(entrances, min(2, len(entrances))):
        await player.play(model.Revoke("read", name))
    for name, consumer in player.traffic.consumers.items():
        if consumer.connections.token:
            await player.play(model.Settle(name, "ack"))
    await player.traffic.collect_pushed()
    filled = [one for one in names if one != DEFAULT_DEAD_LETTERS and history.content(one)]
    if filled and player.site.world.focus:  # Otherwise, the backup would be large.
        names.append(f"{PREFIX}copy")
        await player.play(model.Restore(random.choice(filled), names[-1]))
    for queue in names:
        for value in await player.site.values(queue, player.rights.client):
            if message := history.messages.get(value.decode()):
                player.rights.check_read(message, queue, "a reader")


async def _find_stranded(player, queue, protocol):
    """A new consumer must get all that waits, except the message groups of other consumers."""
    settings = player.history.configuration.queues[queue]
    name = f"worker of {queue}"
    previous = None
    while True:
        records = await player.survey_queue(queue)
        waiting = [one for one, state in records if state == RECORD_STATE_WAITING]
        waiting = [one for one in waiting if not settings.groups(one)]
        if not waiting:
            return ""
        if records == previous:
            if player.site.world.has_faults:  # The last of them may have ended the consumer.
                await player.traffic.disconnect(name)
            return f"a consumer over {protocol} does not get {waiting} from {queue}"
        previous = records
        if name not in player.traffic.consumers:
            await player.play(model.Subscribe(name, protocol, queue, _PREFETCH))
        for _ in waiting:
            await player.traffic.settle(name, "ack")
        await player.traffic.collect_pushed()


async def _judge(player):
    """A dead letter can move between the surveys of two queues, so only lasting faults count."""
    deadline = now() + _PATIENCE_S
    pause_s = 0.5
    while (violations := await _violations(player)) and now() < deadline:
        await asyncio.sleep(pause_s)
        pause_s *= 2
    for rule, text in violations:
        player.site.require(False, rule, text)
    for message in player.history.messages.values():
        player.site.world.acted_on("deployments", *message.seen_in)
    player.site.world.facts["deployment: messages judged"] += len(player.history.messages)


async def _violations(player):
    site = player.site
    await player.survey()
    fates = Fates(player.history)
    found = list(fates.violations())
    for queue in _work_queues(player):
        described = await site.insist(site.client.admin.describe_subscription, queue, SUBSCRIPTION)
        counted = described.account.dead_lettered
        least, most = fates.dead_letter_bounds(queue)
        site.world.facts["deployment: dead letters found"] += least
        if counted > most or (counted < least and not described.account.began_late):
            text = f"{queue} counts {counted}, but destinations have kept {least} to {most}"
            found.append(("dead letters miscounted", text))
    return found
