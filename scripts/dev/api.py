"""Lists the public Rust API from rustdoc's JSON, and compares it with the list of a release.

Run it by scripts/dev/api. A list has one line for each thing that a program may rely on:

    KIND PATH[: DETAIL]

An item is listed under its shortest documented path, and has a `use` line for each other one.
Before two lists are compared, the released paths are replaced by the present names of the items
that they import now. So an item may be moved or renamed if its old paths are re-exported.

A type whose parameters all have defaults is listed with these defaults, as a program names it. So
a released type may get such a parameter.

Only the documented API is promised. So a new list leaves out what is `doc(hidden)`, unless the list
of the last release has it.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

Json = dict[str, Any]

CRATES = ("flip_core", "flip_runtime", "flip_systems", "flip")
FORMAT_VERSIONS = (57,)
JSON_FLAGS = ("-Zunstable-options", "--output-format=json", "--document-hidden-items", "--cap-lints=allow")
# What this function returns may get new fields and variants, at any depth.
MAY_GROW = "flip_core::config::load"
# A crate's module `internal` serves flip's own crates. It is no API, and neither is what names its types.
INTERNAL = re.compile(r"(?<![\w:])\w+::internal\b")
# Traits that the compiler implements and that stable Rust cannot name.
UNSTABLE_TRAITS = {"Freeze", "UnsafeUnpin", "StructuralPartialEq", "TrivialClone"}
PRELUDE = {
    *"Box Option Result String Vec AsRef Clone Copy Debug Default Drop Eq Fn FnMut FnOnce From".split(),
    *"Hash Into IntoIterator Iterator Ord PartialEq PartialOrd Send Sized Sync Unpin".split(),
    *"Display RefUnwindSafe UnwindSafe".split(),
}
TYPE_KINDS = ("struct", "enum", "union", "trait")
PATH = re.compile(r"\b\w+(?:::\w+)+")
BOUNDS = re.compile(r"[\w:?']+(?: \+ [\w:?']+)+")
# In the environment of this program when cargo runs it as rustdoc: the features of each crate.
FEATURES = "FLIP_API_FEATURES"


class Failure(Exception):
    """The API cannot be listed."""


class Entry(NamedTuple):
    """One fact about the API."""

    path: str
    kind: str
    detail: str = ""

    def __str__(self) -> str:
        return f"{self.kind} {self.path}" + (f": {self.detail}" if self.detail else "")


@dataclass
class Api:
    """The public API of some crates at one version."""

    version: str
    entries: set[Entry] = field(default_factory=set)
    # The paths that the documentation does not show. A list does not record them.
    hidden: set[str] = field(default_factory=set)

    def write(self) -> str:
        """Returns the text of the list. The plain traits of a type share one line."""
        traits: dict[str, list[str]] = {}
        for entry in self.entries:
            if entry.kind == "traits":
                traits.setdefault(entry.path, []).append(entry.detail)
        lines = [entry for entry in self.entries if entry.kind != "traits"]
        lines += [Entry(path, "traits", " ".join(sorted(names))) for path, names in traits.items()]
        head = ["# Made by scripts/dev/api --list.", f"version {self.version}"]
        return "\n".join([*head, *map(str, sorted(lines)), ""])

    @staticmethod
    def read(text: str) -> Api:
        api = Api("")
        for line in text.splitlines():
            if not line or line.startswith("#"):
                continue
            kind, _, rest = line.partition(" ")
            path, _, detail = rest.partition(": ")
            if kind == "version":
                api.version = rest
            else:
                api.entries.update(
                    Entry(path, kind, part) for part in (detail.split() if kind == "traits" else [detail])
                )
        return api


@dataclass(frozen=True)
class Item:
    """An item in the JSON of the crate that defines it."""

    crate: str
    id: int


class Export(NamedTuple):
    """A public name of a module."""

    name: str
    # An item, or the name of a foreign one.
    target: Item | str
    is_hidden: bool


def variant_of(value: Json | str) -> tuple[str, Any]:
    """Returns the tag and the content of an enum as serde writes it."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


def arguments_of(path: Json) -> list[Any]:
    """Returns what a path has in angle brackets."""
    return list((path["args"] or {}).get("angle_bracketed", {}).get("args", []))


