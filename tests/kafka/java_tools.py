"""Runs Kafka's console tools and the checks of the Java client in one JVM."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

BUILD = Path(__file__).with_name("build")
# These JVMs end before the optimizing compiler or a concurrent collector pays off.
JAVA = ("java", "-Xmx300m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")
# These are the classes that the scripts bin/kafka-NAME.sh start.
_TOOLS = {
    "acls": "AclCommand",
    "broker-api-versions": "BrokerApiVersionsCommand",
    "cluster": "ClusterTool",
    "configs": "ConfigCommand",
    "console-consumer": "consumer.ConsoleConsumer",
    "console-producer": "ConsoleProducer",
    "console-share-consumer": "consumer.ConsoleShareConsumer",
    "consumer-groups": "consumer.group.ConsumerGroupCommand",
    "delete-records": "DeleteRecordsCommand",
    "get-offsets": "GetOffsetShell",
    "groups": "GroupsCommand",
    "leader-election": "LeaderElectionCommand",
    "log-dirs": "LogDirsCommand",
    "reassign-partitions": "reassign.ReassignPartitionsCommand",
    "share-groups": "consumer.group.ShareGroupCommand",
    "topics": "TopicCommand",
    "transactions": "TransactionsCommand",
}


class ToolResult(NamedTuple):
    status: int
    output: str
    errors: str


class JavaTools:
    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def main(self, main_class: str, *arguments: str, text: str = "") -> ToolResult:
        call = {"main": main_class, "arguments": arguments, "input": text}
        print(json.dumps(call), file=self._process.stdin, flush=True)
        try:
            return ToolResult(**json.loads(self._process.stdout.readline()))
        except BaseException:
            self._process.kill()  # Otherwise the next call would get this call's result.
            raise

    def attempt(self, tool: str, bootstrap: str, arguments: str, text: str = "") -> ToolResult:
        words, server = arguments.split(), ["--bootstrap-server", bootstrap]
        words = server + words if tool == "transactions" else words + server
        return self.main(f"org.apache.kafka.tools.{_TOOLS[tool]}", *words, text=text)

    def run(self, tool: str, bootstrap: str, arguments: str, text: str = "") -> str:
        """Returns the output. Some tools report a failure only in their output or their log."""
        result = self.attempt(tool, bootstrap, arguments, text)
        assert result.status == 0, result
        assert "Error" not in result.output, result
        assert "Exception" not in result.errors, result
        return result.output


@contextmanager
def java_tools() -> Iterator[JavaTools]:
    assert (BUILD / "classes").exists(), "run `make -C tests/kafka programs` first"
    command = [*JAVA, "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"]
    command += ["-cp", f"{BUILD}/classes:{BUILD}/jars/*", "ToolRunner"]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, encoding="utf-8") as process:
        try:
            yield JavaTools(process)
        finally:
            process.kill()
