"""Builds the Dockerfile with buildah, and runs the image's default command."""

import json

import pytest

from tests.image.buildah import BuildahContainer
from tests.operations.standalone import (
    DEFINITIONS,
    PUBLISHED_PORTS,
    check_standalone_node,
    wait_until_container_is_healthy,
)

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(900)]


def test_the_default_command_runs_a_standalone_node(image, network, tmp_path):
    (tmp_path / "definitions.yaml").write_text(DEFINITIONS)
    # The data stays in the container's own volume. buildah 1.28 would choose at random between
    # that and a mount at the same path.
    volumes = {"/etc/quorumq/definitions.yaml": tmp_path / "definitions.yaml"}
    container = BuildahContainer(network, image, volumes, {"QUORUMQ_AUTH_MODE": "disabled"})
    config = container.config
    assert config["User"] == "10001:10001"
    assert list(config["Volumes"]) == ["/var/lib/quorumq"]
    assert {f"{port}/tcp" for port in PUBLISHED_PORTS} <= config["ExposedPorts"].keys()
    check_standalone_node(network, container, [*config["Entrypoint"], *config["Cmd"]], 0)


def test_variables_set_up_a_node_whose_restart_keeps_manual_changes(image, network, tmp_path):
    (tmp_path / "password").write_text("an-example-password\n")
    environment = {
        "QUORUMQ_DEFAULT_USER": "admin",
        "QUORUMQ_DEFAULT_PASSWORD_FILE": "/run/password",
        "QUORUMQ_DEFINITIONS": "{topics: [{name: orders, partitions: 3}], users: [{name: ada}]}",
        "RABBITMQ_DEFAULT_USER": "ignored",
    }
    volumes = {"/run/password": tmp_path / "password"}
    container = BuildahContainer(network, image, volumes, environment, user="123456:0")
    command = [*container.config["Entrypoint"], *container.config["Cmd"]]

    def as_admin(*arguments):
        login = ["QUORUMQ_USER=admin", "QUORUMQ_PASSWORD_FILE=/run/password"]
        return container.run("env", *login, "quorumq", *arguments).stdout

    container.start("node", command)
    wait_until_container_is_healthy(container)
    assert "UNAUTHENTICATED" in container.run("quorumq", "topic", "list", check=False).stderr
    as_admin("topic", "alter", "orders", "--partitions=6")
    as_admin("user", "disable", "ada")
    changed = as_admin("definitions", "export")
    assert "partitions: 6" in changed
    assert container.stop(40) == 0

    container.start("node", command)
    wait_until_container_is_healthy(container)
    assert as_admin("definitions", "export") == changed
    assert json.loads(as_admin("-o", "json", "token", "create", "--access-key"))["secret"]
    assert container.stop(40) == 0
    log = (tmp_path / "node.log").read_text()
    assert log.count("this standalone node is ready") == 2
    assert "instead of RABBITMQ_DEFAULT_USER, use QUORUMQ_DEFAULT_USER" in log
    assert "an-example-password" not in log