class Crates:
    """The JSON of some crates, with the paths by which their items can be imported."""

    def __init__(self, files: Iterable[Path]) -> None:
        self.docs: dict[str, Json] = {}
        for file in files:
            doc = json.loads(file.read_text())
            if doc.get("format_version") not in FORMAT_VERSIONS:
                raise Failure(
                    f"rustdoc writes JSON of format {doc.get('format_version')}, and this tool knows "
                    f"{', '.join(map(str, FORMAT_VERSIONS))} (Rust 1.95). Use that Rust, or adapt "
                    "scripts/dev/api.py by the changelog of the crate rustdoc-types and add the number "
                    "to FORMAT_VERSIONS"
                )
            self.docs[file.stem] = doc
        self.defined = {
            (summary["kind"], *summary["path"]): Item(crate, int(number))
            for crate, doc in self.docs.items()
            for number, summary in doc["paths"].items()
            if summary["crate_id"] == 0 and number in doc["index"]
        }
        self.paths: dict[Item, list[str]] = {}
        self.foreign: set[Entry] = set()
        self.documented: set[str] = set(self.docs)
        for crate, doc in self.docs.items():
            self.walk(crate, Item(crate, doc["root"]), ())
        for item, paths in self.paths.items():
            paths.sort(key=lambda path: (path.split("::")[0] != item.crate, path.count("::"), path))
            paths.sort(key=lambda path: path not in self.documented)

    def json(self, item: Item) -> Json:
        found: Json = self.docs[item.crate]["index"][str(item.id)]
        return found

    def inner(self, item: Item) -> tuple[str, Any]:
        return variant_of(self.json(item)["inner"])

    def find(self, crate: str, number: int | None) -> Item | None:
        """Returns what an id in the JSON of a crate refers to, unless another crate defines it."""
        doc = self.docs[crate]
        if number is not None and doc["index"].get(str(number), {}).get("crate_id") == 0:
            return Item(crate, number)
        summary = doc["paths"].get(str(number))
        return self.defined.get((summary["kind"], *summary["path"])) if summary else None

    def is_hidden(self, item: Item) -> bool:
        return {"other": "#[doc(hidden)]"} in self.json(item)["attrs"]

    def exports(self, module: Item, globbed: tuple[Item, ...] = ()) -> Iterator[Export]:
        """Yields the public names of a module."""
        kind, inner = self.inner(module)
        for number in inner["variants" if kind == "enum" else "items"]:
            child = Item(module.crate, number)
            kind, use = self.inner(child)
            if kind == "impl" or self.json(child)["visibility"] not in ("public", "default"):
                continue
            is_hidden = self.is_hidden(child)
            if kind != "use":
                yield Export(self.json(child)["name"], child, is_hidden)
                continue
            target = self.find(module.crate, use["id"])
            if target is None:
                name = "*" if use["is_glob"] else use["name"]
                yield Export(name, self.foreign_name(module.crate, use["id"], use["source"]), is_hidden)
            elif not use["is_glob"]:
                yield Export(use["name"], target, is_hidden or self.is_hidden(target))
            elif target not in globbed:
                for export in self.exports(target, (*globbed, module)):
                    yield export._replace(is_hidden=is_hidden or export.is_hidden)

    def walk(self, path: str, item: Item, parents: tuple[Item, ...]) -> None:
        if path not in self.paths.setdefault(item, []):
            self.paths[item].append(path)
        if self.inner(item)[0] != "module" or item in parents:
            return
        for name, child, is_hidden in self.exports(item):
            if path in self.documented and not is_hidden:
                self.documented.add(f"{path}::{name}")
            if isinstance(child, str):
                self.foreign.add(Entry(f"{path}::{name}", "use", child))
            else:
                self.walk(f"{path}::{name}", child, (*parents, item))

    def name(self, item: Item) -> str:
        """Returns the shortest path of an item, or `crate::_::Name` if it cannot be imported."""
        return self.paths[item][0] if item in self.paths else f"{item.crate}::_::{self.json(item)['name']}"

    def foreign_name(self, crate: str, number: int | None, written: str) -> str:
        """Names an item of a dependency without its private modules, which change with its version."""
        summary = self.docs[crate]["paths"].get(str(number))
        path: list[str] = summary["path"] if summary else written.split("::")
        if len(path) > 2 and path[0] in ("std", "core", "alloc"):
            return path[-1] if path[-1] in PRELUDE else f"std::{path[1]}::{path[-1]}"
        return f"{path[0]}::{path[-1]}" if len(path) > 1 else path[0]

    def defaults(self, item: Item) -> dict[str, Json]:
        """Returns the default of each parameter of a struct; nothing unless all have one."""
        kind, inner = self.inner(item)
        parameters = inner["generics"]["params"] if kind == "struct" else []
        found = {each["name"]: each["kind"].get("type", {}).get("default") for each in parameters}
        return found if all(found.values()) else {}

    def mentioned(self, crate: str, value: Any) -> Iterator[Item]:
        """Yields the items of these crates that a piece of JSON names as types or traits."""
        if isinstance(value, dict):
            if "id" in value and "path" in value and (item := self.find(crate, value["id"])):
                yield item
            value = list(value.values())
        if isinstance(value, list):
            for part in value:
                yield from self.mentioned(crate, part)

    def fields(self, item: Item) -> tuple[list[Item], bool]:
        """Returns the public fields of a struct, union or variant, and whether it has no others."""
        kind, inner = self.inner(item)
        _, shape = ("plain", inner) if kind == "union" else variant_of(inner["kind"])
        if isinstance(shape, dict):
            numbers, complete = shape["fields"], not shape["has_stripped_fields"]
        else:
            numbers = [number for number in shape or [] if number is not None]
            complete = len(numbers) == len(shape or [])
        return [Item(item.crate, number) for number in numbers], complete

    def parts(self, item: Item) -> Iterator[Item]:
        """Yields the variants and fields of a type, the types of these, its defaults, and its `Deref` target."""
        kind, inner = self.inner(item)
        yield from self.mentioned(item.crate, list(self.defaults(item).values()))
        if kind in ("struct_field", "type_alias", "assoc_type"):
            yield from self.mentioned(item.crate, inner)
        elif kind == "enum":
            yield from (Item(item.crate, number) for number in inner["variants"])
        elif kind in ("struct", "variant"):
            yield from self.fields(item)[0]
        for number in inner["impls"] if kind == "struct" else []:
            impl = self.inner(Item(item.crate, number))[1]
            if (
                impl["trait"]
                and impl["trait"]["path"].split("::")[-1] == "Deref"
                and not impl["blanket_impl"]
            ):
                yield from (Item(item.crate, member) for member in impl["items"])

    def returned_by(self, function: str) -> set[Item]:
        """Returns all that a function's result consists of when it succeeds."""
        todo: list[Item] = []
        for item, paths in self.paths.items():
            kind, inner = self.inner(item)
            if function in paths and kind == "function":
                success = inner["sig"]["output"]["resolved_path"]["args"]["angle_bracketed"]["args"][0]
                todo += self.mentioned(item.crate, success)
        found: set[Item] = set()
        while todo:
            if (item := todo.pop()) not in found:
                found.add(item)
                todo += self.parts(item)
        return found


