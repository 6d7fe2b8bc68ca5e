"""Finds the test suites of the workspace, and translates names into nextest filters."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

# The name of the suite that stands for the tests in a package's `src`.
UNIT = "src"
# The package of the tests on mounts. It has a folder for each subject, whose name precedes that of each test in it.
MOUNT_PACKAGE = "lunfs-tests"

# The output of `cargo metadata`.
Metadata = dict[str, Any]


class UnknownName(Exception):
    pass


@dataclass(frozen=True)
class Suite:
    """A module in the `tests` folder of a package or in a folder of `tests/suites`, or some of its tests."""

    package: str
    name: str
    # The file or folder that holds its source, without `.rs`.
    source: Path
    # The test target of which it is a module.
    program: str = ""
    # A regular expression that the names of the selected tests contain.
    pattern: str = ""
    # Its folder in `tests/suites`, if it is there.
    folder: str = ""


def without_folder(binary_id: str, test: str) -> str:
    """The name of a test from its suite on, given nextest's names of the test and of its program."""
    return test.partition("::")[2] if binary_id == f"{MOUNT_PACKAGE}::mount-suites" else test


def expression(suites: Iterable[Suite]) -> str:
    """The nextest filter that selects `suites`."""

    def term(suite: Suite) -> str:
        folder = f"{suite.folder}::" if suite.folder else ""
        tests = "!kind(test)" if suite.name == UNIT else f"kind(test) & test(/^{folder}{suite.name}::/)"
        # The pattern must not match the name of the folder.
        pattern = f"^{folder}.*{suite.pattern}" if folder else suite.pattern
        return f"(package(={suite.package}) & {tests}" + (f" & test(/{pattern}/))" if suite.pattern else ")")

    return f"({'|'.join(map(term, suites)) or 'none()'})"


def find_suites(metadata: Metadata) -> Iterator[Suite]:
    for package in metadata["packages"]:
        yield Suite(package["name"], UNIT, Path(package["manifest_path"]).with_name("src"))
        for target in package["targets"]:
            main = Path(target["src_path"])
            if target["kind"] != ["test"]:
                continue
            if package["name"] == MOUNT_PACKAGE:
                for file in sorted(main.parent.glob("*/*.rs")):
                    if file.name != "mod.rs":
                        source = file.with_suffix("")
                        yield Suite(MOUNT_PACKAGE, source.name, source, target["name"], folder=file.parent.name)
                continue
            sources = [file.with_suffix("") for file in main.parent.glob("*.rs") if file != main]
            # The modules that the suites share can have tests of their own.
            sources += [file.parent for file in main.parent.glob("*/mod.rs")]
            for source in sorted(sources):
                yield Suite(package["name"], source.name, source, target["name"])


def listed(group: str, metadata: Metadata) -> list[Suite]:
    """The tests that a file in `lists` names."""
    lines = (Path(__file__).with_name("lists") / group).read_text().splitlines()
    return [suite for line in lines if line and not line.startswith("#") for suite in select(line, metadata)]


def select(name: str, metadata: Metadata) -> list[Suite]:
    """Resolves SUITE, SUITE::TEXT or the name of a test function."""
    suites = list(find_suites(metadata))
    head, _, text = name.partition("::")
    if re.fullmatch(r"[\w:]+", name, re.ASCII):
        if found := [replace(suite, pattern=text) for suite in suites if suite.name == head]:
            return found
        function = name.rpartition("::")[2]
        search = ["git", "grep", "--untracked", "--files-with-matches", "--fixed-strings", f"fn {function}(", "*.rs"]
        listing = subprocess.run(search, stdout=subprocess.PIPE, text=True, check=False).stdout
        files = [Path(file).resolve().with_suffix("") for file in listing.splitlines()]
        found = [suite for suite in suites if any(file.is_relative_to(suite.source) for file in files)]
        if found:
            return [replace(suite, pattern=f"(^|::){name}$") for suite in found]
    raise UnknownName(name)
