//! The declarations of the state files. `docs/dev/storage-formats.md` has their encodings.

use super::DamageAnswer::{Cache, Noted, Refused, Repaired, Unchecked};
use super::StoredFormat::{Envelope, Hashed, Log, Mark, Membership, Plain, Text};
use super::{DamageAnswer, DeclaredFile, LossAnswer, StoredFormat};

/// Declares a file whose loss gets the answer that is nearest to its answer to damage.
const fn file(
    pattern: &'static str,
    format: StoredFormat,
    on_damage: DamageAnswer,
    content: &'static str,
) -> DeclaredFile {
    DeclaredFile {
        pattern,
        content,
        format,
        on_damage,
        on_loss: match on_damage {
            Cache | Repaired | Unchecked => LossAnswer::Ignored,
            Noted => LossAnswer::Noted,
            Refused => LossAnswer::Refused,
        },
        is_transient: false,
        is_backed_up: false,
        follows_content: false,
    }
}

impl DeclaredFile {
    const fn if_lost(mut self, answer: LossAnswer) -> Self {
        self.on_loss = answer;
        self
    }

    const fn transient(mut self) -> Self {
        self.is_transient = true;
        self
    }

    const fn backed_up(mut self) -> Self {
        self.is_backed_up = true;
        self
    }

    const fn with_content(mut self) -> Self {
        self.follows_content = true;
        self
    }
}

/// The logs of this node as a voter. After damage or a loss, the voter counts as a copy.
pub const VOTER_LOGS: DeclaredFile = file("ordering/*/log", Log, Noted, "this node's votes");

/// The snapshots on which those logs build.
#[rustfmt::skip]
pub const VOTER_SNAPSHOTS: DeclaredFile =
    file("ordering/*/snapshot", Envelope, Noted, "this node's earlier votes");

/// The segments of the journals.
#[rustfmt::skip]
pub const JOURNALS: DeclaredFile =
    file("volumes/*/journal/*.log", Log, Noted, "the latest writes").transient().backed_up();

/// git's lists of the commits without parents. The node also removes them, but a needless repair does no harm.
#[rustfmt::skip]
pub const SHALLOW_COMMITS: DeclaredFile =
    file("volumes/*/git/shallow", Plain, Repaired, "the list of pruned commits")
        .if_lost(LossAnswer::CountsAsDamage).backed_up();

/// The list of the commits before a cut that only this node keeps. A search of the repository finds them again.
#[rustfmt::skip]
pub const LOCAL_HISTORY: DeclaredFile =
    file("volumes/*/git/cellfs-local-history", Envelope, Noted, "the list of the old commits that only this node keeps")
        .if_lost(LossAnswer::CountsAsDamage).backed_up();

/// The heads that a pruning has disconnected. The same search finds them again.
#[rustfmt::skip]
pub const FORMER_HEADS: DeclaredFile =
    file("volumes/*/former-heads", Text, Noted, "the list of the heads that a pruning has disconnected")
        .if_lost(LossAnswer::CountsAsDamage).backed_up();