@dataclass
class Printer:
    """Writes types and signatures of one crate's JSON as Rust, with one name for each type."""

    crates: Crates
    crate: str
    # What `Self`, the parameters of a type alias, and parameters with a default stand for.
    bound: dict[str, str] = field(default_factory=dict)
    # The types and traits that were written.
    used: set[Item] = field(default_factory=set)

    def default_texts(self, item: Item) -> dict[str, str]:
        printer = Printer(self.crates, item.crate, {}, self.used)
        return {name: printer.type(default) for name, default in self.crates.defaults(item).items()}

    def with_defaults(self, value: Any) -> Printer:
        """Returns a printer for which the parameters that `value` passes to a struct have its defaults."""
        printer = Printer(self.crates, self.crate, dict(self.bound), self.used)
        todo = [value]
        while todo:
            part = todo.pop()
            todo += part.values() if isinstance(part, dict) else part if isinstance(part, list) else []
            path = part.get("resolved_path") if isinstance(part, dict) else None
            if path and (item := self.crates.find(self.crate, path["id"])):
                for given, default in zip(arguments_of(path), self.default_texts(item).values(), strict=False):
                    if name := given.get("type", {}).get("generic"):
                        printer.bound[name] = default
        return printer

    def has_default_arguments(self, item: Item, path: Json) -> bool:
        """Returns whether a path names a struct with its defaults, or with any arguments."""
        pairs = list(zip(arguments_of(path), self.default_texts(item).values(), strict=False))
        return bool(pairs) and all(
            "impl_trait" in given["type"] or self.argument(given) == default for given, default in pairs
        )

    def type(self, value: Json | str) -> str:
        kind, inner = variant_of(value)
        if kind == "resolved_path":
            return self.path(inner)
        if kind in ("generic", "primitive"):
            return self.bound.get(inner, str(inner))
        if kind == "tuple":
            return f"({self.types(inner)}{',' if len(inner) == 1 else ''})"
        if kind == "slice":
            return f"[{self.type(inner)}]"
        if kind == "array":
            return f"[{self.type(inner['type'])}; {inner['len']}]"
        if kind == "borrowed_ref":
            lifetime = f"{self.lifetime(inner['lifetime'])} " if inner["lifetime"] not in (None, "'_") else ""
            return f"&{lifetime}{'mut ' if inner['is_mutable'] else ''}{self.type(inner['type'])}"
        if kind == "raw_pointer":
            return f"*{'mut' if inner['is_mutable'] else 'const'} {self.type(inner['type'])}"
        if kind == "impl_trait":
            return f"impl {self.bounds(inner)}"
        if kind == "dyn_trait":
            traits = sorted(self.path(each["trait"]) for each in inner["traits"])
            return "dyn " + " + ".join(
                traits + ([self.lifetime(inner["lifetime"])] if inner["lifetime"] else [])
            )
        if kind == "function_pointer":
            return f"fn{self.signature(inner['sig'])}"
        if kind == "qualified_path":
            return f"<{self.type(inner['self_type'])}>::{inner['name']}{self.arguments(inner['args'])}"
        raise Failure(f"cannot write a type of the kind {kind}; add it to scripts/dev/api.py")

    def types(self, values: Iterable[Json]) -> str:
        return ", ".join(map(self.type, values))

    def lifetime(self, name: str) -> str:
        return self.bound.get(name, name)

    def path(self, path: Json) -> str:
        item = self.crates.find(self.crate, path["id"])
        if item is None:
            return self.crates.foreign_name(self.crate, path["id"], path["path"]) + self.arguments(
                path["args"]
            )
        kind, inner = self.crates.inner(item)
        if kind != "type_alias":
            self.used.add(item)
            is_plain = self.has_default_arguments(item, path)
            return self.crates.name(item) + ("" if is_plain else self.arguments(path["args"]))
        given = [self.argument(each) for each in arguments_of(path)]
        alias = Printer(self.crates, item.crate, {}, self.used)
        for parameter in inner["generics"]["params"]:
            kind, about = variant_of(parameter["kind"])
            if given and given[0].startswith("'") == (kind == "lifetime"):
                alias.bound[parameter["name"]] = given.pop(0)
            else:
                alias.bound[parameter["name"]] = alias.type(about["default"]) if kind == "type" else "'_"
        return alias.type(inner["type"])

    def argument(self, value: Json | str) -> str:
        kind, inner = variant_of(value)
        if kind == "type":
            return self.type(inner)
        return self.lifetime(inner) if kind == "lifetime" else str(inner["expr"])

    def arguments(self, value: Json | None) -> str:
        if value is None:
            return ""
        kind, inner = variant_of(value)
        if kind == "parenthesized":
            return f"({self.types(inner['inputs'])}){self.result(inner['output'])}"
        parts = [text for text in map(self.argument, inner["args"]) if text != "'_"]
        for constraint in inner["constraints"]:
            kind, to = variant_of(constraint["binding"])
            parts.append(
                constraint["name"]
                + (f" = {self.argument(to)}" if kind == "equality" else f": {self.bounds(to)}")
            )
        return f"<{', '.join(parts)}>" if parts else ""

    def bounds(self, values: list[Json]) -> str:
        texts = []
        for kind, inner in map(variant_of, values):
            if kind == "trait_bound":
                texts.append(("?" if inner["modifier"] == "maybe" else "") + self.path(inner["trait"]))
            elif kind == "outlives":
                texts.append(self.lifetime(inner))
            else:
                texts.append(f"use<{', '.join(variant_of(each)[1] for each in inner)}>")
        return " + ".join(sorted(texts))

    def generics(self, generics: Json) -> tuple[str, str]:
        """Returns the parameters, and a `where` with their bounds wherever these were written."""
        names, bounds = [], []
        for parameter in generics["params"]:
            name, (kind, inner) = parameter["name"], variant_of(parameter["kind"])
            if kind == "lifetime":
                names.append(name)
                bounds += [f"{name}: {other}" for other in inner["outlives"]]
            elif kind == "const":
                names.append(f"const {name}: {self.type(inner['type'])}")
            elif not inner["is_synthetic"] and name not in self.bound:
                names.append(name + (f" = {self.type(inner['default'])}" if inner["default"] else ""))
                bounds += [f"{name}: {self.bounds([bound])}" for bound in inner["bounds"]]
        for kind, inner in map(variant_of, generics["where_predicates"]):
            if kind == "bound_predicate" and inner["type"].get("generic") in self.bound.keys() - {"Self"}:
                continue
            if kind == "bound_predicate":
                bounds += [f"{self.type(inner['type'])}: {self.bounds([bound])}" for bound in inner["bounds"]]
            else:
                bounds += [f"{inner['lifetime']}: {other}" for other in inner["outlives"]]
        return (
            f"<{', '.join(names)}>" if names else "",
            f" where {', '.join(sorted(bounds))}" if bounds else "",
        )

    def result(self, output: Json | None) -> str:
        return f" -> {self.type(output)}" if output else ""

    def signature(self, signature: Json) -> str:
        receiver = Printer(self.crates, self.crate, {"Self": "self"})
        inputs = [(receiver if name == "self" else self).type(kind) for name, kind in signature["inputs"]]
        return f"({', '.join(inputs)}){self.result(signature['output'])}"

    def function(self, function: Json) -> str:
        words = "".join(f"{word} " for word in ("async", "unsafe") if function["header"][f"is_{word}"])
        printer = self.with_defaults(function["sig"])
        parameters, bounds = printer.generics(function["generics"])
        return f"{words}{parameters}{printer.signature(function['sig'])}{bounds}"


