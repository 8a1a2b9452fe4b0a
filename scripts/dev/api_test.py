"""Tests of api.py on two small crates that rustdoc reads. Run them by scripts/dev/api --test."""

from __future__ import annotations

import subprocess
import tempfile
import unittest
from pathlib import Path

import api

CORE = """
pub mod config {
    pub struct Config { pub server: Server }
    pub struct Server { pub role: Role }
    pub enum Role { Voter }
    pub struct Problem { pub line: u32 }
    pub fn load() -> Result<Config, Vec<Problem>> { loop {} }
}
pub mod node {
    #[derive(Clone)]
    pub struct Node { id: u8 }
    impl Node {
        pub const fn new(id: u8) -> Self { loop {} }
        pub fn step(&mut self, input: Input) -> Option<Status> { loop {} }
    }
    pub enum Input { Tick, Packet { from: u8 } }
    pub struct Status { pub live: usize }
    #[non_exhaustive]
    pub enum Event { Up }
    pub trait Hook { fn up(&self); fn down(&self) {} }
}
pub const PORTS: [u16; 1] = [1];
#[doc(hidden)]
pub fn hidden() {}
pub fn version() -> u32 { 1 }
"""
SYSTEMS = """
pub use core_crate::node::Input;
pub fn drive(node: &mut core_crate::node::Node) {}
"""


def list_api(core: str, version: str, systems: str = SYSTEMS) -> api.Api:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        common = ["--edition=2024", "--crate-type=lib", f"--out-dir={folder}"]
        (folder / "core_crate.rs").write_text(core)
        (folder / "systems.rs").write_text(systems)
        subprocess.run(
            ["rustc", *common, "--emit=metadata", "-Awarnings", folder / "core_crate.rs"], check=True
        )
        common += [f"--crate-version={version}"]
        assert api.rustdoc([*common, f"{folder}/core_crate.rs"]) == 0
        assert (
            api.rustdoc(
                [*common, f"{folder}/systems.rs", f"--extern=core_crate={folder}/libcore_crate.rmeta"]
            )
            == 0
        )
        return api.list_api([folder / "core_crate.json", folder / "systems.json"], "core_crate::config::load")


