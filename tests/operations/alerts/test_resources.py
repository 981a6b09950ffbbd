"""The alerts of a node's memory, clock, certificates and keys."""

import pytest

from jepsen.nemeses.clock import faked_clock, set_clock
from node.base.encryption.key_file import create_key_file
from node.local_cluster import LocalCluster
from tests.operations.alerts.harness import restart, run, scenario, watched

pytestmark = pytest.mark.exhaustive


@scenario(fires=["MemoryAlarm"], follows=["memory.md#the-memory-alarm"])
async def test_the_memory_limit_is_raised():
    cluster = LocalCluster(1, kafka=True, amqp=True)
    async with watched(cluster) as alerts:
        await restart(cluster, 1, memory_limit="128MiB")
        await alerts.until_firing("MemoryAlarm")
        await restart(cluster, 1, memory_limit="1GiB")
        await alerts.until_quiet()


@scenario(fires=["ClockJumped"], follows=["clocks.md#when-most-clocks-jump"])
async def test_a_clock_is_corrected(tmp_path):
    clock = tmp_path / "clock"
    async with watched(LocalCluster(1, environment=faked_clock(clock))) as alerts:
        set_clock(clock, "+86400")
        await alerts.until_firing("ClockJumped")
        set_clock(clock, "+0")
        await alerts.until_quiet()


@scenario(fires=["LongDowntime", "ClockJumped"], follows=["clocks.md#starting-after-a-downtime"])
async def test_a_long_stop_pages_only_if_the_clock_is_wrong(tmp_path):
    clock = tmp_path / "clock"
    cluster = LocalCluster(1, environment=faked_clock(clock))
    set_clock(clock, "-86400")
    async with watched(cluster) as alerts:
        await cluster.stop()
        set_clock(clock, "+0")
        await cluster.start()
        await alerts.until_firing("LongDowntime")
        await alerts.until_quiet(except_for="LongDowntime")
        await cluster.stop()
        set_clock(clock, "+86400")
        await cluster.start()
        await alerts.until_firing("ClockJumped")
        set_clock(clock, "+0")
        await alerts.until_quiet(except_for="LongDowntime")


@scenario(
    fires=["CertificateAboutToExpire"],
    follows=["tls.md#reloading-and-expiry", "tls.md#rotating-the-ca"],
)
async def test_a_certificate_is_renewed_by_a_new_ca():
    cluster = LocalCluster(1, secure=True)
    directory = cluster.tls.ca_file.parent
    async with watched(cluster) as alerts:
        await run(cluster, f"tls renew --all --days 1 --dir {directory}")
        await alerts.until_firing("CertificateAboutToExpire", certificate="node")
        for step in ("rotate-ca", "renew --all", "retire-ca"):
            await run(cluster, f"tls {step} --dir {directory}")
        await alerts.until_quiet()


@scenario(
    follows=["encryption.md#encrypting-an-existing-cluster", "encryption.md#rotating-the-key"]
)
async def test_a_cluster_is_encrypted_and_its_key_rotated():
    cluster = LocalCluster(1)
    async with watched(cluster) as alerts:
        create_key_file(cluster.key_file)
        await restart(cluster, 1, encryption_key_file=cluster.key_file)
        await run(cluster, "cluster encryption")
        await run(cluster, f"key rotate {cluster.key_file}")
        await alerts.until_quiet()
