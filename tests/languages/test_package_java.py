"""Builds and runs the examples of the Java READMEs in projects outside the checkout."""

import os
import re
import shlex
import shutil
import sys
import zipfile
from pathlib import Path

import pytest
import pytest_asyncio

from tests.languages.quick_start import (
    JVM_TERMINATED,
    check_quick_start,
    code_blocks,
    running,
    succeeds,
)
from tests.tidy.source import ROOT

pytestmark = [
    pytest.mark.asyncio(loop_scope="session"),
    pytest.mark.language("java"),
    pytest.mark.timeout(600),  # On a fresh clone, Maven first compiles the generated classes.
]

LIBRARY = ROOT / "clients/java"
README = LIBRARY / "README.md"
STARTER_README = ROOT / "clients/spring-boot/README.md"
QUICK_JVM = "-XX:TieredStopAtLevel=1"
MAVEN_ENVIRONMENT = {
    "MAVEN_OPTS": f"{os.environ.get('MAVEN_OPTS', '')} {QUICK_JVM}",
    "PATH": os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"])),
}
QUIET = ["--batch-mode", "--quiet"]

BOOT = "org.springframework.boot:spring-boot-dependencies"
# The oldest versions that the README promises. Boot 4.0 chooses that of Jackson.
OLDEST = ("io.grpc:grpc-bom:1.64.0", "com.google.protobuf:protobuf-bom:4.28.3", f"{BOOT}:4.0.0")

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
  <dependencyManagement><dependencies>{boms}</dependencies></dependencyManagement>
  <dependencies>{dependencies}</dependencies>
  <build>
    <plugins>
      <plugin><artifactId>maven-compiler-plugin</artifactId><version>3.16.0</version></plugin>
      <plugin><artifactId>maven-dependency-plugin</artifactId><version>3.11.0</version></plugin>
      <plugin><artifactId>maven-surefire-plugin</artifactId><version>3.7.0</version></plugin>
    </plugins>
  </build>
</project>
"""
SNIPPETS = """\
import static org.junit.jupiter.api.Assertions.*;

import com.google.protobuf.Message;
import io.opentelemetry.api.GlobalOpenTelemetry;
import io.quorumq.client.*;
import io.quorumq.v1.*;
import java.lang.reflect.Type;
import java.nio.file.*;
import java.time.*;
import java.util.*;
import org.junit.jupiter.api.*;

class Snippets {{
{methods}
}}
"""


def dependency(coordinates: str, scope: str) -> str:
    group, artifact, version = coordinates.split(":")
    kind = "pom" if scope == "import" else "jar"
    return (
        f"<dependency><groupId>{group}</groupId><artifactId>{artifact}</artifactId>"
        f"<version>{version}</version><type>{kind}</type><scope>{scope}</scope></dependency>"
    )


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def write_pom(folder: Path, readme: Path, boms: tuple[str, ...], *for_tests: str) -> None:
    dependencies = [code_blocks(readme, "xml")[0], *(dependency(one, "test") for one in for_tests)]
    imports = [dependency(bom, "import") for bom in boms]
    write(folder / "pom.xml", POM.format(boms="".join(imports), dependencies="".join(dependencies)))


def write_library_project(folder: Path, boms: tuple[str, ...]) -> None:
    """Only the snippets get JUnit and OpenTelemetry, since a program must work without them."""
    producer, worker, *snippets = code_blocks(README, "java")
    methods = "\n".join(
        f"void snippet{number}(QuorumqClient client) throws Exception {{\n{snippet}}}"
        for number, snippet in enumerate(snippets)
    )
    write(folder / "src/main/java/Produce.java", producer)
    write(folder / "src/main/java/Work.java", worker)
    write(folder / "src/test/java/Snippets.java", SNIPPETS.format(methods=methods))
    junit = "org.junit.jupiter:junit-jupiter-api:6.1.3"
    write_pom(folder, README, boms, junit, "io.opentelemetry:opentelemetry-api:1.69.1")


def write_boot_project(folder: Path, version: str) -> None:
    for source in code_blocks(STARTER_README, "java"):
        name = re.search(r"\bclass (\w+)", source)[1]
        tree = "test" if name.endswith("Test") else "main"
        write(folder / f"src/{tree}/java/shop/{name}.java", f"package shop;\n{source}")
    for_tests = f"org.springframework.boot:spring-boot-starter-test:{version}"
    write_pom(folder, STARTER_README, (f"{BOOT}:{version}",), for_tests)


async def build(project: Path, repository: Path, goal: str = "test-compile") -> list[str]:
    """Returns the command that runs a class of the project, without the class's name."""
    class_path = ["dependency:build-classpath", "-DincludeScope=runtime", "-Dmdep.outputFile=jars"]
    maven = ["mvn", *QUIET, f"-Dmaven.repo.local.head={repository}", goal, *class_path]
    await succeeds(maven, project, **MAVEN_ENVIRONMENT)
    paths = os.pathsep.join(["target/classes", (project / "jars").read_text()])
    return ["java", QUICK_JVM, "--enable-native-access=ALL-UNNAMED", "-cp", paths]