class Lister:
    """Makes the entries of all that can be imported, and of the types that these hand out."""

    def __init__(self, crates: Crates, may_grow: str) -> None:
        self.crates = crates
        self.may_grow = crates.returned_by(may_grow)
        self.used: set[Item] = set(crates.paths)
        paths = {path for paths in crates.paths.values() for path in paths}
        self.hidden = (paths | {entry.path for entry in crates.foreign}) - crates.documented

    def api(self) -> Api:
        first = next(iter(self.crates.docs.values()))
        api = Api(first["crate_version"] or "", set(self.crates.foreign), self.hidden)
        done: set[Item] = set()
        while todo := self.used - done:
            done |= todo
            for item in todo:
                api.entries.update(self.item(item))
        return api

    def printer(self, item: Item) -> Printer:
        printer = Printer(self.crates, item.crate, {}, self.used)
        printer.bound |= printer.default_texts(item)
        return printer

    def item(self, item: Item) -> Iterator[Entry]:
        (kind, inner), path = self.crates.inner(item), self.crates.name(item)
        paths = self.crates.paths.get(item, [])
        if kind == "module":
            yield from (Entry(each, "mod") for each in paths)
            return
        yield from (Entry(other, "use", path) for other in paths[1:])
        if kind not in TYPE_KINDS:
            yield from self.value(path, item, self.printer(item))
            return
        yield Entry(path, kind, "".join(self.printer(item).generics(inner["generics"])))
        if kind == "trait":
            yield from self.trait(path, item)
        elif kind == "enum":
            yield from self.variants(path, item)
        else:
            yield from self.fields(path, item)
        for number in inner["implementations" if kind == "trait" else "impls"]:
            yield from self.impl(path, item, Item(item.crate, number))

    def value(self, path: str, item: Item, printer: Printer, context: str = "") -> Iterator[Entry]:
        kind, inner = self.crates.inner(item)
        if kind == "function":
            yield Entry(path, "fn", printer.function(inner) + context)
            if inner["header"]["is_const"]:
                yield Entry(path, "const-fn")
        elif kind in ("constant", "assoc_const", "static"):
            yield Entry(
                path, "static" if kind == "static" else "const", printer.type(inner["type"]) + context
            )
        elif kind in ("type_alias", "assoc_type"):
            bounds = printer.bounds(inner.get("bounds", []))
            target = f"= {printer.type(inner['type'])}" if inner["type"] else ""
            yield Entry(
                path, "type", " ".join(filter(None, [*printer.generics(inner["generics"]), bounds, target]))
            )
        else:
            yield Entry(path, kind)

    def is_open(self, item: Item) -> bool:
        return "non_exhaustive" in self.crates.json(item)["attrs"]

    def closed(self, path: str, item: Item) -> Iterator[Entry]:
        """Says that a program can build or match a type in full, and whether it may grow anyway."""
        yield Entry(path, "exhaustive")
        if item in self.may_grow:
            yield Entry(path, "may-grow")

    def variants(self, path: str, item: Item) -> Iterator[Entry]:
        inner = self.crates.inner(item)[1]
        if not self.is_open(item) and not inner["has_stripped_variants"]:
            yield from self.closed(path, item)
        for variant in (Item(item.crate, number) for number in inner["variants"]):
            name = f"{path}::{self.crates.json(variant)['name']}"
            shape = variant_of(self.crates.inner(variant)[1]["kind"])[0]
            yield Entry(name, "variant", "" if shape == "plain" else shape)
            if shape != "plain" or self.is_open(variant):
                yield from self.fields(name, variant)

    def fields(self, path: str, item: Item) -> Iterator[Entry]:
        fields, complete = self.crates.fields(item)
        kind, inner = self.crates.inner(item)
        if complete and not self.is_open(item):
            yield from self.closed(path, item)
            if kind == "struct" and (shape := variant_of(inner["kind"])[0]) != "plain":
                yield Entry(path, "constructor", shape)
        elif kind == "variant":
            yield Entry(path, "non-exhaustive")
        for each in fields:
            name = self.crates.json(each)["name"]
            yield Entry(f"{path}::{name}", "field", self.printer(item).type(self.crates.inner(each)[1]))

    def trait(self, path: str, item: Item) -> Iterator[Entry]:
        inner, printer = self.crates.inner(item)[1], self.printer(item)
        yield Entry(
            path, "supertraits", ("unsafe " if inner["is_unsafe"] else "") + printer.bounds(inner["bounds"])
        )
        if inner["is_dyn_compatible"]:
            yield Entry(path, "dyn-compatible")
        for member in (Item(item.crate, number) for number in inner["items"]):
            name = f"{path}::{self.crates.json(member)['name']}"
            yield from self.value(name, member, printer)
            kind, about = self.crates.inner(member)
            if not about[{"function": "has_body", "assoc_const": "value", "assoc_type": "type"}[kind]]:
                yield Entry(name, "required")

    def impl(self, path: str, owner: Item, item: Item) -> Iterator[Entry]:
        inner = self.crates.inner(item)[1]
        printer = self.printer(item).with_defaults(inner["for"])
        if inner["blanket_impl"] or inner["is_negative"]:
            return
        is_for_owner = owner in self.crates.mentioned(item.crate, inner["for"])
        if not is_for_owner and any(self.crates.mentioned(item.crate, inner["for"])):
            return  # It is listed with the type that it is for.
        subject = printer.bound["Self"] = printer.type(inner["for"])
        parameters, bounds = printer.generics(inner["generics"])
        members = [Item(item.crate, number) for number in inner["items"]]
        if inner["trait"] is None:
            context = "" if subject == path else f" in impl{parameters} {subject}{bounds}"
            for member in members:
                if self.crates.json(member)["visibility"] != "public":
                    continue
                name = f"{path}::{self.crates.json(member)['name']}"
                if self.crates.is_hidden(item) or self.crates.is_hidden(member):
                    self.hidden.add(name)
                yield from self.value(name, member, printer, context)
            return
        if inner["trait"]["path"].split("::")[-1] in UNSTABLE_TRAITS:
            return
        trait = printer.path(inner["trait"])
        types = sorted(
            f"; {self.crates.json(member)['name']} = {printer.type(about['type'])}"
            for member in members
            for kind, about in [self.crates.inner(member)]
            if kind == "assoc_type"
        )
        if is_for_owner and subject == path and not (parameters or bounds or types or " " in trait):
            yield Entry(path, "traits", trait)
        else:
            yield Entry(path, "impl", f"{parameters} {trait} for {subject}{bounds}{''.join(types)}".strip())


