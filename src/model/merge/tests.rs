//! Example tests for the merge rules, and property tests on random histories.

mod cases;
mod cost;
mod derived;
mod examples;
mod history;
mod idle;
mod laws;
mod links;
mod repositories;
mod rule_versions;
mod temporary;
mod unrecorded;
mod world;
