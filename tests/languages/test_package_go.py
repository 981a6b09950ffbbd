"""A new Go module depends on the library as its README says, and runs the README's programs."""

import shlex
from pathlib import Path

import pytest

from tests.languages.quick_start import check_quick_start, code_blocks, succeeds
from tests.tidy.source import ROOT

pytestmark = [pytest.mark.asyncio(loop_scope="session"), pytest.mark.language("go")]

README = ROOT / "clients/go/README.md"

# Declares what the README's fragments take for granted.
FRAGMENT_PRELUDE = """\
package fragments

import (
	"context"
	"errors"
	"fmt"
	"time"

	quorumq "quorumq.io/client"
	pb "quorumq.io/client/quorumqv1"
)

var (
	ctx    context.Context
	client *quorumq.Client
	record *quorumq.Record
	lines  [][]byte
	check  func(error)
)
"""


def write_package(folder: Path, source: str) -> None:
    folder.mkdir()
    (folder / "main.go").write_text(source)


async def test_the_readme_works_in_a_new_module(cluster, tmp_path):
    producer, worker, *fragments = code_blocks(README, "go")
    write_package(tmp_path / "producer", producer)
    write_package(tmp_path / "worker", worker)
    functions = [f"func _() {{\n{fragment}}}\n" for fragment in fragments]
    write_package(tmp_path / "fragments", "\n".join([FRAGMENT_PRELUDE, *functions]))

    await succeeds(["go", "mod", "init", "example.com/jobs"], tmp_path)
    (installation,) = code_blocks(README, "sh")
    for line in installation.splitlines():
        command = [word.replace("/path/to/quorumq", str(ROOT)) for word in shlex.split(line)]
        await succeeds(command, tmp_path)
    await succeeds(["go", "build", "./fragments"], tmp_path)
    await succeeds(["go", "build", "-o", "bin/", "./producer", "./worker"], tmp_path)

    await check_quick_start(
        cluster,
        tmp_path,
        producer=[str(tmp_path / "bin/producer")],
        worker=[str(tmp_path / "bin/worker")],
    )
