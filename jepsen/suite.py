"""Many runs in a row: each a process of its own, none repeated, and a table at the end."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from jepsen.installation import REPOSITORY
from jepsen.run import new_folder
from jepsen.verdict import read_verdict

VALID, INVALID, UNKNOWN = 0, 1, 2  # exit codes

CI_SECONDS = 25
FULL_SECONDS = 120


@dataclass(frozen=True)
class Mix:
    """What one run of a suite is: options of `jepsen run`. `seconds` overrides the suite's."""

    workload: str
    nemeses: str
    options: tuple[str, ...] = ()
    seconds: float | None = None

    def __str__(self) -> str:
        return " ".join([self.workload, self.nemeses, *self.options])


STUBS = ("--client", "stubs")
SECURE = ("--secure",)
TIERED, ENCRYPTED = "--tiered", "--encrypted"
KAFKA = ("--client", "confluent-kafka")
JMS = "openwire,amqp10"
# If these overlapped, the cluster would rarely be available and the clients would achieve little.
THREE_FAULTS, IN_TURN = "partition,kill:leaders,power-loss-all", "--in-turn"
FOUR_FAULTS = f"pause,{THREE_FAULTS}"
# These targets leave the seed no harmless choice, such as a slight drift or a change of leader.
OTHER_FAULTS = "pause:leaders,clock:jump,membership:replace,disk-full:no-space,corrupt:one,clone"
FIVE_REPLICAS = ("--replication-factor", "5")
SOON_DEAD = ("--set", "dead_after_ms=3000")  # an empty node takes the place of the one before then
WORKERS = ("--nodes=3", "--workers=2", "--partitions=6")
# A node is near this limit from its start, so it runs with its memory alarm raised.
LOW_MEMORY = ("--set=memory_limit=128MiB", "--set=read_ahead_bytes_max=4KiB")
SITE_FAULTS = "kill,site-cut,partition"
# With these checkpoints, a standby that was cut off has to copy what it has missed.
TWO_SITES = (
    "--nodes=6",
    "--partitions=2",
    "--rate=600",
    "--set=checkpoint_entries_max=100",
    IN_TURN,
)
HANGING_DISKS = "hanging-disk:flushes,hanging-disk:writes"
SICK_DISKS = f"{HANGING_DISKS},slow-disk:one"
SUITES = {
    # Every protocol meets faults once. Runs are shared, because starting and draining are slow.
    "ci": (
        CI_SECONDS,
        (
            Mix("queue,bank", "kill:leaders", SECURE),
            Mix("sqs", "kill:leader,partition", seconds=20),
            # All clients share one event loop. If the Kafka producers saturate it, the handshakes
            # of the others time out.
            Mix(
                "log,groups,compaction,growth,amqp,redis",
                THREE_FAULTS,
                (*KAFKA, IN_TURN, "--nodes=3", "--rate=300"),
                30,
            ),
            Mix(f"stomp,mqtt,{JMS}", THREE_FAULTS, (IN_TURN, "--nodes=3", "--rate=900"), 20),
            Mix(
                "log,queue",
                OTHER_FAULTS,
                (*SOON_DEAD, IN_TURN, "--nodes=4", "--partitions=2", "--rate=200"),
                20,
            ),
            Mix(
                "log,pinned",
                HANGING_DISKS,
                (IN_TURN, "--nodes=3", "--partitions=3", "--rate=200"),
                1,
            ),
        ),
    ),
    "full": (
        FULL_SECONDS,
        (
            Mix("log", "kill:leader", ("--partitions", "20")),
            Mix("log", "partition", FIVE_REPLICAS),
            Mix("log", "partition:one-way"),
            Mix("log", "partition:bridge", FIVE_REPLICAS),
            Mix("log", "pause,packet-loss", STUBS),
            Mix("log", "power-loss-all"),
            Mix("log", "power-loss:during-pauses"),
            Mix("log", "fsync-error,disk-full"),
            Mix("log", "clock,rolling-restart"),
            Mix("log", "wipe:during-pauses", SOON_DEAD),
            Mix("log", "corrupt", SOON_DEAD),
            Mix("log", "membership"),
            Mix("producer-restart", "kill,partition"),
            Mix("compare-and-append", "pause,rate-limit"),
            Mix("registers", "kill,partition"),
            Mix("queue", "kill:leaders"),
            Mix("keys", "kill,partition"),
            Mix("dead-letter", "kill,pause", STUBS),
            Mix("delayed", "kill,partition"),
            Mix("groups", "kill,partition"),
            Mix("sqs", "kill:leader,partition", SECURE),
            Mix("log,groups", "kill,partition", KAFKA),
            Mix("log,groups", THREE_FAULTS, (*KAFKA, IN_TURN)),
            Mix("consumer-groups,share-groups", "kill,partition", ("--rate=600",)),
            Mix("consumer-groups,share-groups", FOUR_FAULTS, (IN_TURN, "--rate=600")),
            Mix("compaction", THREE_FAULTS, (*KAFKA, IN_TURN, "--rate=300")),
            Mix("growth,growth-groups", THREE_FAULTS, (IN_TURN, "--rate=300")),
            Mix("compaction,growth,growth-groups", "kill,partition", ("--rate=450",)),
            Mix("amqp", THREE_FAULTS, (IN_TURN,)),
            Mix("amqp", "kill,partition", SECURE),
            Mix("redis", THREE_FAULTS, (IN_TURN,)),
            Mix("redis", "kill,partition,clock", (*SECURE, IN_TURN)),
            Mix("stomp", THREE_FAULTS, (IN_TURN,)),
            Mix("stomp", "kill,partition,pause", (*SECURE, IN_TURN)),
            Mix("mqtt", THREE_FAULTS, (IN_TURN, "--rate=900")),
            Mix("mqtt", "partition:one-node,kill:one,pause:one,power-loss", (*SECURE, IN_TURN)),
            Mix("log,queue,groups,amqp", "kill,partition", (*LOW_MEMORY, IN_TURN, "--rate=600")),
            Mix("redis,stomp,mqtt", "kill,partition", (*LOW_MEMORY, IN_TURN, "--rate=600")),
            Mix("log", "kill,partition", FIVE_REPLICAS),
            Mix("keys", "partition,pause"),
            Mix("bank", FOUR_FAULTS, (IN_TURN,)),
            Mix("bank", FOUR_FAULTS, (*KAFKA, IN_TURN)),
            Mix(
                "log,queue",
                "kill-worker,kill,power-loss,power-loss-all",
                (*WORKERS, IN_TURN, "--rate=600"),
            ),
            Mix("reuse", FOUR_FAULTS, (IN_TURN,)),
            Mix("reuse", "kill,wipe,membership", (*SOON_DEAD, IN_TURN)),
            Mix("mirror", SITE_FAULTS, TWO_SITES),
            Mix("mirror-forced", SITE_FAULTS, TWO_SITES),
            Mix("log,queue", f"wipe,{THREE_FAULTS}", (TIERED, ENCRYPTED, *SOON_DEAD, IN_TURN)),
            Mix("outage", "power-loss,power-loss-all", ("--nodes=3", IN_TURN), 60),
            Mix("outage", "power-loss,kill-worker", (*WORKERS, ENCRYPTED, IN_TURN), 60),
            Mix(JMS, THREE_FAULTS, (IN_TURN, "--nodes=3", "--rate=600"), 45),
            Mix(JMS, "kill,partition,pause", (*SECURE, IN_TURN, "--nodes=3", "--rate=600"), 45),
            Mix("bystanders", "rolling-restart:planned", (IN_TURN, "--nodes=3"), 1),
            Mix("log,queue", "clone,kill", (*SECURE, *WORKERS, IN_TURN), 60),
            Mix("log,queue,amqp,pinned", SICK_DISKS, (IN_TURN, "--rate=600")),
            Mix("log,queue,pinned", SICK_DISKS, (*SECURE, *WORKERS, IN_TURN, "--rate=450")),
            Mix("log,pinned", "slow-disk:lasting", (IN_TURN, "--nodes=3", "--rate=200"), 1),
            Mix("bank,redis,mqtt", "hanging-disk,slow-disk,power-loss", ("--rate=600",)),
        ),
    ),
}


