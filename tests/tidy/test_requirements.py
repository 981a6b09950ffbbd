"""The two pyproject.toml files and the lock agree with each other."""

import re

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.install.projects import CLIENT, SERVER
from tests.tidy.source import ROOT


def test_the_server_declares_the_requirements_of_the_client_it_contains() -> None:
    assert set(CLIENT.dependencies) <= set(SERVER.dependencies)
    assert CLIENT.build_requirements == SERVER.build_requirements


def test_the_server_does_not_ask_an_index_for_the_client() -> None:
    assert CLIENT.name not in [Requirement(declared).name for declared in SERVER.dependencies]


def test_the_lock_satisfies_the_declarations() -> None:
    lock = (ROOT / "requirements.lock").read_text()
    locked = dict(re.findall(r"^([\w.-]+)==(\S+)", lock, re.MULTILINE))
    for requirement in map(Requirement, SERVER.dependencies + SERVER.build_requirements):
        assert locked[canonicalize_name(requirement.name)] in requirement.specifier, requirement
