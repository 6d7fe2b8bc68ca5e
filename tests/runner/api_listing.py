"""Reduces rustdoc's JSON to the facts on which users of each public path can rely.

A compatible change keeps every fact. Re-exports are followed across crates, and a type is called by its released path,
so moving an item changes nothing. Values of constants and auto traits of opaque return types are not listed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

from api_syntax import Json, Syntax, variant

Listing = dict[str, set[str]]

FORMAT_VERSION = 61
# Starts the only kind of fact that may go but not come.
REQUIRED = "requires "
# Starts the name of a type that has no public path.
UNNAMEABLE = "{private}::"
UNSTABLE_TRAITS = {"Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"}


@dataclass(frozen=True)
class Ref:
    """An item, by its number in the description of one crate."""

    crate: str
    id: int


class Crates:
    """Resolves the paths of a set of crates."""

    def __init__(self, documents: list[Json], released: Listing) -> None:
        if any(document["format_version"] != FORMAT_VERSION for document in documents):
            raise ValueError(f"rustdoc's JSON is not of version {FORMAT_VERSION}; adapt {__file__} to the toolchain")
        self.documents = {document["index"][str(document["root"])]["name"]: document for document in documents}
        self.definitions = {
            (summary["kind"], *summary["path"]): Ref(crate, int(number))
            for crate, document in self.documents.items()
            for number, summary in document["paths"].items()
            if summary["crate_id"] == 0
        }
        # The public paths of each item. The first one is its name.
        self.paths: dict[Ref, list[str]] = defaultdict(list)
        for crate, document in self.documents.items():
            self.visit(Ref(crate, document["root"]), crate, ())
        for paths in self.paths.values():
            paths.sort(key=lambda path: (path not in released, len(path), path))

    def item(self, ref: Ref) -> Json:
        return self.documents[ref.crate]["index"].get(str(ref.id))

    def summary(self, ref: Ref) -> Json:
        return self.documents[ref.crate]["paths"].get(str(ref.id), {"kind": "", "path": [ref.crate, "_"]})

    def definition(self, ref: Ref) -> Ref:
        summary = self.summary(ref)
        return self.definitions.get((summary["kind"], *summary["path"]), ref)

    def visit(self, ref: Ref, path: str, parents: tuple[Ref, ...]) -> None:
        self.paths[ref].append(path)
        if ref not in parents and (item := self.item(ref)) and "module" in item["inner"]:
            for name, member in self.members(ref, ()):
                self.visit(member, f"{path}::{name}", (*parents, ref))

    def members(self, parent: Ref, importers: tuple[Ref, ...]) -> list[tuple[str, Ref]]:
        if parent in importers or not self.item(parent):
            return []
        _, inner = variant(self.item(parent)["inner"])
        named, imported = [], []
        for number in inner.get("items", inner.get("variants")):
            ref = Ref(parent.crate, number)
            if use := self.item(ref)["inner"].get("use"):
                target = self.definition(Ref(parent.crate, use["id"]))
                if use["is_glob"]:
                    imported += self.members(target, (*importers, parent))
                else:
                    named.append((use["name"], target))
            elif name := self.item(ref)["name"]:
                named.append((name, ref))
        shadowed = dict(named)
        return named + [member for member in dict.fromkeys(imported) if member[0] not in shadowed]

    def syntax(self, crate: str) -> Syntax:
        return Syntax(lambda number: self.name(Ref(crate, number)))

    def name(self, ref: Ref) -> str:
        definition = self.definition(ref)
        item = self.item(definition)
        if item and (alias := item["inner"].get("type_alias")) and not alias["generics"]["params"]:
            return self.syntax(definition.crate).type(alias["type"])
        path: list[str] = self.summary(ref)["path"]
        if path[0] in self.documents:
            return self.paths.get(definition, [UNNAMEABLE + path[-1]])[0]
        # The modules in which other crates define their items are private, and change.
        if path[0] not in ("std", "core", "alloc"):
            return f"{path[0]}::{path[-1]}"
        return f"{path[1]}::{path[-1]}"


class Describer:
    """Yields the paths and facts of the items of one crate."""

    def __init__(self, crates: Crates, crate: str) -> None:
        self.index = crates.documents[crate]["index"]
        self.syntax = crates.syntax(crate)

    def items(self, numbers: Json) -> list[Json]:
        return [self.index[str(number)] for number in numbers if str(number) in self.index]

    def describe(self, path: str, item: Json) -> Iterator[tuple[str, str]]:
        kind, it = variant(item["inner"])
        if kind == "function":
            yield path, self.syntax.function(it)
            if it["header"]["is_const"]:
                yield path, "const"
        elif kind in ("constant", "static", "assoc_const", "type_alias", "assoc_type"):
            definition = self.syntax.type(it["type"]) if it["type"] else self.syntax.bounds(it["bounds"])
            yield path, f"{kind}{self.syntax.generics(it)} {definition}".rstrip()
        elif kind in ("struct", "variant"):
            yield path, kind + self.syntax.generics(it)
            yield from self.fields(path, item, *variant(it["kind"]))
            if it.get("discriminant"):
                yield path, f"= {it['discriminant']['value']}"
        elif kind == "enum":
            yield path, kind + self.syntax.generics(it)
            variants = self.items(it["variants"])
            if "non_exhaustive" not in item["attrs"] and not it["has_stripped_variants"]:
                yield path, f"exactly {' | '.join(sorted(member['name'] for member in variants))}"
            yield from self.members(path, variants)
        elif kind == "trait":
            yield from self.trait(path, it)
        else:
            yield path, kind

    def members(self, path: str, members: list[Json]) -> Iterator[tuple[str, str]]:
        for member in members:
            yield from self.describe(f"{path}::{member['name']}", member)

    def fields(self, path: str, item: Json, shape: str, it: Json) -> Iterator[tuple[str, str]]:
        if isinstance(it, dict):
            fields, has_private = self.items(it["fields"]), it["has_stripped_fields"]
        else:
            fields, has_private = self.items(it or []), None in (it or [])
        for field in fields:
            yield path, f"{field['name']}: {self.syntax.type(field['inner']['struct_field'])}"
        if "non_exhaustive" not in item["attrs"] and not has_private:
            yield path, f"exactly {len(fields)} fields ({shape})"

    def trait(self, path: str, it: Json) -> Iterator[tuple[str, str]]:
        prefix = "unsafe " if it["is_unsafe"] else ""
        yield path, f"{prefix}trait{self.syntax.generics(it)} {self.syntax.bounds(it['bounds'])}".rstrip()
        if it["is_dyn_compatible"]:
            yield path, "dyn"
        members = self.items(it["items"])
        yield from self.members(path, members)
        for member in members:
            kind, inner = variant(member["inner"])
            if not inner[{"function": "has_body", "assoc_const": "value", "assoc_type": "type"}[kind]]:
                yield path, REQUIRED + member["name"]

    def implementations(self) -> Iterator[tuple[str, str]]:
        for item in self.index.values():
            it = item["inner"].get("impl")
            if not it or item["crate_id"] != 0 or it["blanket_impl"] or it["is_negative"]:
                continue
            path, members = self.syntax.type(it["for"]), self.items(it["items"])
            trait, generics = self.syntax.path(it["trait"]) if it["trait"] else "", self.syntax.generics(it)
            if UNNAMEABLE in path + trait or trait.rpartition("::")[2] in UNSTABLE_TRAITS:
                continue
            if trait:
                yield path, f"impl{generics} {trait}"
                yield from self.members(f"{path} as {trait}", [one for one in members if "assoc_type" in one["inner"]])
            else:
                yield from self.members(f"{path} (impl{generics})" if generics else path, members)


def list_api(documents: list[Json], released: Listing) -> Listing:
    """`released` is the listing with which the result will be compared, if any."""
    crates = Crates(documents, released)
    facts: list[tuple[str, str]] = []
    for ref, paths in crates.paths.items():
        item = crates.item(ref)
        if not item or item["crate_id"] != 0:
            facts += ((path, f"use {crates.name(ref)}") for path in paths)
            continue
        # Only types have an identity that their other paths must keep.
        if variant(item["inner"])[0] in ("struct", "enum", "trait"):
            facts += ((path, f"use {paths[0]}") for path in paths[1:])
            paths = paths[:1]
        for path in paths:
            facts += Describer(crates, ref.crate).describe(path, item)
    for crate in crates.documents:
        facts += Describer(crates, crate).implementations()
    listing: Listing = {}
    for path, fact in facts:
        listing.setdefault(path, set()).add(fact)
    return listing
