//! The machines on which a cell runs, which are real or simulated.

use std::any::Any;
use std::fmt::Debug;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::cell::{HttpCall, Reply};
use super::disks::FileLengths;
use super::ledger::Node;
use super::program_lab::ProgramLab;
use super::steps::StepResult;

/// The machines of one cell, and the network between them.
pub trait Lab: Any + Debug + Sync {
    /// Returns the means to run real programs, or skips the step.
    fn programs(&self) -> StepResult<&ProgramLab>;

    /// Returns the length above which a file is a large file.
    fn large_file_bytes(&self) -> usize;

    fn has_slow_links(&self) -> bool;

    /// Returns whether a fault keeps a node from doing its work.
    fn is_impaired(&self, node: Node) -> bool;

    /// Returns a path outside all folders and state directories.
    fn path(&self, name: &str) -> PathBuf;

    /// Returns the node's state directory.
    fn state(&self, node: Node) -> &Path;

    /// Returns a path in the node's folder as an argument of a command.
    fn argument(&self, node: Node, path: &str) -> String;

    fn folder(&self, node: Node) -> Box<dyn Folder>;

    /// Returns all that the nodes of a machine have logged.
    fn log(&self, node: Node) -> String;

    fn is_running(&self, node: Node) -> bool;

    /// Starts a node whose clock is ahead by some days.
    fn start(&mut self, node: Node, flags: &[&str], days: i64) -> Result<(), String>;

    /// Stops a node in good order if it runs. Returns false if it ends with an error.
    fn stop(&mut self, node: Node) -> bool;

    fn kill(&mut self, node: Node);

    /// Lets a machine hear only the machines that `hears` allows. Its arguments are the receiver and the sender.
    fn allow_only(&mut self, hears: &dyn Fn(Node, Node) -> bool);

    /// Ends all faults. `is_cut` says whether the network may have one.
    fn heal(&mut self, is_cut: bool);

    /// Runs a command of `cellfs` on each of some nodes, all at the same time.
    fn run_on_all(&self, nodes: &[Node], args: &[&str], limit: Duration) -> Vec<Reply>;

    /// Sends an HTTP request from a node's machine. The reply to `HEAD` is the entity tag.
    fn call_http(&self, node: Node, server: &str, call: HttpCall<'_>) -> Reply;
}

/// The folder of a node.
pub trait Folder {
    fn exists(&self, path: &str) -> bool;

    /// Reads a file. A read of absent content blocks, and is given up after `limit`.
    fn read(&self, path: &str, limit: Duration) -> Reply;

    /// Creates or overwrites a file, with the directories above it, and syncs it.
    fn write_durably(&self, path: &str, bytes: &[u8]) -> io::Result<()>;

    /// Creates a file, with the directories above it, and keeps it open.
    fn create(&self, path: &str) -> io::Result<Box<dyn FileWriter>>;

    fn set_len(&self, path: &str, len: u64) -> io::Result<()>;

    fn remove(&self, path: &str) -> io::Result<()>;

    /// Moves a file, and creates the directories above its new name.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Lists the files below a directory, but for the names at its top that begin with a dot.
    fn list_lengths(&self, top: &str) -> FileLengths;
}

/// A file of a folder that stays open until it is dropped.
pub trait FileWriter: Sync {
    /// Writes at the start of the file.
    fn overwrite(&self, bytes: &[u8]) -> io::Result<()>;

    fn sync(&self) -> io::Result<()>;
}

impl FileWriter for File {
    fn overwrite(&self, bytes: &[u8]) -> io::Result<()> {
        self.write_all_at(bytes, 0)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_all()
    }
}
