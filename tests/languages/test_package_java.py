"""Installs the Java library as its README says, and builds and runs the README's programs."""

import os
import shlex
from pathlib import Path

import pytest

from tests.languages.quick_start import check_quick_start, code_blocks, succeeds
from tests.tidy.source import ROOT

pytestmark = [pytest.mark.asyncio(loop_scope="session"), pytest.mark.language("java")]

README = ROOT / "clients/java/README.md"
QUICK_JVM = "-XX:TieredStopAtLevel=1"
MAVEN_JVM = f"{os.environ.get('MAVEN_OPTS', '')} {QUICK_JVM}"
QUIET = ["--batch-mode", "--quiet"]
POM = """\
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>com.example</groupId>
  <artifactId>jobs</artifactId>
  <version>1.0</version>
  <properties>
    <maven.compiler.release>25</maven.compiler.release>
    <project.build.sourceEncoding>UTF-8</project.build.sourceEncoding>
  </properties>
  <dependencies>{dependency}</dependencies>
  <build>
    <plugins>
      <plugin><artifactId>maven-compiler-plugin</artifactId><version>3.16.0</version></plugin>
      <plugin><artifactId>maven-dependency-plugin</artifactId><version>3.11.0</version></plugin>
    </plugins>
  </build>
</project>
"""
SNIPPETS = """\
import io.quorumq.client.*;
import io.quorumq.v1.*;
import java.nio.file.*;
import java.time.*;
import java.util.*;

class Snippets {{
{methods}
}}
"""


async def install(repository: Path) -> None:
    """Runs the README's command, but installs into another local repository.

    The build itself uses the developer's repository, because another one would recompile it all.
    """
    redirect = [
        "-Dmaven.install.skip",
        "install:install-file",
        "-DpomFile=pom.xml",
        "-Dfile=${project.build.directory}/${project.build.finalName}.jar",
        f"-DlocalRepositoryPath={repository}",
    ]
    command = shlex.split(code_blocks(README, "sh")[0])
    await succeeds([*command, *QUIET, *redirect], ROOT, MAVEN_OPTS=MAVEN_JVM)


def share_other_artifacts(repository: Path) -> None:
    """Links the developer's cache into the repository, except for an installed quorumq."""
    cache = Path.home() / ".m2/repository"
    for group in [*cache.glob("*"), *cache.glob("io/*")]:
        link = repository / group.relative_to(cache)
        if not link.exists():
            link.symlink_to(group)


def write_project(folder: Path) -> None:
    producer, worker, *snippets = code_blocks(README, "java")
    methods = "\n".join(
        f"void snippet{number}(QuorumqClient client) throws Exception {{\n{snippet}}}"
        for number, snippet in enumerate(snippets)
    )
    sources = folder / "src/main/java"
    sources.mkdir(parents=True)
    (sources / "Produce.java").write_text(producer)
    (sources / "Work.java").write_text(worker)
    (sources / "Snippets.java").write_text(SNIPPETS.format(methods=methods))
    (folder / "pom.xml").write_text(POM.format(dependency=code_blocks(README, "xml")[0]))


@pytest.mark.exhaustive
@pytest.mark.timeout(300)  # On a fresh clone, Maven first compiles the generated classes.
async def test_a_new_project_runs_the_quick_start(cluster, tmp_path):
    repository = tmp_path / "repository"
    await install(repository)
    assert (repository / "io/quorumq/quorumq-client").is_dir()
    share_other_artifacts(repository)

    project = tmp_path / "jobs"
    write_project(project)
    goals = ["compiler:compile", "dependency:build-classpath", "-Dmdep.outputFile=dependencies"]
    build = ["mvn", *QUIET, f"-Dmaven.repo.local={repository}", *goals]
    await succeeds(build, project, MAVEN_OPTS=MAVEN_JVM)
    dependencies = (project / "dependencies").read_text()

    class_path = os.pathsep.join(["target/classes", dependencies])
    java = ["java", QUICK_JVM, "--enable-native-access=ALL-UNNAMED", "-cp", class_path]
    await check_quick_start(cluster, project, producer=[*java, "Produce"], worker=[*java, "Work"])
