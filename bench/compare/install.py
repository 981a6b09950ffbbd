"""Installs pinned releases of the peers and their clients with the user's package managers."""

from __future__ import annotations

import hashlib
import shutil
import subprocess
import sys
from dataclasses import dataclass, replace
from pathlib import Path

from bench.cluster import ClusterFailed


@dataclass(frozen=True)
class PeerRelease:
    name: str
    version: str
    client: str
    client_version: str

    def __str__(self) -> str:
        return f"{self.name} {self.version} with {self.client} {self.client_version}".rstrip()


PEERS = {
    "rabbitmq": PeerRelease("RabbitMQ", "4.2.5", "pika", "1.3.2"),
    "kafka": PeerRelease("Kafka", "4.4.0", "confluent-kafka", "2.16.2"),
}
# In these comparisons quorumq is driven by the peer's client too.
SAME_CLIENT = ("kafka-protocol", "amqp-protocol", "redis-protocol", "activemq-protocol")
KAFKA_PROTOCOL, AMQP_PROTOCOL, REDIS_PROTOCOL, ACTIVEMQ_PROTOCOL = SAME_CLIENT
PEERS[KAFKA_PROTOCOL] = PEERS["kafka"]
PEERS[AMQP_PROTOCOL] = replace(PEERS["rabbitmq"], client="amqp091-go", client_version="1.17.0")
PEERS[REDIS_PROTOCOL] = PeerRelease("Redis", "8.8.0", "a minimal client", "")
PEERS[ACTIVEMQ_PROTOCOL] = PeerRelease("ActiveMQ", "6.3.3", "activemq-client", "6.3.3")
FLOOR = "floor"  # This peer is part of the benchmark, so it needs no installation.
COMPARISONS = (*PEERS, FLOOR)
AMQP_CLIENT_SOURCES = Path(__file__).with_name("amqp_client")
ACTIVEMQ_SOURCES = Path(__file__).with_name("activemq")


def broker_folder(peer: str, cache: Path) -> Path:
    return cache / f"{PEERS[peer].name.lower()}-{PEERS[peer].version}"


def client_folder(peer: str, cache: Path) -> Path:
    return cache / f"{PEERS[peer].client}-{PEERS[peer].client_version}"


def require(*programs: str) -> None:
    for program in programs:
        if shutil.which(program) is None:
            raise ClusterFailed(f"{program} is required but was not found on PATH")


def install(peer: str, cache: Path) -> None:
    release, broker, client = PEERS[peer], broker_folder(peer, cache), client_folder(peer, cache)
    if peer in ("rabbitmq", AMQP_PROTOCOL, REDIS_PROTOCOL):
        command = ["micromamba", "create", "--quiet", "--yes", "--prefix", str(broker)]
        command += ["--override-channels", "--channel", "conda-forge"]
        command += [f"{release.name.lower()}-server=={release.version}"]
    else:
        require("java")
        sources = ACTIVEMQ_SOURCES if peer == ACTIVEMQ_PROTOCOL else Path(__file__).parent
        command = ["mvn", "--quiet", "--batch-mode", "-f", str(sources / "pom.xml")]
        command += ["dependency:copy-dependencies"]
        command += [f"-D{release.name.lower()}.version={release.version}"]
        command += [f"-DoutputDirectory={broker}"]
    install_once(broker, command)
    if peer == AMQP_PROTOCOL:
        build_amqp_client(cache)
    elif peer == ACTIVEMQ_PROTOCOL:
        build_activemq_programs(cache)
    elif peer != REDIS_PROTOCOL:
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--target", str(client)]
        install_once(client, [*pip, f"{release.client}=={release.client_version}"])


def amqp_client_program(cache: Path) -> Path:
    return client_folder(AMQP_PROTOCOL, cache) / "amqp-client"


def build_amqp_client(cache: Path) -> Path:
    """Compiles the Go client unless it is up to date, and returns the path of the program."""
    require("go")
    program = amqp_client_program(cache)
    command = ["go", "build", "-buildvcs=false", "-o", str(program), "."]
    built = subprocess.run(command, cwd=AMQP_CLIENT_SOURCES, stdout=sys.stderr, check=False)
    if built.returncode:
        raise ClusterFailed(f"cannot build {program.name}: go exited with code {built.returncode}")
    return program


def build_activemq_programs(cache: Path) -> str:
    """Compiles the broker's launcher and the JMS client once, and returns their class path."""
    sources = sorted(ACTIVEMQ_SOURCES.glob("src/*.java"))
    digest = hashlib.sha256(b"".join(map(Path.read_bytes, sources))).hexdigest()[:12]
    jars = broker_folder(ACTIVEMQ_PROTOCOL, cache)
    classes = jars / f"classes-{digest}"
    command = ["javac", "--release", "17", "-proc:none", "-cp", f"{jars}/*", "-d", str(classes)]
    install_once(classes, [*command, *map(str, sources)])
    return f"{classes}:{jars}/*"


def install_once(folder: Path, command: list[str]) -> None:
    """Runs a command that creates `folder`, unless it has already completed."""
    complete, unfinished = folder / ".installed", Path(f"{folder}.installing")
    if complete.exists():
        return
    require(command[0])
    if folder.exists():
        if not unfinished.exists():
            raise ClusterFailed(f"{folder} exists but was not installed by this command")
        shutil.rmtree(folder)
    print(f"Installing {folder}", file=sys.stderr)
    folder.parent.mkdir(parents=True, exist_ok=True)
    unfinished.touch()
    if code := subprocess.run(command, stdout=sys.stderr, check=False).returncode:
        raise ClusterFailed(f"cannot install {folder.name}: {command[0]} exited with code {code}")
    unfinished.rename(complete)
