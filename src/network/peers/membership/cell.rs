//! A node's persistent membership: the cell id, the membership log and the members' last addresses.
//!
//! Invariants: `<state>/cell/` is either empty or holds a log with a certificate for the node.
//! Every file has a checksum and is replaced atomically ([`files`]).

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use cellfs_base::clock;
use cellfs_base::format;
use cellfs_base::id::NodeId;
use cellfs_base::state_file::StateFormat;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::files;
use super::key::{self, NodeKey};
use super::membership_log::{MemberStatus, MembershipLog};
use super::role::MemberRole;
use super::statement::{MemberCertificate, NODE_NAME_BYTES_MAX, SignedStatement, StatementBody};
use crate::peers::error::{PeerRefusal, PeersError};
use crate::peers::joining::ticket::ADDRS_MAX;

/// The format of the membership files.
const FILE_FORMAT: StateFormat = StateFormat::new(format::CELL).with_blake3();
/// Maximum number of nodes in the address book.
const BOOK_NODES_MAX: usize = 16_384;

/// The last known addresses per member.
pub(crate) type AddressBook = BTreeMap<NodeId, Vec<SocketAddr>>;

/// The node's membership, loaded from disk or obtained by joining.
#[derive(Debug, Clone)]
pub struct CellMembership {
    pub(crate) me: NodeId,
    pub(crate) log: MembershipLog,
    pub(crate) book: AddressBook,
    pub(crate) paths: CellPaths,
}

/// Files of `<state>/cell/`.
#[derive(Debug, Clone)]
pub(crate) struct CellPaths(PathBuf);

impl CellPaths {
    pub(crate) fn new(state_dir: &Path) -> Self {
        Self(state_dir.join("cell"))
    }
    pub(crate) fn dir(&self) -> &Path {
        &self.0
    }
    pub(crate) fn log(&self) -> PathBuf {
        self.0.join("log")
    }
    pub(crate) fn book(&self) -> PathBuf {
        self.0.join("addresses")
    }
    pub(crate) fn invites(&self) -> PathBuf {
        self.0.join("invites")
    }
    pub(crate) fn verifiers(&self) -> PathBuf {
        self.0.join("verifiers")
    }
    pub(crate) fn disputes(&self) -> PathBuf {
        self.0.join("disputes")
    }

    pub(crate) fn generation(&self) -> PathBuf {
        self.0.join("generation")
    }
}

/// What a state directory says about the cell of its node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredMembership {
    /// The cell's id.
    pub cell: NodeId,
    /// The node's id.
    pub node: NodeId,
    /// False for a node that has left, or was forgotten.
    pub is_member: bool,
    /// The ids and names of the other members.
    pub others: Vec<(NodeId, String)>,
}

/// The log as stored.
#[derive(Serialize, Deserialize)]
struct StoredLog {
    cell: NodeId,
    statements: Vec<SignedStatement>,
}

impl CellMembership {
    /// Founds a cell, with the public key as the cell id.
    ///
    /// # Errors
    /// Fails if the directory already holds a membership or cannot be written.
    pub fn found(key: &NodeKey, state_dir: &Path, name: &str) -> Result<Self, PeersError> {
        Self::ensure_not_member(key, state_dir)?;
        let mut log = MembershipLog::new(key.node());
        let root = certificate(key, key.node(), key.node(), name)?;
        log.add(vec![root])?;
        let cell = Self {
            me: key.node(),
            log,
            book: AddressBook::new(),
            paths: CellPaths::new(state_dir),
        };
        cell.store()?;
        Ok(cell)
    }

    /// Reads the membership from disk.
    ///
    /// # Errors
    /// Returns [`PeersError::NoCell`] without a stored membership, and a [`PeerRefusal`] if the
    /// node left the cell or was forgotten.
    pub fn load(key: &NodeKey, state_dir: &Path) -> Result<Self, PeersError> {
        let cell = Self::read(key, state_dir)?.ok_or(PeersError::NoCell)?;
        match cell.log.status(key.node()) {
            Some(MemberStatus::Member { .. }) => Ok(cell),
            Some(MemberStatus::Forgotten { .. }) => Err(PeerRefusal::Forgotten.into()),
            Some(MemberStatus::Left { .. }) if cell.log.members().next().is_none() => {
                Err(PeersError::CellEnded(cell.paths.dir().to_owned()))
            }
            Some(MemberStatus::Left { .. }) => Err(PeerRefusal::Left.into()),
            None => Err(PeerRefusal::VoidCertificate.into()),
        }
    }

