"""Runs the examples of docs/protocols/activemq.md. A comment gives each line that they print."""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
from pathlib import Path

from node.local_cluster import LocalCluster
from tests.activemq.jms.programs import java_command
from tests.tidy.source import ROOT

_PAGE = (ROOT / "docs/protocols/activemq.md").read_text(encoding="utf-8")
_JAVA_PROGRAM = """
import jakarta.jms.*;
import org.apache.activemq.ActiveMQConnectionFactory;
import org.springframework.jms.core.JmsTemplate;

class Example { public static void main(String[] arguments) throws Exception { %s } }
"""


def examples(language: str, cluster: LocalCluster) -> str:
    node = cluster.nodes[1]
    source = "".join(re.findall(rf"^```{language}\n(.*?)^```$", _PAGE, re.DOTALL | re.MULTILINE))
    endpoints = {
        "61616": node.openwire_endpoint,
        "61613": node.stomp_endpoint,
        "61614": node.stomp_websocket_url,
    }
    source, count = re.subn("6161[346]", lambda port: endpoints[port[0]].split(":")[-1], source)
    assert count == 1
    return source


async def check(source: str, command: list[str], folder: Path = ROOT) -> None:
    printed = await asyncio.to_thread(
        subprocess.check_output, command, cwd=folder, text=True, timeout=120
    )
    assert printed.split() == re.findall(r" (?:#|//) (\w+)$", source, re.MULTILINE) != []


async def test_jms_and_spring(cluster: LocalCluster, tmp_path: Path) -> None:
    source = examples("java", cluster)
    (program := tmp_path / "Example.java").write_text(_JAVA_PROGRAM % source)
    await check(source, java_command("jakarta", str(program)))


async def test_stomp_py(cluster: LocalCluster) -> None:
    source = examples("python", cluster)
    await check(source, [sys.executable, "-P", "-c", source])


async def test_stompjs(cluster: LocalCluster) -> None:
    source = examples("js", cluster)
    command = ["node", "--experimental-websocket", "--input-type=module", "--eval", source]
    await check(source, command, ROOT / "tests/activemq/javascript")
