"""The README's programs run on Python 3.15, in an environment that has the wheel and no server."""

import os
import re
import sys
import tarfile
from pathlib import Path

import pytest
import pytest_asyncio

from tests.languages.quick_start import check_quick_start, succeeds
from tests.tidy.source import ROOT

pytestmark = [pytest.mark.asyncio(loop_scope="session"), pytest.mark.language("python")]

LIBRARY = ROOT / "clients/python"
PYTHON = str(LIBRARY / "build/.installed/bin/python")
# A block that begins with a file's name is that file. The others run in order, in one program.
BLOCKS = re.findall(
    r"^```python\n(?:# (\w+\.py)\n)?(.*?)^```\n(?:\n```text\n(.*?)^```)?",
    (LIBRARY / "README.md").read_text(),
    re.DOTALL | re.MULTILINE,
)
RUN_WITH_AWAIT = """
import ast, asyncio, importlib.util, sys
assert sys.version_info >= (3, 15) and importlib.util.find_spec("node") is None
asyncio.run(eval(compile(sys.argv[1], "README", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)))
"""


@pytest_asyncio.fixture(loop_scope="session")
async def project(tmp_path):
    await succeeds(["make", "adapter"], LIBRARY)
    for name, source, _ in BLOCKS:
        if name:
            (tmp_path / name).write_text(source)
    return tmp_path


async def test_the_programs_and_examples_work(cluster, project):
    sender, worker = [PYTHON, "sender.py"], [PYTHON, "-u", "worker.py"]
    await check_quick_start(cluster, project, producer=sender, worker=worker)
    await succeeds(sender, project, QUORUMQ_SERVERS=cluster.servers)

    examples = "\n".join(source for name, source, _ in BLOCKS if not name)
    command = [PYTHON, "-W", "error", "-c", RUN_WITH_AWAIT, examples]
    printed = await succeeds(command, project, QUORUMQ_SERVERS=cluster.servers)
    assert printed == "".join(output for _, _, output in BLOCKS)


async def test_the_fixtures_find_the_server_on_the_path(project):
    pytest_command = [PYTHON, "-m", "pytest", "-q"]
    path = os.pathsep.join((str(Path(sys.executable).parent), os.defpath))
    assert "1 passed" in await succeeds(pytest_command, project, PATH=path)

    with pytest.raises(AssertionError, match="needs the command `quorumq` on the PATH"):
        await succeeds(pytest_command, project, PATH=str(project), HOME=str(project))


async def test_the_source_distribution_has_no_build_output(project):
    (path,) = LIBRARY.glob("build/*.tar.gz")
    with tarfile.open(path) as archive:
        tops = {Path(name).parts[1] for name in archive.getnames()}
    assert {"LICENSE", "README.md", "proto", "quorumq"} <= tops
    assert "build" not in tops
