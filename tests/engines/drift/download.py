"""Downloads a package from PyPI, and unpacks its Python files. No code of the package runs."""

import json
import subprocess
import sys
import tempfile
import urllib.request
import zipfile
from pathlib import Path

TIMEOUT_SECONDS = 60


def newest_version(name):
    """Returns the newest release. pip would silently choose an older release if the newest needs another Python."""
    with urllib.request.urlopen(f"https://pypi.org/pypi/{name}/json", timeout=TIMEOUT_SECONDS) as response:
        return json.load(response)["info"]["version"]


def sources(name, version, packages):
    """Returns the folder below `packages` with the Python files of a release, and downloads them if necessary."""
    folder = packages / f"{name}-{version}"
    if folder.exists():
        return folder
    packages.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=packages) as temporary:
        # Only wheels are accepted, because pip runs the build script of a source distribution.
        flags = ["--quiet", "--disable-pip-version-check", "--no-cache-dir", "--no-deps", "--only-binary=:all:"]
        command = [sys.executable, "-m", "pip", "download", *flags, "--dest", temporary, f"{name}=={version}"]
        if subprocess.run(command, check=False).returncode != 0:
            sys.exit(f"pip can't download a wheel of {name} {version}. Check that the release supports this Python.")
        unpacked = Path(temporary, "unpacked")
        with zipfile.ZipFile(next(Path(temporary).glob("*.whl"))) as wheel:
            wheel.extractall(unpacked, [member for member in wheel.namelist() if member.endswith(".py")])
        unpacked.rename(folder)
    return folder
