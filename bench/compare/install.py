"""Installs pinned releases of the peers and their clients with the user's package managers."""

from __future__ import annotations

import fcntl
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


MINIMAL_CLIENT = "a minimal client"  # It is part of the benchmark.
PEERS = {
    "rabbitmq": PeerRelease("RabbitMQ", "4.2.5", "pika", "1.3.2"),
    "kafka": PeerRelease("Kafka", "4.4.0", "confluent-kafka", "2.16.2"),
}
# In these comparisons quorumq is driven by the peer's client too.
SAME_CLIENT = tuple(f"{name}-protocol" for name in ("kafka", "amqp", "redis", "activemq", "mqtt"))
KAFKA_PROTOCOL, AMQP_PROTOCOL, REDIS_PROTOCOL, ACTIVEMQ_PROTOCOL, MQTT_PROTOCOL = SAME_CLIENT
PEERS[KAFKA_PROTOCOL] = PEERS["kafka"]
PEERS[AMQP_PROTOCOL] = replace(PEERS["rabbitmq"], client="amqp091-go", client_version="1.17.0")
PEERS[REDIS_PROTOCOL] = PeerRelease("Redis", "8.8.0", MINIMAL_CLIENT, "")
PEERS[ACTIVEMQ_PROTOCOL] = PeerRelease("ActiveMQ", "6.3.3", "activemq-client", "6.3.3")
PEERS[MQTT_PROTOCOL] = replace(PEERS["rabbitmq"], client=MINIMAL_CLIENT, client_version="")
MOSQUITTO_VERSION = "2.0.20"
MIRROR_MAKER = "mirror-maker"
PEERS[MIRROR_MAKER] = PEERS["kafka"]
MIRROR_MAKER_VERSION = "4.3.1"
STEADY = "steady"
KAFKA_STEADY = "kafka-steady"
STEADY_COMPARISONS = (STEADY, KAFKA_STEADY)
PEERS[STEADY] = replace(PEERS["rabbitmq"], client="PerfTest", client_version="2.22.1")
PEERS[KAFKA_STEADY] = PEERS["kafka"]
PATTERNS = tuple(f"{one}-patterns" for one in ("amqp", "jms", "mqtt", "kafka", "sqs", "management"))
AMQP_PATTERNS, JMS_PATTERNS, MQTT_PATTERNS, KAFKA_PATTERNS, SQS_PATTERNS, MANAGEMENT_PATTERNS = (
    PATTERNS
)
# These patterns run on the brokers and drivers of another comparison.
SET_UP_LIKE = {
    AMQP_PATTERNS: AMQP_PROTOCOL,
    JMS_PATTERNS: ACTIVEMQ_PROTOCOL,
    MQTT_PATTERNS: MQTT_PROTOCOL,
    KAFKA_PATTERNS: KAFKA_PROTOCOL,
}
PEERS |= {patterns: PEERS[other] for patterns, other in SET_UP_LIKE.items()}
PEERS[MQTT_PATTERNS] = replace(PEERS["rabbitmq"], client="paho-mqtt", client_version="")
PEERS[SQS_PATTERNS] = PeerRelease("ElasticMQ", "1.7.1", "boto3", "")
PEERS[MANAGEMENT_PATTERNS] = replace(PEERS["rabbitmq"], client="aiohttp", client_version="")
FLOOR = "floor"  # This peer is part of the benchmark, so it needs no installation.
COMPARISONS = (*PEERS, FLOOR)
BACKLOG = "backlog"  # This comparison takes long, and runs only when it is named.
AMQP_CLIENT_SOURCES = Path(__file__).with_name("amqp_client")
ACTIVEMQ_SOURCES = Path(__file__).with_name("activemq")
_JAR_LISTS = {
    "Kafka": Path(__file__).parent,
    "ActiveMQ": ACTIVEMQ_SOURCES,
    "ElasticMQ": Path(__file__).with_name("elasticmq"),
}


def broker_folder(peer: str, cache: Path) -> Path:
    return cache / f"{PEERS[peer].name.lower()}-{PEERS[peer].version}"


def mirror_maker_folder(cache: Path) -> Path:
    return cache / f"{MIRROR_MAKER}-{MIRROR_MAKER_VERSION}"


def client_folder(peer: str, cache: Path) -> Path:
    return cache / f"{PEERS[peer].client}-{PEERS[peer].client_version}"


def require(*programs: str) -> None:
    for program in programs:
        if shutil.which(program) is None:
            raise ClusterFailed(f"{program} is required but was not found on PATH")


def compile_c(source: Path, target: Path, *flags: str) -> Path:
    """Builds one C file, and returns `target`."""
    require("cc")
    command = ["cc", "-std=c23", "-O2", *flags, "-o", str(target), str(source)]
    if code := subprocess.run(command, check=False).returncode:
        raise ClusterFailed(f"cannot build {source.name}: cc exited with code {code}")
    return target


def install(peer: str, cache: Path) -> None:
    peer = SET_UP_LIKE.get(peer, peer)
    release, broker, client = PEERS[peer], broker_folder(peer, cache), client_folder(peer, cache)
    if release.name in ("RabbitMQ", "Redis"):
        command = ["micromamba", "create", "--quiet", "--yes", "--prefix", str(broker)]
        command += ["--override-channels", "--channel", "conda-forge"]
        command += [f"{release.name.lower()}-server=={release.version}"]
    else:
        require("java")
        sources = _JAR_LISTS[release.name]
        command = _jar_command(release.name, release.version, sources, broker)
    install_once(broker, command)
    if peer == MIRROR_MAKER:
        jars, sources = mirror_maker_folder(cache), Path(__file__).with_name("mirror_maker")
        install_once(jars, _jar_command(release.name, MIRROR_MAKER_VERSION, sources, jars))
    if peer == AMQP_PROTOCOL:
        build_amqp_client(cache)
    elif peer == ACTIVEMQ_PROTOCOL:
        build_activemq_programs(cache)
    elif peer == MQTT_PROTOCOL:
        install_mosquitto(cache)
    elif peer == STEADY:
        require("java")
        sources = Path(__file__).with_name("perf_test")
        install_once(client, _jar_command(release.client, release.client_version, sources, client))
    elif release.client_version:  # Other clients are part of the benchmark, or of its environment.
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--target", str(client)]
        install_once(client, [*pip, f"{release.client}=={release.client_version}"])


def _jar_command(name: str, version: str, sources: Path, folder: Path) -> list[str]:
    command = ["mvn", "--quiet", "--batch-mode", "-f", str(sources / "pom.xml")]
    command += ["dependency:copy-dependencies", f"-DoutputDirectory={folder}"]
    return [*command, f"-D{name.lower()}.version={version}"]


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
    command = ["javac", "--release", "25", "-proc:none", "-cp", f"{jars}/*", "-d", str(classes)]
    install_once(classes, [*command, *map(str, sources)])
    return f"{classes}:{jars}/*"


def install_mosquitto(cache: Path) -> Path:
    """Returns the path of the server."""
    return install_from_conda("mosquitto", MOSQUITTO_VERSION, cache) / "sbin" / "mosquitto"


def install_from_conda(package: str, version: str, cache: Path) -> Path:
    """Returns the folder of this release of a package from conda-forge. It needs micromamba."""
    folder = cache / f"{package}-{version}"
    command = ["micromamba", "create", "--quiet", "--yes", "--prefix", str(folder)]
    command += ["--override-channels", "--channel", "conda-forge", f"{package}=={version}"]
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # pytest workers share the folder.
        install_once(folder, command)
    return folder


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
