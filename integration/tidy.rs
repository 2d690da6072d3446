//! Checks the project rules that the compiler cannot: layers, file sizes, names, dependencies and
//! documentation. The checks read the source tree as text and rely on rustfmt's layout.

mod dependencies;
mod files;
mod invariants;
mod layers;
mod markdown;
mod programs;
mod releases;
mod source_tree;
mod statements;
mod test_scripts;
mod type_names;
