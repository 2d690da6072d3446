//! The steps that one test program can take: the shared ones, and those of its own.

use super::cell::Cell;
use super::steps::{STEP_KINDS, Step, StepKind, StepResult};

/// What a test program adds to the shared steps, motifs and checks.
#[derive(Debug)]
pub struct StepCatalog {
    pub own_kinds: &'static [StepKind],
    /// These have the form of [`super::generate::MOTIFS`].
    pub own_motifs: &'static [&'static str],
    /// Checks a settled cell at the end of a sequence.
    pub own_check: fn(&mut Cell) -> StepResult,
}

impl StepCatalog {
    /// The catalog of a program that adds nothing.
    pub const SHARED: Self = Self {
        own_kinds: &[],
        own_motifs: &[],
        own_check: |_| Ok(()),
    };

    /// Lists the shared kinds, and then the program's own. Another order would give old seeds other steps.
    pub fn list_kinds(&self) -> impl Iterator<Item = &'static StepKind> + use<> {
        STEP_KINDS.iter().chain(self.own_kinds)
    }

    pub fn find_kind(&self, name: &str) -> Option<&'static StepKind> {
        self.list_kinds().find(|kind| kind.name == name)
    }

    /// Parses steps that semicolons separate.
    pub fn parse(&self, text: &str) -> Result<Vec<Step>, String> {
        let steps = text.split(';').filter(|step| !step.trim().is_empty());
        steps.map(|step| Step::parse(step, self)).collect()
    }
}