def list_api(files: Iterable[Path], may_grow: str = MAY_GROW) -> Api:
    api = Lister(Crates(files), may_grow).api()
    api.entries = {entry for entry in api.entries if not INTERNAL.search(str(entry))}
    return api


def present_names(present: Api) -> dict[str, str]:
    """Returns the name of the item that each path imports."""
    names = {entry.path: entry.detail for entry in present.entries if entry.kind == "use"}
    types = [entry.path for entry in present.entries if entry.kind in TYPE_KINDS]
    # A type that could not be imported may have got a path.
    for path in sorted(types + list(names), reverse=True):
        parts = path.split("::")
        if f"{parts[0]}::_::{parts[-1]}" not in types:
            names[f"{parts[0]}::_::{parts[-1]}"] = names.get(path, path)
    return names


def renamed(entry: Entry, names: dict[str, str]) -> Entry:
    def rename(match: re.Match[str]) -> str:
        parts = match[0].split("::")
        for length in range(len(parts), 1, -1):
            if name := names.get("::".join(parts[:length])):
                return "::".join([name, *parts[length:]])
        return match[0]

    if entry.kind == "mod":
        return entry
    return Entry(PATH.sub(rename, entry.path), entry.kind, PATH.sub(rename, entry.detail))


def comparable(entry: Entry) -> Entry:
    """Sorts the bounds again, whose order depends on the names of traits."""
    detail = BOUNDS.sub(lambda bounds: " + ".join(sorted(bounds[0].split(" + "))), entry.detail)
    head, where, bounds = detail.partition(" where ")
    return entry._replace(detail=head + where + ", ".join(sorted(bounds.split(", "))))