/// Every file of a state directory. The first declaration that matches a path applies. A backup copies the parts of a
/// volume in this order.
#[rustfmt::skip]
pub const STATE_FILES: &[DeclaredFile] = &[
    // The identity and the membership.
    file("node.key", Plain, Refused, "this node's identity").if_lost(LossAnswer::EndsMembership),
    file("cell/log", Membership, Refused, "the list of members").if_lost(LossAnswer::EndsMembership),
    file("cell/disputes", Membership, Refused, "the revocations that are not final"),
    file("cell/settings", Envelope, Refused, "the cell's tokens, protections, policies and other settings"),
    file("cell/addresses", Membership, Refused, "the addresses of the members").if_lost(LossAnswer::Noted),
    file("cell/invites", Membership, Refused, "the tickets that this node has issued").if_lost(LossAnswer::Noted),
    file("cell/generation", Membership, Refused, "the number of the last start").if_lost(LossAnswer::Noted),
    file("cell/named", Mark, Unchecked, "the mark of a named cell").if_lost(LossAnswer::Noted),
    file("cell/verifiers", Membership, Cache, "the verifiers of tickets"),
    file("cell/host-names", Envelope, Cache, "the host names of members"),
    file("cell/new-identity", Plain, Cache, "the hash of the join that gave a new identity"),
    file("joining/**", Membership, Cache, "the next membership"),
    // The empty file that replaces a lost mark is a mark again.
    file("awaited/.list", Mark, Repaired, "the mark that the list of volumes has not arrived")
        .if_lost(LossAnswer::CountsAsDamage).transient(),
    file("awaited/*", Mark, Repaired, "the mark that a volume has not arrived")
        .if_lost(LossAnswer::CountsAsDamage).transient().backed_up(),

    // What people have set.
    file("remembered.toml", Plain, Noted, "the settings of cellfs config").if_lost(LossAnswer::Refused),
    // People remove this file to get new tokens.
    file("tokens", Plain, Noted, "the tokens of cellfs volume url").if_lost(LossAnswer::Ignored),
    file("tags", Text, Noted, "this node's tags"),
    file("kv.json", Text, Noted, "this node's entries of cellfs gossip kv"),
    file("objects", Log, Noted, "the list of objects").backed_up(),
    file("known-folders", Envelope, Noted, "the list of mounted directories"),
    file("paused", Mark, Unchecked, "the mark of a pause").if_lost(LossAnswer::Noted).transient(),
    file("content", Mark, Unchecked, "the link to the disk of --content-dir").if_lost(LossAnswer::Noted).transient(),

    // What the node owes to others, and knows of them.
    file("promises", Envelope, Refused, "the promises to keep copies"),
    VOTER_LOGS,
    VOTER_SNAPSHOTS,
    file("mirrors/*.json", Text, Noted, "the record of which commits a mirror's server had").transient(),
    file("mirrors/*", Text, Cache, "the commit of a mirror's server"),
    file("retention", Envelope, Cache, "the times at which members were present"),
    file("departed-members", Text, Cache, "the departures after which the node has kept its last copies"),
    file("backups/.clock", Envelope, Cache, "the running time by which backups expire"),
    file("backups/**", Hashed, Repaired, "the dated backups"),
    file("volumes.txt", Plain, Unchecked, "the description of a backup, for people").backed_up(),
    file("backup", Envelope, Noted, "the description of the backup that this directory was copied from")
        .if_lost(LossAnswer::Ignored).backed_up(),
    // People remove this file to do without the rules.
    file("former-rules", Envelope, Noted, "the rules of the cell from whose backup this one was founded")
        .if_lost(LossAnswer::Ignored).backed_up(),
    file("former-cell/**", Hashed, Unchecked, "the volumes that were set aside at the join of a rescued cell"),
    file("has-damage", Mark, Unchecked, "the mark of a damaged backup"),

    // The process, and its checks.
    file("lock", Plain, Cache, "the id of the running process"),
    file("adopting", Mark, Cache, "the lock by which an adoption defers downloads"),
    file("control.sock", Mark, Cache, "the socket for commands"),
    file("origin", Envelope, Cache, "the note by which the node recognizes a copy of its state"),
    file("stopped", Envelope, Cache, "the record of a clean stop"),
    file(super::expected::FILE_NAME, Text, Cache, "the list of the files that must exist").backed_up(),
    file("damaged", Plain, Unchecked, "the notes of damage"),
    file("handed", Plain, Cache, "the mounts during a restart"),
    file("folders", Envelope, Cache, "the folders that may have dead mounts"),
    file("last-start", Envelope, Cache, "the settings of the last start"),
    file("reserve", Plain, Cache, "room for a full disk"),
    file("tls-*.pem", Plain, Cache, "the self-signed certificate"),
    file("web-link.html", Plain, Cache, "the link to the web page"),
    file("log", Plain, Unchecked, "the log"),
    file("log.old", Plain, Unchecked, "the previous log"),
    file("events/**", Log, Cache, "the event log"),
    file("git-door/**", Plain, Cache, "the hooks of the git gateway"),
    file("tmp/**", Plain, Cache, "the files of running commands"),
    file("volumes/.uploads/**", Plain, Cache, "content for a volume that this node lacks"),

    // The history of a volume. The journal comes first, because it relies on the packs.
    JOURNALS,
    file("volumes/*/journal/damaged/**", Log, Unchecked, "damaged segments"),
    file("volumes/*/git/objects/**", Hashed, Repaired, "the history").backed_up(),
    SHALLOW_COMMITS,
    LOCAL_HISTORY,
    file("volumes/*/git/config", Plain, Noted, "the settings of a repository").backed_up(),
    file("volumes/*/git/pruning", Plain, Unchecked, "the files that a prune is deleting").backed_up(),
    file("volumes/*/git/HEAD", Plain, Cache, "the default branch, for git").backed_up(),
    file("volumes/*/git/refs/**", Plain, Cache, "the refs, for git").backed_up(),
    file("volumes/*/git/info/**", Plain, Cache, "the list of refs that git writes when it repacks, and a backup's list of packs").backed_up(),
    file("volumes/*/git/cellfs-heads/**", Plain, Cache, "the heads after a purge").backed_up(),
    file("volumes/*/git/cellfs.config", Plain, Cache, "the settings that the node gives git").backed_up(),
    file("volumes/*/git/hooks/**", Plain, Cache, "the hooks that refuse a direct push").backed_up(),
    file("volumes/*/git/cellfs-times", Log, Cache, "the times at which commits arrived").backed_up(),
    file("volumes/*/git/cellfs-index", Log, Cache, "the order of the commits").backed_up(),
    file("volumes/*/git/derived/**", Envelope, Cache, "the results of the upkeep"),
    file("volumes/*/git/incoming/**", Hashed, Cache, "unfinished packs"),
    file("volumes/*/git/unfinished/**", Hashed, Cache, "what interrupted fetches have received"),
    file("volumes/*/exports", Log, Cache, "the ids of exported commits"),
    file("volumes/*/git-clients", Plain, Cache, "the commits that clones have fetched"),
    file("volumes/*/notices", Envelope, Cache, "the announcements of heads"),
    file("volumes/*/holds", Envelope, Cache, "the earlier versions that a folder shows"),
    file("volumes/*/late-commits", Text, Cache, "the times at which holds have ended"),
    file("volumes/*/uncorrected", Envelope, Noted, "the list of incomplete merges").transient(),
    file("volumes/*/adopted", Plain, Noted, "the list of adopted files"),
    file("volumes/*/damaged", Plain, Unchecked, "the notes of damage").with_content(),
    file("volumes/*/lost-stores", Plain, Unchecked, "the mapped files whose lost changes no sync has reported"),
    file("volumes/*/handed", Plain, Cache, "the inodes during a restart"),

    // Its large files.
    file("volumes/*/lfs/heads", Log, Noted, "the index of large files").backed_up(),
    file("volumes/*/lfs/locks", Text, Noted, "git-lfs locks").backed_up(),
    file("volumes/*/lfs/damaged", Plain, Unchecked, "the notes of damage").backed_up(),
    file("volumes/*/lfs/incoming/**", Plain, Cache, "unfinished git-lfs uploads").with_content(),
    file("volumes/*/away", Log, Noted, "the list of copies").with_content().backed_up(),
    file("volumes/*/chunks/scrub", Plain, Cache, "the position of the next scrub").with_content(),
    file("volumes/*/chunks/partial/**", Plain, Cache, "the beginnings of chunks").with_content(),
    file("volumes/*/chunks/lost/**", Hashed, Unchecked, "unreadable packs").with_content(),
    file("volumes/*/chunks/**", Hashed, Repaired, "the content of large files").with_content().backed_up(),
    file("volumes/*/cache/**", Plain, Cache, "blobs as plain files").with_content(),
    file("volumes/*/adding/**", Plain, Cache, "unfinished uploads of objects").with_content(),
    file("volumes/*/pins", Envelope, Noted, "the paths of cellfs copies pin and cellfs copies drop"),
    file("volumes/*/pins.ids", Envelope, Cache, "the files that have those paths"),
    file("volumes/*/content", Mark, Unchecked, "the link to the volume's large content")
        .if_lost(LossAnswer::Noted).transient(),
    file("volumes/*/content-moved", Mark, Cache, "the mark of a finished move"),

    // Its cuts and purges.
    file("volumes/*/pruned", Text, Cache, "the prunings and purges that the repository has applied").backed_up(),
    file("volumes/*/erased", Text, Cache, "the purges whose large files are deleted").backed_up(),
    file("volumes/*/void-purges", Text, Noted, "the list of a forgotten node's purges")
        .if_lost(LossAnswer::CountsAsDamage).backed_up(),
    // A damaged list stands for all purges.
    file("volumes/*/uncompacted", Text, Repaired, "the purges whose chunks may still be in their packs")
        .if_lost(LossAnswer::CountsAsDamage).transient(),
    FORMER_HEADS,
    file("volumes/*/lifetimes", Envelope, Cache, "the lifetimes of versions before a pruning").backed_up(),

    // What is in no commit.
    file("volumes/*/overlay/packed", Envelope, Refused, "the list of packed writes")
        .if_lost(LossAnswer::Noted).transient().with_content(),
    file("volumes/*/overlay/chunked", Envelope, Refused, "the list of chunked writes")
        .if_lost(LossAnswer::Noted).transient().with_content(),
    file("volumes/*/overlay/*", Plain, Unchecked, "recent writes to a file")
        .if_lost(LossAnswer::Noted).transient().with_content(),
    file("volumes/*/uploads/**", Plain, Unchecked, "unfinished uploads").with_content(),
    file("volumes/*/aside/**", Plain, Unchecked, "files that could not be committed").with_content(),
    file("volumes/*/set-aside/**", Plain, Unchecked, "changes that the voters have not accepted"),
    file("volumes/*/local/**", Plain, Unchecked, "the paths that stay on this node"),
];
