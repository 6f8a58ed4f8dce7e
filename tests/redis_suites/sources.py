"""Download and unpack the source packages that contain the suites."""

from __future__ import annotations

import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Source:
    """A source package on PyPI, or in the given release of Debian."""

    name: str
    version: str
    debian: str = ""

    def unpacked(self, environment: Path) -> Path:
        """Return the package's folder inside the virtual environment, and download it if it is not there."""
        folder = environment / "sources" / f"{self.name}-{self.version}"
        if not folder.exists():
            folder.parent.mkdir(exist_ok=True)
            with tempfile.TemporaryDirectory(dir=folder.parent) as text:
                scratch = Path(text)
                archive = self._from_debian(scratch) if self.debian else self._from_pypi(scratch, environment)
                (scratch / "unpacked").mkdir()
                _run(["tar", "-xf", archive, "--strip-components=1", "--no-same-owner"], scratch / "unpacked")
                (scratch / "unpacked").rename(folder)
        return folder

    def _from_pypi(self, scratch: Path, environment: Path) -> Path:
        options = ["--no-deps", "--no-binary", self.name]
        _run([environment / "bin" / "pip", "download", *options, f"{self.name}=={self.version}"], scratch)
        (archive,) = scratch.glob("*.tar.gz")
        return archive

    def _from_debian(self, scratch: Path) -> Path:
        """Download the upstream archive from this machine's Debian mirror, without changing the machine's lists."""
        mirrors = _run(["apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian"], scratch).split()
        if not mirrors:
            raise SystemExit(f"{self.name} comes from Debian, but apt knows no Debian mirror: run apt-get update")
        (scratch / "lists" / "partial").mkdir(parents=True)
        (scratch / "sources.list").write_text(f"deb-src {mirrors[0]} {self.debian} main\n")
        folders = {"Etc::SourceList": "sources.list", "Etc::SourceParts": "none", "State::Lists": "lists", "Cache": "."}
        apt = ["apt-get", *(f"-oDir::{setting}={scratch / path}" for setting, path in folders.items())]
        _run([*apt, "update"], scratch)
        _run([*apt, "source", "--download-only", "--tar-only", self.name], scratch)
        return scratch / f"{self.name}_{self.version}.orig.tar.xz"


def _run(command: list[str | Path], folder: Path) -> str:
    """Run a command and return its output. Exit with its error message if it is missing or fails."""
    try:
        return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=600, check=True).stdout
    except FileNotFoundError:
        raise SystemExit(f"{command[0]} is needed to fetch the suites, but is not installed") from None
    except subprocess.CalledProcessError as error:
        raise SystemExit(f"{' '.join(map(str, command))} failed:\n{error.stderr}") from None