def is_about(entry: Entry, paths: set[str]) -> bool:
    """Returns whether an entry describes one of `paths` or a member of it. An impl describes all that it names."""
    subjects = PATH.findall(str(entry)) if entry.kind in ("impl", "traits") else [entry.path]
    prefixes = (subject.rsplit("::", cut)[0] for subject in subjects for cut in range(subject.count("::")))
    return not paths.isdisjoint(prefixes)


def promised(released: Api, present: Api) -> Api:
    """Returns the entries that the next release promises: the documented and the released ones."""
    names = present_names(present)
    released_entries = {comparable(renamed(entry, names)) for entry in released.entries}
    released_paths = {entry.path for entry in released.entries}

    def is_released(entry: Entry) -> bool:
        return entry.path in released_paths if entry.kind == "use" else comparable(entry) in released_entries

    # A type without a path is hidden until an entry that is kept hands it out.
    pathless = {entry.path for entry in present.entries if entry.kind in TYPE_KINDS and "::_::" in entry.path}
    while True:
        hidden = present.hidden | pathless
        kept = {entry for entry in present.entries if not is_about(entry, hidden)}
        handed_out = pathless & {path for entry in kept for path in PATH.findall(entry.detail)}
        if not handed_out:
            return Api(present.version, kept | set(filter(is_released, present.entries)))
        pathless -= handed_out


