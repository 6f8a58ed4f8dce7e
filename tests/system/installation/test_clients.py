"""In an empty project, each language's own tool installs the client, and the first example of its README runs."""

from __future__ import annotations

import re
import shutil
import subprocess
import tarfile
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

import holdfast
from holdfast.cluster import LocalCluster, Shape
from tests.support.optional import needs, require
from tests.system.integration.examples import blocks

from .fresh import ROOT, run

LANGUAGES = ROOT / "clientsdk/languages"
NAME = f"holdfast-locks-{holdfast.__version__}"
BUILDERS = ("npm", "gem", "javac", "jar")
LICENCE = (ROOT / "LICENSE").read_bytes()
OTHER_FILES = (f"holdfast-{holdfast.__version__}.tgz", f"holdfast_locks-{holdfast.__version__}.tar.gz")
"""Files of ``make dist``."""
DEBIAN_REPOSITORY = Path("/usr/share/maven-repo")
MAVEN_PLUGINS = ("install", "compiler", "resources")
POM = """<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>example</groupId><artifactId>example</artifactId><version>1</version>
  <properties><maven.compiler.release>17</maven.compiler.release></properties>
  <dependencies>
    <dependency><groupId>holdfast</groupId><artifactId>holdfast-locks</artifactId><version>{}</version></dependency>
  </dependencies>
  <build><plugins>{}</plugins></build>
</project>"""
GRADLE_BUILD = f"""
plugins {{ id 'application' }}
repositories {{ mavenLocal() }}
dependencies {{ implementation 'holdfast:holdfast-locks:{holdfast.__version__}' }}
application {{ applicationName = 'nightly'; mainClass = 'example.Nightly' }}
"""

pytestmark = [pytest.mark.long, pytest.mark.suite("test-long")]


@pytest.fixture(scope="module")
def dist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The output of ``make dist-clients``, from a copy of its sources that no longer exists."""
    require("make", *BUILDERS)
    checkout = tmp_path_factory.mktemp("build") / "my checkout"
    shutil.copytree(LANGUAGES, checkout / "clientsdk/languages")
    (checkout / "clientsdk/holdfast_common/protocol").mkdir(parents=True)
    for name in ("Makefile", "LICENSE", "clientsdk/holdfast_common/protocol/version.py"):
        shutil.copy(ROOT / name, checkout / name)
    (checkout / "dist").mkdir()
    (checkout / "dist/holdfast-locks-0.1.0.gem").touch()
    for name in OTHER_FILES:
        with tarfile.open(checkout / "dist" / name, "w:gz") as archive:
            archive.add(ROOT / "LICENSE", "holdfast/LICENSE")
    run("make", "dist-clients", cwd=checkout)
    folder = (checkout / "dist").rename(checkout.with_name("dist"))
    shutil.rmtree(checkout)
    return folder


@pytest.fixture(scope="module")
def settings() -> Iterator[dict[str, str]]:
    with LocalCluster(shape=Shape(1, 1, 1)) as cluster:
        yield {**cluster.environment, "no_proxy": "127.0.0.1"}


@pytest.fixture(scope="module")
def repository(dist: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A Maven repository with Debian's plugins, into which the README's command has installed the jar."""
    require("mvn", maven_plugins)
    folder = tmp_path_factory.mktemp("maven") / "repository"
    run("cp", "-rL", DEBIAN_REPOSITORY, folder, cwd=dist)
    install = example("java", "sh").strip().replace("VERSION", holdfast.__version__)
    run(*install.split(), "-B", "-o", f"-Dmaven.repo.local={folder}", cwd=dist.parent)
    return folder


def plugin_version(name: str) -> str:
    """Return the version of a Maven plugin that Debian has installed, or an empty string."""
    folders = DEBIAN_REPOSITORY.glob(f"org/apache/maven/plugins/maven-{name}-plugin/*.*.*")
    return max((folder.name for folder in folders), default="")


def maven_plugins() -> str:
    return "" if all(map(plugin_version, MAVEN_PLUGINS)) else "Debian's Maven plugins are not installed: see .ci/run"


def example(folder: str, language: str) -> str:
    return blocks((LANGUAGES / folder / "README.md").read_text(), language)[0]


def write_java_example(name: str, folder: Path) -> None:
    (source,) = (text for text in blocks((LANGUAGES / "java/README.md").read_text(), "java") if f"class {name}" in text)
    folder.mkdir(parents=True, exist_ok=True)
    (folder / f"{name}.java").write_text(f"package example;\nimport holdfast.*;\n{source}")


def assert_token(output: str) -> None:
    assert re.search(r"token [1-9]\d*", output), output


