"""Builds the Dockerfile with buildah, and runs the image's default command."""

import shutil
from uuid import uuid4

import pytest

from tests.image.buildah import BuildahContainer, build, buildah, ensure_base_image
from tests.operations.containers import Network, can_isolate
from tests.operations.standalone import DEFINITIONS, PUBLISHED_PORTS, check_standalone_node

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(900)]


@pytest.fixture
def image(tmp_path):
    if not can_isolate():
        pytest.skip("needs root, network namespaces and iproute2")
    assert shutil.which("buildah"), "install buildah and debootstrap"
    ensure_base_image(tmp_path)
    tag = f"localhost/quorumq-test-{uuid4().hex}"
    build(tag)
    yield tag
    buildah("rmi", tag)


@pytest.fixture
def network(image, tmp_path):
    network = Network(tmp_path)
    yield network
    network.close()


def test_the_default_command_runs_a_standalone_node(image, network, tmp_path):
    (tmp_path / "definitions.yaml").write_text(DEFINITIONS)
    # The data stays in the container's own volume. buildah 1.28 would choose at random between
    # that and a mount at the same path.
    volumes = {"/etc/quorumq/definitions.yaml": tmp_path / "definitions.yaml"}
    container = BuildahContainer(network, image, volumes)
    config = container.config
    assert config["User"] == "10001:10001"
    assert list(config["Volumes"]) == ["/var/lib/quorumq"]
    assert {f"{port}/tcp" for port in PUBLISHED_PORTS} <= config["ExposedPorts"].keys()
    check_standalone_node(network, container, [*config["Entrypoint"], *config["Cmd"]], 0)
