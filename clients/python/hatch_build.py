"""Generates the protobuf modules of a build, and adds the console's libraries to the server.

Both distributions use this hook. It lives in the client's folder so that the client's source
distribution can be built without the rest of the repository. `make proto` runs it as a script,
whose argument is the tree to generate into.
"""

from __future__ import annotations

import os
import re
import runpy
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


def minimum_version(name: str, dependencies: Sequence[str]) -> str:
    (declared,) = (one for one in dependencies if one.startswith(f"{name}>="))
    return declared.removeprefix(f"{name}>=").partition(",")[0]


def lower_version_checks(folder: Path, dependencies: Sequence[str]) -> None:
    """Makes the generated modules accept the oldest declared grpcio and protobuf.

    They would reject any release older than their compiler. The compiler of the oldest releases
    installs neither beside protobuf 7 nor from a wheel on the newest Python. It generates the same
    code apart from these numbers, which tests/install/test_grpc_versions.py verifies.
    """
    grpcio = minimum_version("grpcio", dependencies)
    protobuf = minimum_version("protobuf", dependencies)
    for module in folder.glob("*_pb2_grpc.py"):
        _replace_version(module, r"(?<=GRPC_GENERATED_VERSION = ')[\d.]+", grpcio)
    for module in folder.glob("*_pb2.py"):
        _replace_version(
            module, r"(?<=Domain\.PUBLIC,\n    )\d+,\s+\d+,\s+\d+", protobuf.replace(".", ", ")
        )


def _replace_version(module: Path, pattern: str, version: str) -> None:
    source, count = re.subn(pattern, version, module.read_text(encoding="utf-8"))
    if count != 1:
        raise ValueError(f"expected one version check in {module.name}, found {count}")
    module.write_text(source, encoding="utf-8")


def generate(
    protos: Path, packages: Mapping[str, str], dependencies: Sequence[str], tree: Path
) -> None:
    """Compiles each package under `protos` and replaces its folder in `tree` with the result.

    `packages` maps a protobuf package, such as `quorumq/v1`, to a folder relative to `tree`.
    If the compiler fails, `tree` is unchanged.
    """
    sources = []
    for package in packages:
        found = sorted((protos / package).glob("*.proto"))
        if not found:
            raise FileNotFoundError(
                f"no .proto files in {protos / package}: build from a complete checkout "
                "of the repository or from a source distribution"
            )
        sources += [path.relative_to(protos).as_posix() for path in found]
    with tempfile.TemporaryDirectory() as output:
        options = [f"--{kind}_out={output}" for kind in ("python", "pyi", "grpc_python")]
        compiler = [sys.executable, "-m", "grpc_tools.protoc", "--proto_path=."]
        subprocess.run([*compiler, *options, *sources], cwd=protos, check=True)
        for package in packages:
            lower_version_checks(Path(output, package), dependencies)
        for package, folder in packages.items():
            target = tree / folder
            if target.exists():
                shutil.rmtree(target)
            shutil.copytree(Path(output, package), target)
            (target / "__init__.py").write_text('"""Generated from proto/. Do not edit."""\n')


def console_libraries(console: Path, scratch: Path | None) -> Path | None:
    """Returns a folder with the console's libraries, downloading them unless the tree has them.

    Downloads go to `scratch`, or into the tree if it is None. The broker works without its console,
    so a failure is only a warning unless QUORUMQ_REQUIRE_CONSOLE is set.
    """
    libraries = runpy.run_path(str(console / "libraries.py"))
    in_tree: Path = libraries["VENDOR"]
    if libraries["is_installed"]():
        return in_tree
    try:
        libraries["install"](scratch or in_tree)
    except libraries["LibraryUnavailable"] as error:
        if os.environ.get("QUORUMQ_REQUIRE_CONSOLE"):
            raise
        print(f"warning: building without the web console: {error}", file=sys.stderr)
        return None
    return scratch or in_tree


class ProtobufHook(BuildHookInterface[Any]):
    """Adds generated modules to a wheel, and their sources to a source distribution.

    If the `console` option names a folder, both also get the console's libraries.
    """

    _output: tempfile.TemporaryDirectory[str] | None = None

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        root = Path(self.root)
        packages: dict[str, str] = self.config["packages"]
        dependencies: list[str] = self.metadata.config["project"]["dependencies"]
        # In a checkout, the client's folder has no proto/ of its own.
        protos = root / "proto" if (root / "proto").is_dir() else root.parent.parent / "proto"
        included = build_data["force_include"]
        # Except in an editable installation, the source tree stays untouched: it may be read-only,
        # or nodes may be running from it.
        self._output = tempfile.TemporaryDirectory()
        tree = Path(self._output.name)
        if self.target_name == "sdist":
            included.update({str(protos / name): f"proto/{name}" for name in packages})
            # The client's LICENSE is a link out of its folder, which pip would refuse to unpack.
            included.pop(str(root / "LICENSE"), None)
            included[str((root / "LICENSE").resolve())] = "LICENSE"
        elif version == "editable":
            generate(protos, packages, dependencies, root)
        else:
            generate(protos, packages, dependencies, tree)
            included.update({str(tree / folder): name for name, folder in packages.items()})
        if console := self.config.get("console"):
            if version == "editable":
                console_libraries(root / console, None)
            elif vendor := console_libraries(root / console, tree / "vendor"):
                included[str(vendor)] = f"{console}/static/vendor"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        if self._output is not None:
            self._output.cleanup()


def main() -> None:
    repository = Path(__file__).resolve().parents[2]
    project = tomllib.loads((repository / "pyproject.toml").read_text(encoding="utf-8"))
    packages = project["tool"]["hatch"]["build"]["hooks"]["custom"]["packages"]
    generate(repository / "proto", packages, project["project"]["dependencies"], Path(sys.argv[1]))


if __name__ == "__main__":
    main()
