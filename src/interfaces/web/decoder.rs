//! Runs the decoders of users' content in a child process, which has limits for memory and processor time.
//!
//! A small file can describe far more work than its length suggests, and the libraries have no limits of their own.
//! Invariants: a decoder that fails ends only its child. The child ends when its request is dropped.

use std::io::{self, Read, Write};
use std::process::Stdio;

use rustix::process::{DumpableBehavior, Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

use super::files::{markdown, thumbnail};
use super::text_diff;

/// The most requests that hold content for a decoder at once.
pub(super) const DECODERS_MAX: usize = 2;
const OUTPUT_BYTES_MAX: u64 = 8 << 20;

/// A decoder of users' content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContentDecoder {
    /// Parses a text.
    Markdown,
    /// Reduces a JPEG.
    Thumbnail,
    /// Compares two texts.
    Comparison,
}

fn lower_limit(resource: Resource, wanted: u64) -> io::Result<()> {
    let limit = Some(
        getrlimit(resource)
            .current
            .map_or(wanted, |current| current.min(wanted)),
    );
    Ok(setrlimit(
        resource,
        Rlimit {
            current: limit,
            maximum: limit,
        },
    )?)
}

impl ContentDecoder {
    fn hook_name(self) -> &'static str {
        match self {
            Self::Markdown => "parse-markdown",
            Self::Thumbnail => "reduce-photo",
            Self::Comparison => "compare-texts",
        }
    }

    fn memory_bytes_max(self) -> u64 {
        match self {
            Self::Markdown | Self::Comparison => 128 << 20,
            Self::Thumbnail => 512 << 20,
        }
    }

    fn processor_seconds_max(self) -> u64 {
        match self {
            Self::Markdown | Self::Thumbnail => 30,
            // One page has up to 20 comparisons.
            Self::Comparison => 3,
        }
    }

    /// Decodes `input` in a child. Returns `None` if the content is invalid, or needs more than the limits allow.
    pub(super) async fn run(self, input: Vec<u8>) -> io::Result<Option<Vec<u8>>> {
        // This path leads to the running program even after an upgrade has replaced its file.
        let mut child = Command::new("/proc/self/exe")
            .arg0("cellfs")
            .args(["hook", self.hook_name()])
            .current_dir("/")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        let (Some(mut stdin), Some(stdout)) = (child.stdin.take(), child.stdout.take()) else {
            return Err(io::ErrorKind::BrokenPipe.into());
        };

        // The child reads everything before it writes. If it ends earlier, its status says so.
        let is_sent = stdin.write_all(&input).await.is_ok();
        drop((stdin, input));
        let mut output = Vec::new();
        stdout
            .take(OUTPUT_BYTES_MAX)
            .read_to_end(&mut output)
            .await?;
        if !is_sent || output.len() as u64 == OUTPUT_BYTES_MAX {
            return Ok(None);
        }
        Ok(child.wait().await?.success().then_some(output))
    }

    /// Does the work of the child: decodes the standard input to the standard output.
    ///
    /// # Errors
    /// Fails if the content cannot be decoded, or on an I/O error.
    pub fn serve(self) -> io::Result<()> {
        // If the machine runs out of memory first, the kernel is to end this process and not the node.
        let _is_preferred = std::fs::write("/proc/self/oom_score_adj", "1000");
        rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
        lower_limit(Resource::Data, self.memory_bytes_max())?;
        lower_limit(Resource::Cpu, self.processor_seconds_max())?;

        let mut input = Vec::new();
        io::stdin().read_to_end(&mut input)?;
        let output = match self {
            Self::Markdown => markdown::encode_events(&input),
            Self::Thumbnail => thumbnail::reduce(&input),
            Self::Comparison => text_diff::compare_encoded(&input),
        };
        let mut stdout = io::stdout();
        stdout.write_all(&output.ok_or(io::ErrorKind::InvalidData)?)?;
        stdout.flush()
    }
}