def growing(entries: Collection[Entry]) -> set[str]:
    """Returns the types that may grow: those marked so, and the types of their fields.

    The record of f5c25d62 lacks the mark on types that are reached through a generic's default.
    """
    paths = {entry.path for entry in entries if entry.kind == "may-grow"}
    while True:
        fields = [entry for entry in entries if entry.kind == "field" and entry.path.rpartition("::")[0] in paths]
        reached = {path for field in fields for path in PATH.findall(field.detail)}
        if reached <= paths:
            return paths
        paths |= reached


def breaks(released: Api, present: Api) -> list[str]:
    """Returns each change that may keep a program of the release from compiling."""
    names = present_names(present)
    old = {comparable(renamed(entry, names)): entry for entry in released.entries}
    new = {comparable(entry) for entry in present.entries}
    details: dict[tuple[str, str], list[str]] = {}
    for entry in new:
        details.setdefault((entry.kind, entry.path), []).append(entry.detail)
    had = {(entry.kind, entry.path) for entry in old} | {("may-grow", path) for path in growing(old)}
    items = {entry.path for entry in new}

    def is_closed(path: str) -> bool:
        is_unit = Entry(path, "variant") in old and ("non-exhaustive", path) not in had
        return is_unit or ("exhaustive", path) in had and ("may-grow", path) not in had

    found = []
    for entry, written in old.items():
        if entry in new or entry.kind in ("required", "may-grow", "non-exhaustive"):
            continue
        if entry.kind == "use" and entry.path == entry.detail and entry.path in items:
            continue
        now = details.get((entry.kind, entry.path), [])
        if entry.kind == "exhaustive":
            if is_closed(entry.path) and entry.path in items:
                found.append(f"has a private field or is non_exhaustive now: {written.path}")
        elif now and entry.kind not in ("traits", "impl"):
            found.append(f"changed: {written}\n    now: {' or '.join(sorted(now))}")
        else:
            found.append(f"removed: {written}")
    for entry in new:
        parent = entry.path.rpartition("::")[0]
        if (entry.kind, entry.path) in had:
            continue
        if entry.kind in ("field", "variant") and is_closed(parent):
            found.append(f"new {entry.kind} of an exhaustive type: {entry.path}")
        elif entry.kind == "required" and ("trait", parent) in had:
            found.append(f"new required member of a trait: {entry.path}")
        elif entry.kind == "non-exhaustive" and Entry(entry.path, "variant") in old:
            found.append(f"has a private field or is non_exhaustive now: {entry.path}")
    if released.version == present.version:
        found.append(f"the version is still {released.version}, as in the release: raise it in Cargo.toml")
    return sorted(found)


