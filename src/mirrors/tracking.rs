//! Remembers what a mirror's server had and asked for, across workers, restarts and `mirror add`.
//!
//! The worker changes the record and gossips it in its report. Every node keeps the record with the
//! highest version in the file `mirrors/ID.json`.
//!
//! Invariant: a commit of unknown origin counts as the cell's own. A lost record can therefore hide
//! a forced push, but never makes the cell drop its writes. Threads: the runtime.

use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, io};

use cellfs_base::clock;
use cellfs_base::id::Oid;
use cellfs_base::state_text;
use cellfs_cell::blocking::Blocking;
use cellfs_control::failure::CommandError;
use serde::{Deserialize, Serialize};

use super::{ConfiguredMirror, MirrorService, positions};

/// What the rounds of one mirror have learned about its server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ServerRecord {
    /// The revision of the first setting that named this server and branch.
    since: u64,
    /// The writer's clock in milliseconds, raised above the version of the replaced record.
    version: u64,
    /// The last value of the server's branch that the volume has dealt with.
    #[serde(with = "hex_id")]
    pub(super) seen: Option<Oid>,
    /// The last value that the volume had before the server did. Later commits came from the server.
    #[serde(with = "hex_id")]
    pub(super) sent: Option<Oid>,
    /// A value that a round was about to take. The round may have been interrupted afterwards.
    #[serde(with = "hex_id")]
    pub(super) incoming: Option<Oid>,
    /// Whether the volume has ever dropped commits because the server did.
    pub(super) has_followed: bool,
    /// Counts the decisions on forced pushes that were carried out, so that each applies once.
    pub(super) decisions: u64,
    /// The end of the pause that the server asked for, in Unix milliseconds.
    pub(super) retry_at_ms: u64,
}

mod hex_id {
    use cellfs_base::id::Oid;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[expect(clippy::ref_option, reason = "serde passes the field by reference")]
    pub(super) fn serialize<S: Serializer>(id: &Option<Oid>, to: S) -> Result<S::Ok, S::Error> {
        id.map(|id| id.to_string()).serialize(to)
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>>(from: D) -> Result<Option<Oid>, D::Error> {
        let hex = Option::<String>::deserialize(from)?;
        Ok(hex.and_then(|hex| Oid::from_hex(hex.as_bytes()).ok()))
    }
}

/// This node's copy of a [`ServerRecord`].
pub(super) struct ServerTracker {
    service: Arc<MirrorService>,
    file: PathBuf,
    record: ServerRecord,
}

fn file_of(service: &MirrorService, mirror: &ConfiguredMirror) -> PathBuf {
    positions::file_of(service, mirror).with_extension("json")
}

/// Deletes the record of a mirror that was removed.
pub(super) fn remove(service: &MirrorService, mirror: &ConfiguredMirror) {
    let _may_not_exist = fs::remove_file(file_of(service, mirror));
}

fn read_record(service: &MirrorService, mirror: &ConfiguredMirror) -> ServerRecord {
    let since = mirror.setting.since();
    let text = state_text::read_or_empty(&file_of(service, mirror));
    let stored = serde_json::from_str::<ServerRecord>(&text).ok();
    stored
        .filter(|stored| stored.since == since)
        .unwrap_or_else(|| {
            // Without a record, the server's last commit is all that the node knows.
            let hex = positions::load(service, mirror).unwrap_or_default();
            let seen = Oid::from_hex(hex.as_bytes()).ok();
            ServerRecord {
                since,
                seen,
                sent: seen.filter(|_| mirror.setting.push),
                ..ServerRecord::default()
            }
        })
}

impl ServerTracker {
    pub(super) async fn load(service: &Arc<MirrorService>, mirror: &ConfiguredMirror) -> Self {
        let own = mirror.clone();
        let record = service.blocking(move |service| Ok(read_record(service, &own)));
        Self {
            record: record.await.unwrap_or_default(),
            service: service.clone(),
            file: file_of(service, mirror),
        }
    }

    pub(super) fn record(&self) -> &ServerRecord {
        &self.record
    }

    /// Takes the record of another worker, if that record is newer.
    pub(super) async fn merge(&mut self, other: ServerRecord) {
        if other.since == self.record.since && other.version > self.record.version {
            self.record = other;
            self.save().await;
        }
    }

    pub(super) async fn update(&mut self, change: impl FnOnce(&mut ServerRecord)) {
        let before = self.record.clone();
        change(&mut self.record);
        if self.record != before {
            self.record.version = clock::now_ms().max(before.version.saturating_add(1));
            self.save().await;
        }
    }

    /// A full disk must not stop a mirror, and the gossip still has the record.
    async fn save(&self) {
        let file = self.file.clone();
        let record = self.record.clone();
        let write = move || -> io::Result<()> {
            file.parent().map_or(Ok(()), fs::create_dir_all)?;
            state_text::write_unsynced(&file, &serde_json::to_string(&record)?)
        };
        let saved = self
            .service
            .blocking(move |_| write().map_err(CommandError::failed));
        if let Err(error) = saved.await {
            tracing::warn!(%error, "cannot store the state of a mirror's server");
        }
    }
}