    /// Describes the stored membership, even if it has ended. Changes nothing.
    ///
    /// # Errors
    /// Fails if the membership is damaged or unreadable.
    pub fn inspect(
        key: &NodeKey,
        state_dir: &Path,
    ) -> Result<Option<StoredMembership>, PeersError> {
        let Some(cell) = Self::read(key, state_dir)? else {
            return Ok(None);
        };
        let mut others = Vec::new();
        for (node, status) in cell.log.statuses() {
            if let MemberStatus::Member { name, .. } = status
                && *node != cell.me
            {
                others.push((*node, name.clone()));
            }
        }
        Ok(Some(StoredMembership {
            cell: cell.id(),
            node: cell.me,
            is_member: cell.log.is_member(cell.me),
            others,
        }))
    }

    /// Returns the cell of a state directory, even if its node is no member any more.
    #[must_use]
    pub fn stored_id(state_dir: &Path) -> Option<NodeId> {
        let stored = read_checked::<StoredLog>(&CellPaths::new(state_dir).log());
        Some(stored.ok()??.cell)
    }

    /// The cell's id: the public key of its founder, or of its first secret.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.log.cell()
    }

    /// The node's role.
    #[must_use]
    pub fn role(&self) -> MemberRole {
        self.log.role(self.me).unwrap_or(MemberRole::Reader)
    }

    /// Whether the cell has no other member.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        self.log.members().all(|member| member == self.me)
    }

    /// Fails if the state directory holds an active membership.
    pub(crate) fn ensure_not_member(key: &NodeKey, state_dir: &Path) -> Result<(), PeersError> {
        match Self::read(key, state_dir)? {
            Some(cell) if cell.log.is_member(key.node()) => {
                Err(PeersError::AlreadyMember(cell.id()))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn read(key: &NodeKey, state_dir: &Path) -> Result<Option<Self>, PeersError> {
        let paths = CellPaths::new(state_dir);
        let Some(stored) = read_checked::<StoredLog>(&paths.log())? else {
            return Ok(None);
        };
        let mut log = MembershipLog::new(stored.cell);
        log.add_trusted(stored.statements)?;
        log.restore_disputes(
            key.node(),
            read_checked(&paths.disputes())?.unwrap_or_default(),
        );
        let book = read_checked(&paths.book())?.unwrap_or_default();
        Ok(Some(Self {
            me: key.node(),
            log,
            book,
            paths,
        }))
    }

    /// Writes log and addresses.
    pub(crate) fn store(&self) -> Result<(), PeersError> {
        files::private_dir(self.paths.dir())?;
        // The files of an earlier membership may belong to another cell.
        for path in [self.paths.verifiers(), self.paths.disputes()] {
            let _usually_absent = std::fs::remove_file(path);
        }
        files::replace(&self.paths.book(), &book_bytes(&self.book))?;
        files::replace(&self.paths.log(), &log_bytes(&self.log))
    }
}

/// Creates a certificate signed by `issuer`.
pub(crate) fn certificate(
    issuer: &NodeKey,
    cell: NodeId,
    subject: NodeId,
    name: &str,
) -> Result<SignedStatement, PeersError> {
    let serial = u64::from_le_bytes(key::random()?);

    Ok(certificate_with_serial(
        issuer,
        cell,
        subject,
        name,
        serial,
        MemberRole::Admin,
    ))
}

/// Signs a certificate with a given serial, which can identify the ticket that was used.
pub(crate) fn certificate_with_serial(
    issuer: &NodeKey,
    cell: NodeId,
    subject: NodeId,
    name: &str,
    serial: u64,
    role: MemberRole,
) -> SignedStatement {
    let kind = match role {
        MemberRole::Reader => StatementBody::ReadOnlyCertificate,
        MemberRole::Writer => StatementBody::WriterCertificate,
        MemberRole::Admin => StatementBody::Certificate,
    };
    let body = kind(MemberCertificate {
        cell,
        subject,
        issuer: issuer.node(),
        serial,
        time_ms: clock::now_ms(),
        name: sanitize_name(name, subject),
    });
    SignedStatement::sign(issuer, &body)
}

/// Strips control characters and truncates the name. Falls back to the short node id.
pub(crate) fn sanitize_name(name: &str, node: NodeId) -> String {
    let mut name: String = name.chars().filter(|c| !c.is_control()).collect();
    name.truncate(name.floor_char_boundary(NODE_NAME_BYTES_MAX));
    if name.is_empty() { node.short() } else { name }
}

/// Encodes the membership log for storage.
pub(crate) fn log_bytes(log: &MembershipLog) -> Vec<u8> {
    checked_bytes(&StoredLog {
        cell: log.cell(),
        statements: log.statements().map(|(_, s)| s.clone()).collect(),
    })
}

/// Like [`log_bytes`], with a statement that the log does not have yet.
pub(crate) fn log_bytes_with(log: &MembershipLog, next: &SignedStatement) -> Vec<u8> {
    let known = log.statements().map(|(_, statement)| statement);
    checked_bytes(&StoredLog {
        cell: log.cell(),
        statements: known.chain([next]).cloned().collect(),
    })
}

/// Encodes the address book for storage.
pub(crate) fn book_bytes(book: &AddressBook) -> Vec<u8> {
    let bounded: AddressBook = book
        .iter()
        .take(BOOK_NODES_MAX)
        .map(|(n, a)| (*n, a.iter().take(ADDRS_MAX).copied().collect()))
        .collect();
    checked_bytes(&bounded)
}

/// Encodes the content of a membership file.
pub(crate) fn checked_bytes<T: Serialize>(value: &T) -> Vec<u8> {
    FILE_FORMAT.encode(value)
}

/// Reads a file encoded by [`checked_bytes`].
pub(crate) fn read_checked<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, PeersError> {
    FILE_FORMAT.read(path).map_err(|error| match error.kind() {
        ErrorKind::InvalidData => files::damaged(path, error),
        _ => PeersError::file("read", path, error),
    })
}

/// Returns a generation above `last`. Its low bits are the Unix time in ticks, so that a node that was restored
/// from a backup repeats no generation. The high bits count how often the clock has been set back.
fn generation_after(last: u64, now_ms: u64) -> u64 {
    const ERA: u64 = 1 << 40;
    // Shorter than any start. An era has room for such ticks until the year 2109.
    const TICK_MS: u64 = 4;
    // A second start within one tick runs a little ahead of the clock.
    const LEAD_MAX: u64 = 16;
    let in_this_era = (last - last % ERA).saturating_add(now_ms / TICK_MS);
    if last > in_this_era.saturating_add(LEAD_MAX) {
        in_this_era.saturating_add(ERA)
    } else {
        in_this_era.max(last.saturating_add(1))
    }
}

/// Returns and saves a new generation, which is above the previous one.
pub(crate) fn next_generation(paths: &CellPaths) -> Result<u64, PeersError> {
    let path = paths.generation();
    let last: u64 = read_checked(&path)?.unwrap_or(0);
    let next = generation_after(last, clock::now_ms());
    match FILE_FORMAT.write(&path, &next) {
        // The clock alone keeps generations increasing, unless set back before the next start.
        Err(e) if e.kind() == ErrorKind::StorageFull => {
            tracing::warn!(error = %e, "cannot save the generation number");
        }
        done => done.map_err(|e| PeersError::file("write", &path, e))?,
    }
    Ok(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    #[test]
    fn a_restored_node_repeats_no_generation_after_a_wrong_clock() {
        let in_five_years = generation_after(0, 1_960_000_000_000);
        let in_backup = generation_after(in_five_years, NOW_MS);
        let [lost, restored] = [100, 200].map(|ms| generation_after(in_backup, NOW_MS + ms));
        assert!(in_five_years < in_backup && in_backup < lost && lost < restored);
    }

    #[test]
    fn a_restored_node_repeats_no_generation_of_the_same_second() {
        // The backup has no time, is from this second, or from a clock that was a little ahead.
        let earlier = [0, 30_000].map(|ms| generation_after(0, NOW_MS + ms));
        for in_backup in earlier.into_iter().chain([NOW_MS / 1000]) {
            let [lost, restored] = [100, 200].map(|ms| generation_after(in_backup, NOW_MS + ms));
            assert!(in_backup < lost && lost < restored);
        }
    }

    #[test]
    fn two_starts_at_one_moment_have_successive_generations() {
        let first = generation_after(0, NOW_MS);
        assert_eq!(generation_after(first, NOW_MS), first + 1);
    }

    #[test]
    fn a_cell_is_founded_once_and_read_back() {
        let dir = tempfile::tempdir().unwrap();
        let key = NodeKey::generate().unwrap();
        assert!(matches!(
            CellMembership::load(&key, dir.path()),
            Err(PeersError::NoCell)
        ));
        let cell = CellMembership::found(&key, dir.path(), "one").unwrap();
        let again = CellMembership::load(&key, dir.path()).unwrap();
        assert_eq!(again.id(), cell.id());
        assert_eq!(again.log.digest(), cell.log.digest());
        assert!(matches!(
            CellMembership::found(&key, dir.path(), "one"),
            Err(PeersError::AlreadyMember(_))
        ));
        let a = next_generation(&cell.paths).unwrap();
        let b = next_generation(&cell.paths).unwrap();
        assert!(b > a && a >= 1_700_000_000);
        let log = cell.paths.log();
        let mut bytes = std::fs::read(&log).unwrap();
        bytes[40] ^= 1;
        std::fs::write(&log, bytes).unwrap();
        let error = CellMembership::load(&key, dir.path()).unwrap_err();
        assert!(error.to_string().contains("damaged"), "{error}");
    }

    #[test]
    fn names_are_sanitized() {
        let node = NodeId([3; 32]);
        assert_eq!(sanitize_name("a\nb", node), "ab");
        assert_eq!(sanitize_name("", node), node.short());
        assert_eq!(sanitize_name(&"é".repeat(60), node).len(), 64);
    }
}
