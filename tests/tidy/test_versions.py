"""All packages carry one version, and only a release carries the version of a release."""

import re

import pytest

from cluster.features import MACHINE_VERSION
from node.store.storage.folder import FORMAT_VERSION
from quorumq import __version__
from tests.tidy.source import ROOT

RELEASE = __version__.removesuffix(".dev0")
IS_DEVELOPMENT = __version__ != RELEASE
# Go, npm and Helm require a semantic version, which Maven accepts too.
SEMANTIC_VERSION = f"{RELEASE}-dev" if IS_DEVELOPMENT else RELEASE


def find_all(path, pattern):
    return re.findall(pattern, (ROOT / path).read_text(), re.MULTILINE)


@pytest.mark.parametrize(
    ("path", "pattern"),
    [
        ("clients/go/doc.go", r'^const Version = "(.+)"'),
        ("clients/go/README.md", r"quorumq.io/client@v(\S+)"),
        ("clients/java/pom.xml", r"^  <version>(.+)</version>"),
        ("clients/java/README.md", r"quorumq-client</artifactId>\s+<version>(.+)</version>"),
        ("clients/spring-boot/pom.xml", r"^  <version>(.+)</version>"),
        ("clients/spring-boot/README.md", r"^  <version>(.+)</version>"),
        ("clients/examples/shop/shipping/pom.xml", r"<quorumq.version>(.+)</"),
        ("clients/typescript/package.json", r'^  "version": "(.+)"'),
        ("clients/typescript/package-lock.json", r'^  "version": "(.+)"'),
        ("clients/typescript/README.md", r"quorumq-client-(\S+)\.tgz"),
        ("deploy/helm/quorumq/Chart.yaml", r'^(?:version|appVersion): "?([^"\n]+)'),
        ("docs/operate/deployment.md", r"\bquorumq:(\d+\.\S+)"),
    ],
)
def test_every_package_has_the_same_version(path, pattern):
    assert set(find_all(path, pattern)) == {SEMANTIC_VERSION}


def test_unreleased_changes_have_a_development_version():
    sections = find_all("CHANGELOG.md", r"^## \[?([\w.]+)")
    if IS_DEVELOPMENT:
        assert sections[0] == "Unreleased"
        assert RELEASE not in sections
    else:
        assert sections[0] == RELEASE


def test_a_new_format_needs_a_new_version():
    page = "docs/operate/upgrades.md"
    newest_formats = rf"^\| {re.escape(RELEASE)} \| [^|]*?(\d+) \| [^|]*?(\d+) \|"
    assert find_all(page, newest_formats) == [(str(MACHINE_VERSION), str(FORMAT_VERSION))]