async def check_billing(process, observer) -> None:
    """Waits until the starter's example has billed an order."""
    await observer.admin.create_topic("orders")
    await observer.send("orders", b'{"id": "o-7", "cents": 1250}')
    output = ""
    while "billed o-7" not in output:
        line = await process.stdout.readline()
        assert line, f"the application ended early\n{output}"
        output += line.decode()


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def repository() -> Path:
    """A local Maven repository with both jars, which leaves the developer's own unchanged."""
    await succeeds(["make", "repository"], LIBRARY)
    return LIBRARY / "build/repository"


@pytest.mark.parametrize(
    "boms",
    [
        pytest.param(OLDEST, id="oldest"),
        pytest.param((), id="no-bom", marks=pytest.mark.exhaustive),
        *(
            pytest.param((f"{BOOT}:{version}",), id=f"boot-{version}", marks=pytest.mark.exhaustive)
            for version in ("3.5.16", "4.1.0", "4.2.1")
        ),
    ],
)
async def test_a_project_runs_the_quick_start_with_the_versions_of_its_boms(
    cluster, repository, tmp_path, boms
):
    write_library_project(tmp_path, boms)
    java = await build(tmp_path, repository)
    await check_quick_start(cluster, tmp_path, producer=[*java, "Produce"], worker=[*java, "Work"])


async def test_a_boot_application_lives_as_long_as_its_listeners(
    cluster, observer, repository, tmp_path
):
    write_boot_project(tmp_path, "4.2.1")
    java = await build(tmp_path, repository)
    async with running([*java, "shop.Billing"], tmp_path, QUORUMQ_SERVERS=cluster.servers) as app:
        await check_billing(app, observer)
        await observer.admin.delete_subscription("orders", "billing")
        output = (await app.communicate())[0].decode()
    assert app.returncode == 1, output
    assert "a quorumq listener has failed" in output


@pytest.mark.exhaustive
async def test_the_oldest_boot_runs_the_test_and_the_application_of_the_readme(
    cluster, observer, repository, tmp_path
):
    write_boot_project(tmp_path, "4.0.0")
    java = await build(tmp_path, repository, "test")
    assert "Tests run: 1," in (tmp_path / "target/surefire-reports/shop.PricesTest.txt").read_text()
    async with running([*java, "shop.Billing"], tmp_path, QUORUMQ_SERVERS=cluster.servers) as app:
        await check_billing(app, observer)
        app.terminate()
        output = (await app.communicate())[0].decode()
    assert app.returncode == JVM_TERMINATED, output
    assert "ERROR" not in output


@pytest.mark.exhaustive
async def test_a_clone_installs_and_packages_both_libraries(tmp_path):
    clone, repository = tmp_path / "clone", tmp_path / "repository"
    needed = ["LICENSE", "proto", "clients/pom.xml", "clients/java", "clients/spring-boot"]
    for name in (await succeeds(["git", "ls-files", *needed], ROOT)).splitlines():
        (clone / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, clone / name)

    install = shlex.split(code_blocks(README, "sh")[0])
    redirect = f"-Dmaven.repo.local.head={repository}"
    await succeeds([*install, *QUIET, redirect], clone, MAVEN_OPTS=MAVEN_ENVIRONMENT["MAVEN_OPTS"])
    await succeeds(["make", "package"], clone / "clients/java")

    for artifact in ("quorumq-client", "quorumq-spring-boot-starter"):
        [installed] = (repository / "io/quorumq" / artifact).glob("*/*.pom")
        packaged = clone / "clients/java/build" / installed.stem
        assert Path(f"{packaged}.pom").read_text() == installed.read_text()
        expected = {
            "": "META-INF/LICENSE",
            "-sources": "META-INF/LICENSE",
            "-javadoc": "index.html",
        }
        for classifier, entry in expected.items():
            with zipfile.ZipFile(f"{packaged}{classifier}.jar") as jar:
                assert entry in jar.namelist()
