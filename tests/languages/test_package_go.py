"""A new Go module depends on the library as its README says, and runs the README's programs."""

import os
import shlex
import sys
from pathlib import Path

import pytest

from tests.languages.quick_start import check_quick_start, code_blocks, succeeds
from tests.tidy.source import ROOT

pytestmark = [pytest.mark.asyncio(loop_scope="session"), pytest.mark.language("go")]

README = ROOT / "clients/go/README.md"
PATH_WITH_SERVER = f"{Path(sys.executable).parent}:{os.environ['PATH']}"

# Declares what the README's fragments take for granted.
FRAGMENT_PRELUDE = """\
package fragments

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	quorumq "quorumq.io/client"
	"quorumq.io/client/otelquorumq"
	"quorumq.io/client/quorumqtest"
	pb "quorumq.io/client/quorumqv1"
)

var (
	ctx    context.Context
	client *quorumq.Client
	record *quorumq.Record
	lines  [][]byte
	check  func(error)
)

type Job struct{ Name string }

var _ quorumq.Codec = protoCodec{}
"""


def write_package(path: Path, source: str) -> None:
    path.parent.mkdir()
    path.write_text(source)


def as_declaration(fragment: str) -> str:
    return fragment if fragment.startswith(("type ", "func ")) else f"func _() {{\n{fragment}}}\n"


async def test_the_readme_works_in_a_new_module(cluster, tmp_path):
    sender, worker, *fragments = code_blocks(README, "go")
    assert len(worker[worker.index("func ") :].splitlines()) <= 10
    write_package(tmp_path / "sender/main.go", sender)
    write_package(tmp_path / "worker/main.go", worker)
    source = "\n".join([FRAGMENT_PRELUDE, *map(as_declaration, fragments)])
    write_package(tmp_path / "fragments/readme_test.go", source)

    await succeeds(["go", "mod", "init", "example.com/jobs"], tmp_path)
    (installation,) = code_blocks(README, "sh")
    for line in installation.splitlines():
        command = [word.replace("/path/to/quorumq", str(ROOT)) for word in shlex.split(line)]
        await succeeds(command, tmp_path)
    assert not await succeeds(["gofmt", "-l", "sender", "worker"], tmp_path)
    assert "opentelemetry" not in await succeeds(["go", "list", "-deps", "./worker"], tmp_path)
    await succeeds(["go", "build", "-o", "bin/", "./sender", "./worker"], tmp_path)
    command = ["go", "test", "-v", "-count=1", "-vet=off", "./fragments"]
    assert "--- PASS: TestSendingAJob" in await succeeds(command, tmp_path, PATH=PATH_WITH_SERVER)

    for _ in range(2):
        await check_quick_start(
            cluster,
            tmp_path,
            producer=[str(tmp_path / "bin/sender")],
            worker=[str(tmp_path / "bin/worker")],
        )
