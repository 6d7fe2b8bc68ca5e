"""Checks that the product's crates keep the public Rust API of the last release, and that rustdoc has no warnings."""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from api_listing import REQUIRED, Listing, list_api
from api_syntax import Json

RELEASE = "678aa35"
RUNNER = Path(__file__).resolve().parent
STORED = RUNNER.parent / "fixtures" / RELEASE / "api.tsv"
CARGO = "cargo test --quiet --no-fail-fast --profile quick --workspace --exclude *-with-mistakes --doc".split()


def document(command: list[str], flags: str) -> list[Json]:
    """Returns rustdoc's description of each crate."""
    with tempfile.TemporaryDirectory() as out:
        env = os.environ | {"RUSTDOC": str(RUNNER / "rustdoc"), "RUSTDOCFLAGS": flags, "LUNFS_API_OUT": out}
        if subprocess.call(command, env=env) != 0:
            sys.exit("cannot document the crates; the errors are above")
        return [json.loads(file.read_bytes()) for file in sorted(Path(out).glob("*.json"))]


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
    parser.add_argument("--record", action="store_true", help=f"build {RELEASE} and write its listing again")
    if parser.parse_args().record:
        crates = document([str(RUNNER / "build-release"), RELEASE, *CARGO], "--cap-lints allow")
        STORED.write_text(dump(list_api(crates, {})))
        return 0
    old = load(STORED.read_text())
    # Hidden items are not promised, but a released item that is now hidden still works.
    found = list(breaks(old, list_api(document(CARGO, "--document-hidden-items -D warnings"), old)))
    print(*found, f"{len(found)} incompatible changes in {len(old)} public items of {RELEASE}", sep="\n")
    return int(bool(found))


if __name__ == "__main__":
    sys.exit(main())
