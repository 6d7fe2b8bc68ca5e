"""Checks that the product's crates keep the public Rust API of the releases, and that rustdoc has no warnings."""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from api_listing import REQUIRED, UNNAMEABLE, Listing, list_api
from api_syntax import Json

# Oldest first.
RELEASES = ["f1ef123", "678aa35", "d7090fa5", "56920390", "823cf860"]
RUNNER = Path(__file__).resolve().parent
# The first release has no listing; `tests/run baseline` compiles its examples.
STORED = {commit: RUNNER.parent / "fixtures" / commit / "api.tsv" for commit in RELEASES[1:]}
CARGO = "cargo test --no-fail-fast --profile quick --workspace --doc".split()


def document(command: list[str], flags: str) -> list[Json]:
    """Returns rustdoc's description of each crate."""
    with tempfile.TemporaryDirectory() as out:
        env = os.environ | {"RUSTDOC": str(RUNNER / "rustdoc"), "RUSTDOCFLAGS": flags, "LUNFS_API_OUT": out}
        if subprocess.call(command, env=env) != 0:
            sys.exit("cannot document the crates; the errors are above")
        return [json.loads(file.read_bytes()) for file in sorted(Path(out).glob("*.json"))]


def without_hidden(listing: Listing) -> Listing:
    """Drops the facts about hidden items, which a visible one mentions or re-exports and rustdoc has left out."""
    unresolved = {f"use {path}" for path, facts in listing.items() if f"use {path}" in facts}
    return {path: {fact for fact in facts - unresolved if UNNAMEABLE not in fact} for path, facts in listing.items()}


def dump(listing: Listing) -> str:
    return "".join("\t".join([path, *sorted(facts)]) + "\n" for path, facts in sorted(listing.items()))


def load(text: str) -> Listing:
    return {path: set(facts) for path, *facts in (line.split("\t") for line in text.splitlines())}


def breaks(old: Listing, new: Listing) -> Iterator[str]:
    for path, before in sorted(old.items()):
        if path not in new:
            yield f"{path}: removed"
            continue
        gained = sorted(new[path] - before)
        if lost := sorted(fact for fact in before - new[path] if not fact.startswith(REQUIRED)):
            yield f"{path}: lost `{'; '.join(lost)}`" + (f", now `{'; '.join(gained)}`" if gained else "")
        yield from (f"{path}: now {fact}" for fact in gained if fact.startswith(REQUIRED))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--record", choices=STORED, help="build this release and write its listing")
    if commit := parser.parse_args().record:
        command = [str(RUNNER / "build-release"), commit, *CARGO, "--exclude", "*-with-mistakes"]
        STORED[commit].write_text(dump(without_hidden(list_api(document(command, "--cap-lints allow"), {}))))
        return 0
    # Hidden items are not promised, but a released item that is now hidden still works.
    crates, status = document(CARGO, "--document-hidden-items -D warnings"), 0
    for commit, path in STORED.items():
        old = load(path.read_text())
        found = list(breaks(old, list_api(crates, old)))
        print(*found, f"{len(found)} incompatible changes in {len(old)} public items of {commit}", sep="\n")
        status |= bool(found)
    return status


if __name__ == "__main__":
    sys.exit(main())