_HEAD = "| run | seed | verdict | succeeded | indeterminate | seconds |\n|---|---|---|---|---|---|"


def run_suite(name: str, numbers: Sequence[int], *, seed: int, seconds: float | None = None) -> int:
    """All of its mixes, or those with these numbers, from 1 on. The worst exit code of its runs:
    invalid before unknown before valid."""
    default_s, mixes = SUITES[name]
    codes, rows = [], []
    for number in numbers or range(1, len(mixes) + 1):
        mix, mix_seed, began = mixes[number - 1], seed + number - 1, time.monotonic()
        folder = new_folder(mix.workload, mix.nemeses.split(","), mix_seed)
        code = _run(mix, folder, seconds=seconds or mix.seconds or default_s, seed=mix_seed)
        codes.append(code)
        rows.append(_row(mix, mix_seed, code, folder, time.monotonic() - began))
    print("\n".join(["", _HEAD, *rows, ""]))
    print(f"{codes.count(0)} passed, {len(codes) - codes.count(0)} failed")
    return next((code for code in (INVALID, UNKNOWN) if code in codes), VALID)


def _run(mix: Mix, folder: Path, *, seconds: float, seed: int) -> int:
    """In a process of its own: gRPC's threads stay in the network in which they began."""
    command = [sys.executable, "-m", "jepsen", "run", f"--folder={folder}"]
    command += [f"--workload={mix.workload}", f"--nemesis={mix.nemeses}", *mix.options]
    command += [f"--seconds={seconds}", f"--seed={seed}"]
    return subprocess.run(command, cwd=REPOSITORY, stdin=subprocess.DEVNULL).returncode


def _row(mix: Mix, seed: int, code: int, folder: Path, took_s: float) -> str:
    try:
        operations = read_verdict(folder).operations.values()
    except FileNotFoundError:
        return f"| {mix} | {seed} | could not run | | | {took_s:.0f} |"
    ended = [sum(of.get(kind, 0) for of in operations) for kind in ("ok", "info")]
    word = {VALID: "valid", INVALID: "invalid"}.get(code, "unknown")
    return f"| {mix} | {seed} | {word} | {ended[0]:,} | {ended[1]:,} | {took_s:.0f} |"
