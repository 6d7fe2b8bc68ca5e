"""Prints the types, bounds and signatures of rustdoc's JSON in a form close to Rust."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

Json = Any


def variant(value: Json) -> tuple[str, Json]:
    """Splits a serialised Rust enum into its tag and its content."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


def angled(parts: Iterable[str]) -> str:
    text = ", ".join(parts)
    return f"<{text}>" if text else ""


@dataclass(frozen=True)
class Syntax:
    name_of: Callable[[int], str]

    def type(self, value: Json) -> str:
        kind, it = variant(value or {"tuple": []})
        if kind in ("generic", "primitive", "lifetime", "outlives"):
            return str(it)
        if kind == "resolved_path":
            return self.path(it)
        if kind == "type":
            return self.type(it)
        if kind in ("const", "constant"):
            return str(it["value"] or it["expr"])
        if kind == "tuple":
            return f"({self.types(it)})"
        if kind == "slice":
            return f"[{self.type(it)}]"
        if kind == "array":
            return f"[{self.type(it['type'])}; {it['len']}]"
        if kind in ("borrowed_ref", "raw_pointer"):
            words = [it.get("lifetime"), it["is_mutable"] and "mut", self.type(it["type"])]
            return ("&" if kind == "borrowed_ref" else "*") + " ".join(filter(None, words))
        if kind == "function_pointer":
            return self.function(it)
        if kind == "qualified_path":
            return f"{self.type(it['self_type'])}::{it['name']}{self.arguments(it['args'])}"
        if kind == "impl_trait":
            return f"impl {self.bounds(it)}"
        if kind == "dyn_trait":
            traits = sorted(self.path(bound["trait"]) for bound in it["traits"])
            return "dyn " + " + ".join(filter(None, [*traits, it["lifetime"]]))
        if kind == "trait_bound":
            return ("?" if it["modifier"] == "maybe" else "") + self.path(it["trait"])
        if kind == "use":
            return f"use<{', '.join(variant(captured)[1] for captured in it)}>"
        raise ValueError(f"unknown kind of type in rustdoc's output: {kind}")

    def types(self, values: Iterable[Json]) -> str:
        return ", ".join(map(self.type, values))

    def bounds(self, values: Json) -> str:
        return " + ".join(sorted(map(self.type, values)))

    def path(self, path: Json) -> str:
        return self.name_of(path["id"]) + self.arguments(path["args"])

    def arguments(self, value: Json) -> str:
        if not value:
            return ""
        kind, it = variant(value)
        if kind == "parenthesized":
            return f"({self.types(it['inputs'])}) -> {self.type(it['output'])}"
        parts = [self.type(argument) for argument in it["args"]]
        for constraint in it["constraints"]:
            kind, term = variant(constraint["binding"])
            binding = f" = {self.type(term)}" if kind == "equality" else f": {self.bounds(term)}"
            parts.append(constraint["name"] + binding)
        return angled(parts)

    def generics(self, item: Json) -> str:
        """The parameters, followed by their bounds, wherever those are written."""
        generics = item.get("generics", {"params": [], "where_predicates": []})
        names, bounds = [], []
        for parameter in generics["params"]:
            name, (kind, it) = parameter["name"], variant(parameter["kind"])
            if kind == "const":
                names.append(f"const {name}: {self.type(it['type'])}")
            elif not it.get("is_synthetic"):
                names.append(f"{name} = {self.type(it['default'])}" if it.get("default") else name)
                bounds.append((name, it))
        for _, it in map(variant, generics["where_predicates"]):
            bounds.append((it.get("lifetime") or self.type(it["type"]), it))
        listed = ((name, it.get("outlives") or map(self.type, it.get("bounds", []))) for name, it in bounds)
        return angled(names + sorted(f"{name}: {bound}" for name, all_bounds in listed for bound in all_bounds))

    def function(self, it: Json) -> str:
        prefix = "".join(f"{word} " for word in ("async", "unsafe") if it["header"][f"is_{word}"])
        inputs = (("self: " if name == "self" else "") + self.type(value) for name, value in it["sig"]["inputs"])
        return f"{prefix}fn{self.generics(it)}({', '.join(inputs)}) -> {self.type(it['sig']['output'])}"
