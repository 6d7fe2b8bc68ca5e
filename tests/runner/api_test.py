"""Runs the API check on small crates. Each case is a module, given before and after a change."""

from __future__ import annotations

import tempfile
import unittest
from pathlib import Path

from api import breaks, document, dump, load
from api_listing import list_api
from api_syntax import Json

# The third text is a part of the expected report.
BREAKING = {
    "removed": ("pub fn f() {}", "", "f: removed"),
    "removed_export": ("pub use base::Kept;", "", "Kept: removed"),
    "replaced_export": ("pub use base::Kept;", "pub struct Kept;", "use base::Kept"),
    "private_method": ("pub struct S; impl S { pub fn f() {} }", "pub struct S; impl S { fn f() {} }", "f: removed"),
    "parameter": ("pub fn f(_: &u8) {}", "pub fn f(_: &mut u8) {}", "&mut u8"),
    "result": ("pub fn f() -> Option<u8> { None }", "pub fn f() -> Option<u16> { None }", "u16"),
    "bound": ("pub fn f<T>() {}", "pub fn f<T>() where T: Send {}", "Send"),
    "now_async": ("pub fn f() {}", "pub async fn f() {}", "async fn"),
    "not_const": ("pub const fn f() {}", "pub fn f() {}", "lost `const`"),
    "constant": ("pub const C: u8 = 0;", "pub const C: i8 = 0;", "i8"),
    "field_type": ("pub struct S { pub a: u8 }", "pub struct S { pub a: i8 }", "a: i8"),
    "new_field": ("pub struct S { pub a: u8 }", "pub struct S { pub a: u8, pub b: u8 }", "exactly 1"),
    "private_field": ("pub struct S(pub u8);", "pub struct S(pub u8, u8);", "exactly 1"),
    "new_variant": ("pub enum E { A }", "pub enum E { A, B }", "A | B"),
    "hidden_variant": ("pub enum E { A }", "pub enum E { A, #[doc(hidden)] B }", "A | B"),
    "variant_field": ("pub enum E { A { a: u8 } }", "pub enum E { A { a: u8, b: u8 } }", "exactly 1"),
    "now_open": ("pub enum E { A }", "#[non_exhaustive] pub enum E { A }", "exactly A"),
    "required": ("pub trait T {}", "pub trait T { fn f(&self); }", "requires f"),
    "no_default": ("pub trait T { fn f() {} }", "pub trait T { fn f(); }", "requires f"),
    "supertrait": ("pub trait T {}", "pub trait T: Sync {}", "Sync"),
    "not_dyn": ("pub trait T {}", "pub trait T { fn f() {} }", "lost `dyn`"),
    "derive": ("#[derive(Clone)] pub struct S;", "pub struct S;", "Clone"),
    "auto_trait": ("pub struct S(u8);", "pub struct S(std::rc::Rc<u8>);", "Send"),
    "moved_and_changed": ("pub struct Changed(pub u8);", "pub use base::Changed;", "0: i8"),
}
MOVED = "#[derive(Clone)] pub struct S; impl S { pub fn f(_: S) {} }"
COMPATIBLE = {
    "added": ("", "pub fn f() {}"),
    "alias": ("pub type A = u8; pub fn f(_: A) {}", "pub type A = u8; pub fn f(_: u8) {}"),
    "now_const": ("pub fn f(a: u8) {}", "pub const fn f(b: u8) {}"),
    "where_clause": ("pub fn f<T: Send>() {}", "pub fn f<T>() where T: Send {}"),
    "open_enum": ("#[non_exhaustive] pub enum E { A }", "#[non_exhaustive] pub enum E { A, B }"),
    "opaque_struct": ("pub struct S { a: u8 }", "pub struct S { a: i8, pub b: u8 }"),
    "provided": ("pub trait T { fn f(); }", "pub trait T { fn f() {} fn g() {} }"),
    "was_hidden": ("#[doc(hidden)] pub fn f() {}", ""),
    "now_hidden": ("pub fn f() {}", "#[doc(hidden)] pub fn f() {}"),
    "moved": (MOVED, "pub use base::Renamed as S;"),
    "moved_module": (f"pub mod whole {{ {MOVED} }}", "pub use base::whole;"),
    "moved_glob": (MOVED, "pub use base::glob::*;"),
}
OLD_BASE = "pub struct Kept;"
NEW_BASE = f"""{OLD_BASE} pub struct Changed(pub i8); mod private {{ {MOVED} }} pub use private::S as Renamed;
    pub mod whole {{ {MOVED} }} pub mod glob {{ {MOVED} }}"""


def describe(base: str, top: str, flags: str) -> list[Json]:
    """Documents a workspace in which `top` depends on `base`."""
    with tempfile.TemporaryDirectory() as root:
        for name, source, more in ("base", base, ""), ("top", top, "dependencies.base.path = '../base'"):
            Path(root, name, "src").mkdir(parents=True)
            Path(root, name, "src/lib.rs").write_text(f"#![allow(unused)]\n{source}")
            manifest = f"package = {{ name = '{name}', edition = '2024' }}\nlib.doctest = false\n{more}"
            Path(root, name, "Cargo.toml").write_text(manifest)
        Path(root, "Cargo.toml").write_text("workspace = { members = ['base', 'top'], resolver = '3' }")
        place = ["--manifest-path", f"{root}/Cargo.toml", "--target-dir", f"{root}/target"]
        return document(["sh", "-c", 'cargo test --doc "$@" 2>/dev/null', "sh", *place], flags)


class ApiTest(unittest.TestCase):
    def test_exactly_the_breaking_changes_are_reported(self) -> None:
        cases: dict[str, tuple[str, ...]] = {**BREAKING, **COMPATIBLE}
        before, after = ("".join(f"pub mod {name} {{ {case[at]} }}" for name, case in cases.items()) for at in (0, 1))
        old = load(dump(list_api(describe(OLD_BASE, before, ""), {})))
        found = list(breaks(old, list_api(describe(NEW_BASE, after, "--document-hidden-items -D warnings"), old)))
        self.assertEqual({line.split("::")[1] for line in found}, set(BREAKING), found)
        for name, (_, _, expected) in BREAKING.items():
            self.assertIn(expected, "\n".join(line for line in found if line.startswith(f"top::{name}::")))

    def test_a_rustdoc_warning_fails(self) -> None:
        with self.assertRaises(SystemExit):
            describe("", "/// See [`Missing`].\npub struct S;", "-D warnings")