def rustdoc(arguments: Iterable[str]) -> int:
    """Runs rustdoc for JSON. RUSTC_BOOTSTRAP is for it alone: cargo would rebuild dependencies."""
    command = ["rustdoc", *arguments, *JSON_FLAGS]
    # Cargo's jobserver is among the open files.
    return subprocess.call(command, env=os.environ | {"RUSTC_BOOTSTRAP": "1"}, close_fds=False)


def stand_in_for_rustdoc(arguments: list[str]) -> int:
    """Documents one of CRATES with all its features, and skips the other crates."""
    crate = arguments[arguments.index("--crate-name") + 1]
    features = json.loads(os.environ[FEATURES]).get(crate)
    if features is None:
        return 0
    # Cargo's own output folder comes first, and that of RUSTDOCFLAGS later.
    del arguments[arguments.index("-o") : arguments.index("-o") + 2]
    return rustdoc([*arguments, *(f'--cfg=feature="{feature}"' for feature in features)])


def document(folder: Path) -> list[Path]:
    """Writes the JSON of CRATES. It selects the workspace, to reuse what `cargo doc` has built."""
    metadata = ["cargo", "metadata", "--no-deps", "--format-version=1"]
    packages = json.loads(subprocess.run(metadata, stdout=subprocess.PIPE, check=True).stdout)["packages"]
    # By the name of the library: that of flip-cluster is `flip`.
    features = {
        target["name"]: list(package["features"])
        for package in packages
        for target in package["targets"]
        if "lib" in target["kind"]
    }
    wrapper = folder / "rustdoc"
    wrapper.write_text('#!/bin/sh\nexec "$FLIP_API_PYTHON" -B "$FLIP_API_TOOL" "$@"\n')
    wrapper.chmod(0o700)
    environment = {
        FEATURES: json.dumps({crate: features[crate] for crate in CRATES}),
        "FLIP_API_PYTHON": sys.executable,
        "FLIP_API_TOOL": str(Path(__file__).resolve()),
        "RUSTDOC": str(wrapper),
        # With a new folder in the flags, cargo never takes an earlier run for this one.
        "CARGO_ENCODED_RUSTDOCFLAGS": f"--out-dir={folder}",
    }
    subprocess.run(
        ["cargo", "doc", "--quiet", "--workspace", "--no-deps", "--lib"],
        env=os.environ | environment,
        check=True,
    )
    return [folder / f"{crate}.json" for crate in CRATES]


def main() -> int:
    if FEATURES in os.environ:
        return stand_in_for_rustdoc(sys.argv[1:])
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("released", type=Path, help="the list of the last release")
    parser.add_argument("--list", action="store_true", help="print the list for the next release")
    arguments = parser.parse_args()
    released: Path = arguments.released
    try:
        last = Api.read(released.read_text())
        with tempfile.TemporaryDirectory() as folder:
            present = list_api(document(Path(folder)))
    except (Failure, OSError, subprocess.CalledProcessError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    if arguments.list:
        sys.stdout.write(promised(last, present).write())
        return 0
    if found := breaks(last, present):
        print(*found, sep="\n")
        print(
            f'error: this breaks the API of {released}; see "What was released" in docs/internals/contributing.md'
        )
        return 1
    print(f"all {len(last.entries)} entries of {released} hold")
    return 0


if __name__ == "__main__":
    sys.exit(main())
