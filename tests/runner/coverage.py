"""Which files the tests of a soak slice depend on, and digests of their contents."""

from __future__ import annotations

import hashlib
import subprocess
from pathlib import Path

from programs import Batch
from suites import MOUNT_PACKAGE, UNIT, Metadata

# Every build depends on these.
BUILD = ["Cargo.toml", "Cargo.lock", "rust-toolchain.toml", "tests/runner/rustc"]
# What the tests on mounts share. They run the program `lunfs`.
MOUNT_HARNESS = ["tests/Cargo.toml", "tests/src", "tests/kit", "tests/manifest", "tests/suites/main.rs"]
MOUNT_HARNESS += ["tests/clear-mark"]
PROGRAM = "lunfs"
# Parts of that program which only their own commands run.
SEPARATE = {"csi": "csi_driver"}
# The files outside their packages that suites read or run. `src` stands for the unit tests.
INPUTS = {
    "README.md": "manual",
    "docs": "manual",
    "docs/internals/architecture.md": "layout",
    "docs/internals/membership.md": "src",
    "docs/manual/administration.md": "diagnosis",
    "docs/manual/database.md": "service_database",
    "docs/manual/monitoring.md": "src",
    "docs/manual/recipes.md": "incidents",
    "docs/semantics.md": "semantics",
    "fs-core/tests": "repair",
    "packaging": "csi_driver demo fence_command incidents install monitoring packages service_database service_units",
    "tests/bench/slow-disk.c": "incidents",
    "tests/machines": "incidents",
    "tests/machines/manual": "manual",
    "tests/runner/build-release": "compatibility foreign_tools",
    "tests/sim/src/fuse/trace_table.rs": "kernel_traces",
    "tests/sim/traces.txt": "fuse_simulation kernel_traces",
}
FIXTURES = "tests/fixtures"
# Only the mutant searches read these, and a change of the product often renews them.
WITNESSES = f"{FIXTURES}/witnesses"


class Coverage:
    """The working tree as it is now. Make this before the build, so that a later edit outdates the run."""

    def __init__(self, metadata: Metadata) -> None:
        self.root = Path(metadata["workspace_root"])
        self.packages = {package["name"]: package for package in metadata["packages"]}
        command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
        names = sorted(set(subprocess.check_output(command, cwd=self.root, text=True).split("\0")))
        self.files = {
            name: hashlib.sha256((self.root / name).read_bytes()).hexdigest()
            for name in names
            if (self.root / name).is_file()
        }
        self.known: dict[str, str] = {}

    def relative(self, path: str | Path) -> str:
        return str(Path(path).relative_to(self.root))

    def dependencies(self, name: str, for_tests: bool) -> set[str]:
        """The package, and those of the workspace that it uses."""
        found, unvisited = {name}, [name]
        for package in unvisited:
            for dependency in self.packages[package]["dependencies"]:
                is_used = dependency["kind"] != "dev" or for_tests and package == name
                if is_used and dependency["name"] in self.packages.keys() - found:
                    found.add(dependency["name"])
                    unvisited.append(dependency["name"])
        return found

    def paths(self, batch: Batch) -> set[str]:
        """The files and folders that the tests of `batch` depend on."""
        taken = {suite.source for suite in batch.without if not suite.pattern}
        paths, packages = set(BUILD), set[str]()
        for suite in (suite for suite in batch.suites if suite.source not in taken):
            source = self.relative(suite.source)
            if suite.package == MOUNT_PACKAGE:
                unused = {name for name, users in SEPARATE.items() if suite.name not in users.split()}
                packages |= self.dependencies(PROGRAM, False) - unused
                paths |= {*MOUNT_HARNESS, source, f"{source}.rs"}
            else:
                packages |= self.dependencies(suite.package, True)
                # The suites of a package share modules.
                paths |= {source if suite.name == UNIT else str(Path(source).parent)}
            paths |= {path for path, users in INPUTS.items() if suite.name in users.split()}
            paths |= {FIXTURES, WITNESSES} if "mutants" in suite.name else {FIXTURES}
        for name in packages:
            manifest = Path(self.relative(self.packages[name]["manifest_path"]))
            paths |= {str(manifest.with_name(name)) for name in ("Cargo.toml", "build.rs", "src")}
        return paths | ({"tests/machines", "tests/runner/guest.py"} if batch.kernel else set())

    def digest(self, path: str) -> str:
        if path not in self.known:
            files = [item for item in self.files.items() if f"{item[0]}/".startswith(f"{path}/")]
            files = [item for item in files if path != FIXTURES or not item[0].startswith(WITNESSES)]
            self.known[path] = hashlib.sha256(repr(files).encode()).hexdigest()[:16]
        return self.known[path]

    def digests(self, batch: Batch) -> dict[str, str]:
        return {path: self.digest(path) for path in sorted(self.paths(batch))}
