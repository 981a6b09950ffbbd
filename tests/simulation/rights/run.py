"""Runs one seed, and reports the rules that it has broken."""

import asyncio
import re
import tempfile
import traceback
from dataclasses import replace
from pathlib import Path

from node.api.auth.options import AuthMode, SecurityOptions
from tests.node_exceptions import logged_exceptions
from tests.simulation.harness import ROOT_TOKEN
from tests.simulation.loop import run_simulation
from tests.simulation.rights.channels import LENT
from tests.simulation.rights.names import EXISTING, MISSING, Draw
from tests.simulation.rights.protocols import PROTOCOLS
from tests.simulation.rights.session import Session
from tests.simulation.rights.world import PROBE, World
from tests.simulation.whole.environment import WholeCluster, repeatable_process
from tests.simulation.whole.run import SeedReport

_PUSH_S = 0.2  # Messages that a consumer is due arrive within this time.
_CONFIRMATIONS = 8
_EXTRA_COMMANDS_MAX = 200
_VARYING = re.compile(rb"[0-9a-f]{8,}|[0-9]{4,}|\d\d:\d\d:\d\d")


def run_seed(seed, *, rounds=4, commands=60, protocols=tuple(PROTOCOLS), hides_names=False):
    """The user's rights change before each round. Every fifth seed has three nodes."""
    report = SeedReport(seed)

    async def main(random):
        cluster = WholeCluster(random, nodes=3 if seed % 5 == 4 else 1)
        security = SecurityOptions(
            mode=AuthMode.REQUIRED,
            root_token_file=folder / "token",
            audit_file=folder / "audit",
            hides_names=hides_names,
        )
        cluster.service_options = replace(cluster.service_options, security=security)
        await cluster.start()
        await (world := World(cluster)).build()
        try:
            await _Run(world, random, report, protocols).play(rounds, commands)
        finally:
            await world.close()
            await cluster.close()

    with tempfile.TemporaryDirectory() as name, repeatable_process(seed):
        ((folder := Path(name)) / "token").write_text(ROOT_TOKEN)
        with logged_exceptions() as exceptions:
            try:
                run_simulation(main, seed, until_s=3_000)
            except Exception as error:
                text = "".join(traceback.format_exception(error, limit=-4))
                report.violations.append((type(error).__name__, text))
    report.violations += [("exception in a log", text) for text in exceptions]
    return report