def test_build_replaces_its_own_files_and_keeps_those_of_make_dist(dist: Path) -> None:
    packages = {f"{NAME}.{suffix}" for suffix in ("tgz", "gem", "zip", "jar", "pom")}
    assert {file.name for file in dist.iterdir()} == {*packages, *OTHER_FILES}


@needs("make")
def test_make_dist_deletes_its_own_files_and_keeps_the_clients(dist: Path, tmp_path: Path) -> None:
    shutil.copytree(dist, tmp_path / "dist")
    plan = run("make", "--dry-run", "dist", cwd=ROOT)
    run("sh", "-c", "\n".join(re.findall(r"^rm .*", plan, re.MULTILINE)), cwd=tmp_path)
    assert {file.name for file in (tmp_path / "dist").iterdir()} == {file.name for file in dist.glob(f"{NAME}.*")}


@pytest.mark.parametrize("missing", BUILDERS)
def test_build_names_a_missing_program(tmp_path: Path, missing: str) -> None:
    for name in set(BUILDERS) - {missing}:
        (tmp_path / name).symlink_to("/bin/sh")  # It is found, but not run.
    command = [LANGUAGES / "package.sh", tmp_path / "dist"]
    done = subprocess.run(command, env={"PATH": str(tmp_path)}, capture_output=True, text=True, check=False)
    assert done.returncode != 0
    assert f"make dist-clients needs {missing} on PATH" in done.stderr


def test_npm_installs_the_tarball(dist: Path, settings: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "package.json").write_text("{}")
    run("npm", "install", "--offline", "--no-audit", "--cache", "cache", dist / f"{NAME}.tgz", cwd=tmp_path)
    assert (tmp_path / "node_modules/holdfast-locks/LICENSE").read_bytes() == LICENCE
    work = "function openOrders() { return [1] }\nfunction bill(_, { token }) { console.log(`token ${token}`) }\n"
    (tmp_path / "main.mjs").write_text(example("javascript", "js").replace("./holdfast.mjs", "holdfast-locks") + work)
    assert_token(run("node", "main.mjs", cwd=tmp_path, **settings))


def test_gem_installs_the_gem(dist: Path, settings: dict[str, str], tmp_path: Path) -> None:
    home = tmp_path / "home"
    run("gem", "install", "--local", "--no-document", dist / f"{NAME}.gem", cwd=tmp_path, GEM_HOME=str(home))
    assert (home / "gems" / NAME / "LICENSE").read_bytes() == LICENCE
    (tmp_path / "main.rb").write_text(example("ruby", "ruby").replace("require_relative", "require"))
    assert_token(run("ruby", "main.rb", cwd=tmp_path, GEM_HOME=str(home), **settings))


@needs("composer")
def test_composer_installs_the_archive(dist: Path, settings: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "composer.json").write_text('{"repositories": {"packagist.org": false}}')
    variables = {"COMPOSER_HOME": str(tmp_path / "home"), "COMPOSER_DISABLE_NETWORK": "1"}
    run("composer", "-n", "config", "repositories.holdfast", "artifact", dist, cwd=tmp_path, **variables)
    run("composer", "-n", "require", "holdfast/locks", cwd=tmp_path, **variables)
    assert f'"version": "{holdfast.__version__}"' in (tmp_path / "composer.lock").read_text()
    assert (tmp_path / "vendor/holdfast/locks/LICENSE").read_bytes() == LICENCE
    work = 'function openOrders() { return [1]; }\nfunction bill($order, $token) { echo "token $token"; }\n'
    program = example("php", "php").replace("'Holdfast.php'", "'vendor/autoload.php'")
    (tmp_path / "main.php").write_text(f"<?php\n{program}{work}")
    assert_token(run("php", "main.php", cwd=tmp_path, **settings))


@pytest.mark.parametrize(
    ("name", "printed"), [("Nightly", "page 99"), ("Billing", "RAN"), ("Scheduler", "led by 10.0.0.1:80")]
)
def test_java_program_in_a_package_imports_the_jar(
    dist: Path, settings: dict[str, str], tmp_path: Path, name: str, printed: str
) -> None:
    jar = dist / f"{NAME}.jar"
    write_java_example(name, tmp_path)
    run("javac", "-cp", jar, "-d", ".", f"{name}.java", cwd=tmp_path)
    output = run("java", "-cp", f"{jar}:.", f"example.{name}", cwd=tmp_path, **settings)
    assert_token(output)
    assert re.search(rf"^{printed}", output, re.MULTILINE), output


def test_modular_java_program_requires_the_jar(dist: Path, settings: dict[str, str], tmp_path: Path) -> None:
    jar = dist / f"{NAME}.jar"
    write_java_example("Nightly", tmp_path)
    (tmp_path / "module-info.java").write_text("module example { requires holdfast; }")
    run("javac", "-p", jar, "-d", "classes", "module-info.java", "Nightly.java", cwd=tmp_path)
    assert_token(run("java", "-p", f"{jar}:classes", "-m", "example/example.Nightly", cwd=tmp_path, **settings))


