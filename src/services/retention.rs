//! Decides which content of large files a node may delete under a retention policy.
//!
//! [`judge`] gives the reason to keep a piece of content, if there is one. [`ledger`] remembers what
//! the commits cannot tell: what absent members may still show, and which uploads await a commit.
//!
//! Invariant: missing knowledge keeps content. The module is pure: the caller supplies the time and
//! the history. `docs/dev/retention.md` has the whole argument.

pub mod ledger;

#[cfg(test)]
mod tests;