class _Run:
    def __init__(self, world, random, report, protocols):
        self.world, self.random, self.report, self.protocols = world, random, report, protocols
        self.lasting = self._new_session()  # Its connections outlive the changes of rights.
        self.state = {}

    async def play(self, rounds, commands):
        world = self.world
        for _ in range(rounds):
            rights = await world.change_rights(self.random)
            self._check_output(self.lasting, "a change of rights")
            world.rights = rights
            await world.refill()
            for prefix in LENT:
                await world.channels.broadcast(prefix)
            await asyncio.sleep(_PUSH_S)
            self._check_output(self.lasting, "a revocation")
            for protocol in self.protocols:
                has_channels = hasattr(PROTOCOLS[protocol], "CHANNELS")
                await (self._check_channels if has_channels else self._check_grants)(protocol)
            self.state = world.protected_state()
            for _ in range(commands):
                await self._step(self.random.choice(self.protocols))
        # By chance, none of a protocol's commands may have named a resource of the other team.
        for protocol in self.protocols * _EXTRA_COMMANDS_MAX:
            if not self.report.facts[f"equal answers of {protocol}"]:
                await self._step(protocol)
        self.lasting.close()
        if not await world.channels.has_retained_messages():
            self._violate("a command changes what it may not", "retained messages")

    async def _step(self, protocol):
        seed, node_id = self.random.getrandbits(32), self.random.choice(list(self.world.http))
        self.report.facts[f"commands of {protocol}"] += 1
        if self.random.random() < 0.25:
            await self._command(protocol, Draw(seed, EXISTING, self.world), self.lasting)
            return

        async def outcome(word):
            draw, session = Draw(seed, word, self.world), Session(self.world, node_id)
            output = await self._command(protocol, draw, session)
            session.close()
            await asyncio.sleep(_PUSH_S)
            return draw, _VARYING.sub(b"#", output.replace(EXISTING.encode(), MISSING.encode()))

        draw, existing = await outcome(EXISTING)
        if not draw.is_foreign or draw.is_contested:
            return
        _, missing = await outcome(MISSING)
        if missing == existing:
            self.report.facts[f"equal answers of {protocol}"] += 1
            return
        # A command may have effects of its own, or a random answer as RANDOMKEY has. Only a
        # difference that keeps following the name counts.
        repeats = _CONFIRMATIONS if draw.has_random_answer else 1
        for word, expected in ((EXISTING, existing), (MISSING, missing)) * repeats:
            if (await outcome(word))[1] != expected:
                return
        text = f"command {seed}: {_difference(existing, missing)}"
        self._violate(f"{protocol} reveals that a name exists", text)

    async def _command(self, protocol, draw, session):
        await PROTOCOLS[protocol].command(session, draw)
        await asyncio.sleep(_PUSH_S)
        output = self._check_output(session, protocol)
        self._check_output(self.lasting, "an earlier command")
        before, self.state = self.state, self.world.protected_state()
        for key in {**before, **self.state}:
            if (old := before.get(key)) != (new := self.state.get(key)):
                self._violate(f"{protocol} changes what it may not", f"{key}: {old} -> {new}")
        return output

    def _check_output(self, session, cause):
        output = session.take_output()
        for secret in self.world.leaks_in(output):
            at = output.index(secret)
            self._violate(f"{cause} shows {secret.decode()}", output[max(0, at - 200) : at + 100])
        return output

    async def _check_grants(self, protocol):
        """Requires sending and reading to work exactly if the user has the right."""
        world, client, topic = self.world, PROTOCOLS[protocol], f"default/{PROBE}"
        end, session = world.machine_of(topic).next_offset, self._new_session()
        await client.send(self.lasting, PROBE, b"sent")
        await asyncio.sleep(_PUSH_S)
        has_sent = world.machine_of(topic).next_offset > end
        self._expect(protocol, "send", has_sent, f"produce {topic}" in world.rights, self.lasting)
        await world.purge_probe()
        await world.store(topic, b"WANTED")
        await client.read(session, PROBE)
        await asyncio.sleep(_PUSH_S)
        # A fetch of Kafka names no subscription.
        enough = {f"consume {topic}", f"consume {topic} queue" * (protocol != "kafka")}
        self._expect(protocol, "read", b"WANTED" in session.output, enough & world.rights, session)
        session.close()
        await asyncio.sleep(_PUSH_S)

    async def _check_channels(self, protocol):
        """Does the same for publishing and subscribing."""
        channels, client, rights = self.world.channels, PROTOCOLS[protocol], self.world.rights
        prefix, session = client.CHANNELS, self._new_session()
        before = channels.heard.count((prefix, PROBE))
        await client.publish(self.lasting, PROBE)
        await asyncio.sleep(_PUSH_S)
        has_sent = channels.heard.count((prefix, PROBE)) > before
        self._expect(protocol, "send", has_sent, f"produce {prefix}{PROBE}" in rights, self.lasting)
        await client.subscribe(session, PROBE)
        await channels.publish(prefix, PROBE, b"WANTED")
        await asyncio.sleep(_PUSH_S)
        has_read = b"WANTED" in session.output
        self._expect(protocol, "read", has_read, f"consume {prefix}{PROBE}" in rights, session)
        session.close()

    def _expect(self, protocol, action, has_worked, is_granted, session):
        self.report.facts[f"{protocol} {'may' if is_granted else 'may not'} {action}"] += 1
        if has_worked != bool(is_granted):
            rule = f"cannot {action} with" if is_granted else f"can {action} without"
            self._violate(f"{protocol} {rule} the right", session.output[-300:])

    def _new_session(self):
        return Session(self.world, self.random.choice(list(self.world.http)))

    def _violate(self, rule, text):
        self.report.violations.append((rule, f"{text}, with {sorted(self.world.entries)}"))


def _difference(one, other):
    at = next((n for n, (a, b) in enumerate(zip(one, other, strict=False)) if a != b), 0)
    return " or ".join(str(output[max(0, at - 120) : at + 160]) for output in (one, other))
