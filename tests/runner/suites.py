"""Finds the test suites of the workspace, and translates names into nextest filters."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from results import MERGED_PROGRAMS

# The name of the suite that stands for the tests in a package's `src`.
UNIT = "src"


class UnknownName(Exception):
    pass


@dataclass(frozen=True)
class Suite:
    """A test target of cargo, or some of its tests."""

    package: str
    name: str
    # The file or folder that holds its source, without `.rs`.
    source: Path
    # The program of its package of which it is also a module.
    merged: str | None = None
    # A regular expression that the names of the selected tests contain.
    pattern: str = ""

    def selector(self, use_merged: bool) -> tuple[tuple[str, ...], str]:
        """Returns the cargo options that build this suite, and the nextest filter that selects it."""
        only = f" & test(/{self.pattern}/)" if self.pattern else ""
        if self.name == UNIT:
            return ("--lib", "--bin", "lunfs"), f"(package(={self.package}) & (kind(lib) | kind(bin)){only})"
        if use_merged and self.merged:
            module = f"binary_id(={self.package}::{self.merged}) & test(/^{self.name}::/)"
            return ("--test", self.merged), f"({module}{only})"
        return ("--test", self.name), f"(binary_id(={self.package}::{self.name}){only})"


def find_suites(metadata: dict) -> Iterator[Suite]:
    for package in metadata["packages"]:
        targets = {target["name"]: target for target in package["targets"] if target["kind"] == ["test"]}
        program = next((name for name in MERGED_PROGRAMS if name in targets), None)
        modules = Path(targets.pop(program)["src_path"]).read_text() if program else ""
        for name, target in targets.items():
            path = Path(target["src_path"])
            source = path.parent if path.name == "main.rs" else path.with_suffix("")
            yield Suite(package["name"], name, source, program if f"\nmod {name};" in modules else None)


def select(name: str, metadata: dict) -> list[Suite]:
    """Resolves SUITE, SUITE::TEXT or the name of a test function."""
    suites = list(find_suites(metadata))
    head, _, text = name.partition("::")
    if re.fullmatch(r"[\w:]+", name, re.ASCII):
        if found := [replace(suite, pattern=text) for suite in suites if suite.name == head]:
            return found
        function = name.rpartition("::")[2]
        for package in metadata["packages"]:
            suites.append(Suite(package["name"], UNIT, Path(package["manifest_path"]).with_name("src")))
        search = ["git", "grep", "--untracked", "--files-with-matches", "--fixed-strings", f"fn {function}(", "*.rs"]
        listing = subprocess.run(search, stdout=subprocess.PIPE, text=True, check=False).stdout
        files = [Path(file).resolve().with_suffix("") for file in listing.splitlines()]
        found = [suite for suite in suites if any(file.is_relative_to(suite.source) for file in files)]
        if found:
            return [replace(suite, pattern=f"(^|::){name}$") for suite in found]
    raise UnknownName(name)
