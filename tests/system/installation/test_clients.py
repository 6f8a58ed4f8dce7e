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


def example(folder: str, language: str) -> str:
    return blocks((LANGUAGES / folder / "README.md").read_text(), language)[0]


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
    """Maven would download its plugins, so the JDK stands in for it."""
    jar = dist / f"{NAME}.jar"
    (source,) = (text for text in blocks((LANGUAGES / "java/README.md").read_text(), "java") if f"class {name}" in text)
    (tmp_path / f"{name}.java").write_text(f"package example;\nimport holdfast.*;\n{source}")
    run("javac", "-cp", jar, "-d", ".", f"{name}.java", cwd=tmp_path)
    output = run("java", "-cp", f"{jar}:.", f"example.{name}", cwd=tmp_path, **settings)
    assert_token(output)
    assert re.search(rf"^{printed}", output, re.MULTILINE), output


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
