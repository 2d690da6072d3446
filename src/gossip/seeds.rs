//! Where a node looks for its first peers.

use std::fs::File;
use std::io::Read;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use futures::future::join_all;

/// Lookups in one round.
const SEEDS_MAX: usize = 64;
/// The limit keeps a wrong path, such as a device, from filling the memory.
const FILE_BYTES_MAX: u64 = 4 << 20;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

type SeedFunction = dyn Fn() -> io::Result<Vec<String>> + Send + Sync;

/// A source of `host:port` addresses. A node asks again, and resolves names again, whenever it has
/// no live peer. Lists of strings or socket addresses convert into a source, and so do closures.
#[derive(Clone)]
pub struct SeedSource(SeedKind);

#[derive(Clone)]
enum SeedKind {
    List(Vec<String>),
    Function(Arc<SeedFunction>),
}

/// The result of one round of lookups.
#[derive(Debug, Default)]
pub(crate) struct FoundSeeds {
    pub(crate) addrs: Vec<SocketAddr>,
    /// Why the first of the failed lookups failed.
    pub(crate) problem: Option<String>,
}

impl FoundSeeds {
    fn note_problem(&mut self, problem: String) {
        tracing::warn!(target: "cellfs::gossip::seeds", "{problem}");
        self.problem.get_or_insert(problem);
    }
}

impl SeedSource {
    /// Uses every address of a DNS name, given as `host:port`.
    pub fn dns(name: impl Into<String>) -> Self {
        Self(SeedKind::List(vec![name.into()]))
    }

    /// Reads a text file of addresses, separated by white space or commas. `#` starts a comment.
    /// The file may have up to 4 MiB.
    pub fn file(path: impl Into<PathBuf>) -> Self {
        let path = path.into();
        let read = move || read_file(&path);
        Self(SeedKind::Function(Arc::new(read)))
    }

    /// Returns the current addresses. A failure is logged and leaves out the seeds concerned.
    pub(crate) async fn resolve(self) -> FoundSeeds {
        let seeds = match self.0 {
            SeedKind::List(seeds) => Ok(seeds),
            SeedKind::Function(function) => tokio::task::spawn_blocking(move || function())
                .await
                .unwrap_or_else(|panic| Err(io::Error::other(panic))),
        };
        let mut found = FoundSeeds::default();
        let seeds = seeds.unwrap_or_else(|error| {
            found.note_problem(format!("cannot read the seeds: {error}"));
            Vec::new()
        });
        let lookups = seeds.iter().take(SEEDS_MAX).map(|seed| async move {
            let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host(seed.trim()));
            (seed, lookup.await.unwrap_or_else(|late| Err(late.into())))
        });
        for (seed, result) in join_all(lookups).await {
            match result {
                Ok(addrs) => found.addrs.extend(addrs),
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                    found.note_problem(format!("the seed {seed:?} is not of the form host:port"));
                }
                Err(error) => {
                    found.note_problem(format!("cannot resolve the seed {seed:?}: {error}"));
                }
            }
        }
        found
    }
}

fn read_file(path: &Path) -> io::Result<Vec<String>> {
    let mut bytes = Vec::new();
    let with_path = |error: io::Error| io::Error::other(format!("{}: {error}", path.display()));
    File::open(path)
        .map_err(with_path)?
        .take(FILE_BYTES_MAX + 1)
        .read_to_end(&mut bytes)
        .map_err(with_path)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other(format!(
            "{} is larger than 4 MiB",
            path.display()
        )));
    }
    Ok(parse_file(&bytes))
}

/// Reads UTF-8, or UTF-16 with a byte-order mark. Addresses are ASCII, so other bytes only separate.
fn parse_file(bytes: &[u8]) -> Vec<String> {
    let ascii = bytes.iter().filter(|byte| **byte != 0);
    let ascii = ascii.map(|byte| if byte.is_ascii() { *byte } else { b' ' });
    let text: String = ascii.map(char::from).collect();
    let lines = text.split(['\n', '\r']);
    let lines = lines.filter_map(|line| line.split('#').next());
    let is_separator = |c: char| c.is_whitespace() || matches!(c, ',' | ';' | '"' | '\'');
    let words = lines.flat_map(|line| line.split(is_separator));
    let words = words.filter(|word| !word.is_empty());
    words.map(str::to_owned).collect()
}

impl Default for SeedSource {
    fn default() -> Self {
        Self(SeedKind::List(Vec::new()))
    }
}

impl fmt::Debug for SeedSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            SeedKind::List(seeds) => seeds.fmt(f),
            SeedKind::Function(_) => f.write_str("a function"),
        }
    }
}

impl<T: ToString> From<&[T]> for SeedSource {
    fn from(seeds: &[T]) -> Self {
        Self(SeedKind::List(seeds.iter().map(T::to_string).collect()))
    }
}

impl<T: ToString> From<Vec<T>> for SeedSource {
    fn from(seeds: Vec<T>) -> Self {
        seeds.as_slice().into()
    }
}

impl<T: ToString, const N: usize> From<[T; N]> for SeedSource {
    fn from(seeds: [T; N]) -> Self {
        seeds.as_slice().into()
    }
}

/// The closure runs on a thread where it may block.
impl<T: ToString, F: Fn() -> Vec<T> + Send + Sync + 'static> From<F> for SeedSource {
    fn from(function: F) -> Self {
        let call = move || Ok(function().iter().map(T::to_string).collect());
        Self(SeedKind::Function(Arc::new(call)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endless_seed_file_is_refused() {
        let error = read_file(Path::new("/dev/zero")).unwrap_err();
        assert_eq!(error.to_string(), "/dev/zero is larger than 4 MiB");
    }

    #[test]
    fn a_seed_file_reads_alike_however_it_was_saved() {
        let text = "\u{feff}# café\r\n\"a:1\",\u{a0}b:2\r\n\r\n [::1]:3 # last\r";
        let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [text.as_bytes(), &little, &big] {
            assert_eq!(parse_file(bytes), ["a:1", "b:2", "[::1]:3"]);
        }
    }
}
