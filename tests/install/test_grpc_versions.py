"""The client works with the whole declared range of grpcio and protobuf."""

import ast
import shutil
import sys

import pytest

from tests.install.checks import check_client, check_server
from tests.install.environments import Environment, download, run
from tests.install.projects import CLIENT, SERVER, lowest
from tests.tidy.source import GENERATED, ROOT

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(600)]

OLDEST = [lowest(declared) for declared in CLIENT.dependencies]
(OLDEST_GRPCIO,) = (pin for pin in OLDEST if pin.startswith("grpcio=="))
(OLDEST_PROTOBUF,) = (pin for pin in OLDEST if pin.startswith("protobuf=="))
PINS = {
    "oldest": OLDEST,
    "newest": [],
    "oldest-grpcio": [OLDEST_GRPCIO],
    "oldest-protobuf": [OLDEST_PROTOBUF],
    **{f"grpcio-1.{minor}": [f"grpcio==1.{minor}.*"] for minor in (78, 80, 81, 82, 83, 84)},
}


def check_channels(environment):
    """Runs the tests that depend on how grpc.aio ends a call."""
    folder = environment.folder / "tests/conformance"
    folder.mkdir(parents=True)
    for name in ("http2_peer.py", "test_channel_endings.py"):
        shutil.copy(ROOT / "tests/conformance" / name, folder)
    # protobuf warns about generated code that it considers too old.
    environment.run("python", "-m", "pytest", "--asyncio-mode=auto", "-Werror:Protobuf", folder)


@pytest.mark.parametrize("versions", PINS)
def test_the_client(tmp_path, dist, versions):
    requirements = [*CLIENT.dependencies, *PINS[versions], "pytest-asyncio"]
    environment = Environment(tmp_path, download(requirements, tmp_path / "wheelhouse"))
    environment.install(*dist.glob("quorumq-*.whl"), *requirements)
    if versions != "newest":  # test_packages.py checks that installation.
        check_client(environment)
    check_channels(environment)


def test_the_server_beside_a_program_that_needs_protobuf_6(tmp_path, dist):
    wheelhouse = download([*SERVER.dependencies, "protobuf<7"], tmp_path / "wheelhouse")
    environment = Environment(tmp_path, wheelhouse)
    environment.install(*dist.glob("quorumq_server-*.whl"), "protobuf<7")
    check_server(environment)


def code_of(module):
    """Returns a module's code without comments, layout and the redundant base class `object`."""
    return ast.unparse(ast.parse(module.read_text().replace("(object):", ":")))


def test_the_oldest_compiler_generates_the_same_code(tmp_path):
    """This is what allows hatch_build.py to lower the version checks."""
    compiler = tmp_path / "compiler"
    pins = [OLDEST_GRPCIO.replace("grpcio", "grpcio-tools"), OLDEST_PROTOBUF]
    run(sys.executable, "-m", "pip", "install", "--no-compile", "-t", compiler, *pins, cwd=tmp_path)
    generator = ROOT / "clients/python/hatch_build.py"
    run("env", f"PYTHONPATH={compiler}", sys.executable, generator, tmp_path, cwd=tmp_path)
    modules = [module for folder in GENERATED for module in (ROOT / folder).glob("*_pb2*.py")]
    assert modules
    for module in modules:
        assert code_of(module) == code_of(tmp_path / module.relative_to(ROOT)), module