class Comparison(unittest.TestCase):
    released: api.Api

    @classmethod
    def setUpClass(cls) -> None:
        cls.released = api.Api.read(list_api(CORE, "1.0.0").write())

    def breaks(self, edits: dict[str, str]) -> list[str]:
        """Returns the first line of each complaint about CORE with these replacements."""
        core = CORE
        for old, new in edits.items():
            self.assertIn(old, core)
            core = core.replace(old, new)
        found = api.breaks(self.released, list_api(core, "1.0.1"))
        return [text.splitlines()[0].replace("core_crate::", "") for text in found]

    def test_what_is_removed_is_a_break_also_if_it_was_hidden(self) -> None:
        edits = {
            "pub fn version": "fn version",
            "pub fn hidden": "fn hidden",
            "#[derive(Clone)]": "",
            "const fn": "fn",
        }
        expected = [
            "removed: const-fn node::Node::new",
            "removed: fn hidden: ()",
            "removed: fn version: () -> u32",
            "removed: traits node::Node: Clone",
        ]
        self.assertEqual(self.breaks(edits), expected)

    def test_the_module_internal_is_no_api(self) -> None:
        internal = "pub mod internal { pub enum Step { One } } pub fn take(step: internal::Step) {}"
        self.assertEqual(list_api(CORE + internal, "1.0.0").entries, list_api(CORE, "1.0.0").entries)

    def test_a_new_list_has_no_new_hidden_item(self) -> None:
        hidden = """
            #[doc(hidden)] pub fn helper() -> private::Secret { loop {} }
            #[doc(hidden)] pub mod tools { pub struct Tool; }
            #[doc(hidden)] pub use node::Node as Machine;
            mod private { pub struct Secret; }
            impl node::Node { #[doc(hidden)] pub fn peek(&self) {} }
            impl From<tools::Tool> for node::Node { fn from(_: tools::Tool) -> Self { loop {} } }
        """
        listed = api.promised(self.released, list_api(CORE + hidden, "1.0.1"))
        self.assertEqual(listed.entries, self.released.entries)

    def test_a_new_list_has_what_is_documented_or_was_released(self) -> None:
        moved = CORE.replace("pub fn version", "#[doc(hidden)] pub use release as version; pub fn release")
        added = "pub fn open() -> private::Handle { loop {} } mod private { pub struct Handle; }"
        present = list_api(moved + added, "1.0.1")
        self.assertEqual(api.promised(self.released, present).entries, present.entries)

    def test_another_type_is_a_break(self) -> None:
        edits = {"[u16; 1] = [1]": "[u16; 2] = [1, 2]", "live: usize": "live: u32", "-> u32": "-> u64"}
        expected = [
            "changed: const PORTS: [u16; 1]",
            "changed: field node::Status::live: usize",
            "changed: fn version: () -> u32",
        ]
        self.assertEqual(self.breaks(edits), expected)

    def test_a_new_variant_is_a_break(self) -> None:
        expected = ["new variant of an exhaustive type: node::Input::Stop"]
        self.assertEqual(self.breaks({"Tick,": "Tick, Stop,"}), expected)

    def test_a_new_field_is_a_break(self) -> None:
        edits = {
            "live: usize": "live: usize, pub all: usize",
            "from: u8": "from: u8, to: u8",
            "line: u32": "line: u32, at: u8",
        }
        expected = [
            "has a private field or is non_exhaustive now: config::Problem",
            "new field of an exhaustive type: node::Input::Packet::to",
            "new field of an exhaustive type: node::Status::all",
        ]
        self.assertEqual(self.breaks(edits), expected)

    def test_becoming_non_exhaustive_is_a_break(self) -> None:
        edits = {"pub enum Input": "#[non_exhaustive] pub enum Input", "Tick,": "#[non_exhaustive] Tick,"}
        expected = [
            f"has a private field or is non_exhaustive now: node::{name}" for name in ("Input", "Input::Tick")
        ]
        self.assertEqual(self.breaks(edits), expected)

    def test_a_lost_auto_trait_is_a_break(self) -> None:
        expected = ["removed: traits node::Node: Send", "removed: traits node::Node: Sync"]
        self.assertEqual(self.breaks({"{ id: u8 }": "{ id: std::rc::Rc<u8> }"}), expected)

    def test_a_new_required_method_is_a_break(self) -> None:
        expected = [f"new required member of a trait: node::Hook::{name}" for name in ("check", "down")]
        self.assertEqual(self.breaks({"fn down(&self) {}": "fn down(&self); fn check(&self);"}), expected)

    def test_additions_are_no_break(self) -> None:
        edits = {
            "{ Up }": "{ Up, Down }",
            "{ id: u8 }": "{ id: u8, pub name: String }",
            "fn up(&self);": "fn up(&self) {} fn check(&self) {}",
            "pub fn version": "pub fn more() {} pub const fn version",
        }
        self.assertEqual(self.breaks(edits), [])

    def test_what_load_returns_may_grow_but_not_shrink(self) -> None:
        self.assertEqual(
            self.breaks({"Voter": "Voter, Arbiter", "role: Role": "role: Role, pub port: u16, id: u8"}), []
        )
        generic = {"Config { pub server: Server }": "Config<S = Server> { pub server: S }"}
        self.assertEqual(self.breaks(generic | {"role: Role": "role: Role, pub port: u16"}), [])
        self.assertEqual(self.breaks({"Voter": "Arbiter"}), ["removed: variant config::Role::Voter"])

    def test_items_may_move_and_be_renamed_if_their_old_paths_stay(self) -> None:
        old_paths = "pub use crate::machine::{Event, Hook, Machine as Node, Status, Stimulus as Input};"
        edits = {
            "Node": "Machine",
            "Input": "Stimulus",
            "-> Self": "-> Machine",
            "Option<Status>": "Maybe<Status>",
            "pub mod node {": f"#[doc(hidden)] pub mod node {{ {old_paths} }}\n"
            "pub use machine::*; mod machine { pub type Maybe<T> = Option<T>;",
        }
        self.assertEqual(self.breaks(edits), [])
        lost = self.breaks(edits | {"Status, Stimulus as": "Stimulus as"})
        self.assertIn("removed: struct node::Status", lost)
        grown = self.breaks(edits | {"Tick,": "Tick, Stop,"})
        self.assertEqual(grown, ["new variant of an exhaustive type: Stimulus::Stop"])

    def test_a_type_may_get_a_parameter_whose_default_keeps_it_as_it_was(self) -> None:
        edits = {
            "pub struct Status { pub live: usize }": "pub struct Status<N = usize> { pub live: N }",
            "pub struct Node { id: u8 }": "pub struct Node<I = u8> { id: I }",
            "impl Node {": "impl<I: Copy> Node<I> {",
            "new(id: u8)": "new(id: I)",
        }
        self.assertEqual(self.breaks(edits), [])
        other_default = self.breaks(edits | {"N = usize": "N = u32"})
        self.assertEqual(other_default, ["changed: field node::Status::live: usize"])

    def test_a_lost_reexport_is_a_break(self) -> None:
        found = api.breaks(self.released, list_api(CORE, "1.0.1", SYSTEMS.replace("pub use", "use")))
        self.assertTrue(any(text.startswith("removed") and "systems::Input" in text for text in found), found)

    def test_the_version_must_differ_from_the_released_one(self) -> None:
        expected = ["the version is still 1.0.0, as in the release: raise it in Cargo.toml"]
        self.assertEqual(api.breaks(self.released, self.released), expected)

    def test_an_unknown_format_is_refused(self) -> None:
        with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
            print('{"format_version": 1000}', file=file, flush=True)
            with self.assertRaisesRegex(api.Failure, "format 1000, and this tool knows 57"):
                api.list_api([Path(file.name)])


if __name__ == "__main__":
    unittest.main()