@pytest.mark.suite("elsewhere")
def test_maven_builds_a_program_with_the_jar(repository: Path, settings: dict[str, str], tmp_path: Path) -> None:
    plugin = "<plugin><artifactId>maven-{}-plugin</artifactId><version>{}</version></plugin>"
    plugins = "".join(plugin.format(name, plugin_version(name)) for name in MAVEN_PLUGINS)
    (tmp_path / "pom.xml").write_text(POM.format(holdfast.__version__, plugins))
    write_java_example("Nightly", tmp_path / "src/main/java/example")
    run("mvn", "-B", "-o", f"-Dmaven.repo.local={repository}", "compile", cwd=tmp_path)
    jar = repository / "holdfast/holdfast-locks" / holdfast.__version__ / f"{NAME}.jar"
    assert_token(run("java", "-cp", f"{jar}:target/classes", "example.Nightly", cwd=tmp_path, **settings))


@needs("gradle")
@pytest.mark.suite("elsewhere")
def test_gradle_builds_a_program_with_the_jar(repository: Path, settings: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "build.gradle").write_text(GRADLE_BUILD)
    write_java_example("Nightly", tmp_path / "src/main/java/example")
    options = ("--offline", "--no-daemon", f"-Dmaven.repo.local={repository}")
    run("gradle", *options, "installDist", cwd=tmp_path, GRADLE_USER_HOME=str(tmp_path / "home"))
    assert_token(run(tmp_path / "build/install/nightly/bin/nightly", cwd=tmp_path, **settings))


def test_jar_has_its_pom_the_licence_and_classes_for_java_17(dist: Path) -> None:
    pom = (dist / f"{NAME}.pom").read_text()
    assert f"<version>{holdfast.__version__}</version>" in pom
    with zipfile.ZipFile(dist / f"{NAME}.jar") as jar:
        assert jar.read("META-INF/maven/holdfast/holdfast-locks/pom.xml").decode() == pom
        assert jar.read("META-INF/LICENSE") == LICENCE
        assert int.from_bytes(jar.read("holdfast/Holdfast.class")[6:8]) == 61


@needs("go", "git")
@pytest.mark.parametrize("host", ["git.example.com", "github.com"])
def test_go_installs_the_module_from_a_git_address(settings: dict[str, str], tmp_path: Path, host: str) -> None:
    repository, project = tmp_path / "repository", tmp_path / "project"
    shutil.copytree(LANGUAGES / "go", repository / "clientsdk/languages/go")
    (tmp_path / "gitconfig").write_text(
        f'[url "{repository.as_uri()}"]\ninsteadOf = https://{host}/you/holdfast\n'
        '[protocol]\nallow = never\n[protocol "file"]\nallow = always\n'
        "[user]\nname = Test\nemail = test@example.test\n"
    )
    variables = {
        "GIT_CONFIG_GLOBAL": str(tmp_path / "gitconfig"),
        "GOPRIVATE": host,
        "GOMODCACHE": str(tmp_path / "modules"),
        "GOFLAGS": "-modcacherw",  # so that the folder can be deleted
    }
    run("sh", "-c", "git init && git add . && git commit -m Add", cwd=repository, **variables)
    project.mkdir()
    (project / "go.mod").write_text("module example\n\ngo 1.19\n")
    (project / "main.go").write_text(example("go", "go").replace('"example/holdfast"', '"holdfast"'))
    commit = run("git", "rev-parse", "HEAD", cwd=repository).strip()
    (address,) = re.findall(rf"{host}/\S+@COMMIT", (LANGUAGES / "go/README.md").read_text())
    install = re.sub(r"[^=\s]+@COMMIT", address, example("go", "sh")).replace("COMMIT", commit)
    run("sh", "-ec", install, cwd=project, **variables)
    assert_token(run("go", "run", ".", cwd=project, **variables, **settings))

    *_, job, election = blocks((LANGUAGES / "go/README.md").read_text(), "go")
    job = job.replace('"billing"', f'"billing from {host}"')  # Each case needs its own window.
    head = (project / "main.go").read_text().partition("func main")[0].replace('"time"', '"errors"')
    start = "func main() {\nclient, ctx := holdfast.Client{}, context.Background()\n"
    (project / "main.go").write_text(f"{head}{start}{{\n{job}}}\n{election}}}")
    output = run("go", "run", ".", cwd=project, **variables, **settings)
    assert re.fullmatch(r"billing for .* token \d+\nran\nled by 10.0.0.1:80\nobserved 10.0.0.1:80\n", output), output
