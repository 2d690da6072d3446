//! Finds the current content that too few reachable nodes have, for the health check.
//!
//! A search has a time limit, and the next search goes on where the previous search ended. Threads: the runtime.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::config::NodeOptions;
use cellfs_base::fan_out::FanOut;
use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::timeouts;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::inventory::InventoryItem;
use cellfs_cell::inventory::kinds::CopyHolding;
use cellfs_cell::members::MemberService;
use cellfs_cell::roles::RoleService;
use cellfs_cell::volumes::VolumeService;
use cellfs_control::failure::CommandResult;
use cellfs_network::peers::limit_silence;
use cellfs_network::transfer::TransferService;
use cellfs_volume::Volume;
use futures::future::join_all;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::holdings::{HoldingCheck, HoldingFinder};
use super::reports::{HealthColor, HealthReason};
use super::search::{ContentSafety, CopySearch};
use super::survivors::{FileSelection, SurvivorFinder};
use super::wire::{ContentName, UnavailableRequest};

/// A search of one volume begins no further question after this time.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);
/// The result of a search is reused for this long, and for this many times as long as the listing.
const REUSE_TIME: Duration = Duration::from_secs(2);
const REUSE_PER_LISTING: u32 = 10;
/// The pieces of content in one question, which a slow link carries within the time limit.
const BATCH_SIZE: usize = 256;

/// Searches for content with too few reachable copies.
pub struct AvailabilityCheck {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) members: Arc<MemberService>,
    pub(crate) roles: Arc<RoleService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) transfers: TransferService,
    pub(crate) holdings: Arc<HoldingFinder>,
    pub(crate) survivors: Arc<SurvivorFinder>,
    pub(crate) memory: Mutex<SearchMemory>,
}

cellfs_base::opaque_debug!(AvailabilityCheck);

/// The outcome of a search in one volume.
#[derive(Clone, Debug, Default)]
pub(crate) struct VolumeAvailability {
    /// How much content no reachable node has, and an example.
    unavailable: Option<(u64, String)>,
    /// Why the content cannot be listed.
    failure: Option<String>,
    /// The content with fewer copies than `--copies-before-drop` asks for.
    scarce: u64,
    /// The content that no search has reached yet.
    unchecked: u64,
}

impl VolumeAvailability {
    /// To another node that relies on this node, content that cannot be listed is unavailable.
    pub(super) fn for_other_node(&self) -> Option<(u64, String)> {
        let failure = self.failure.clone().map(|why| (1, why));
        failure.or_else(|| self.unavailable.clone())
    }
}

type SearchOutcome = BTreeMap<VolumeName, VolumeAvailability>;

/// The results of the searches.
#[derive(Debug, Default)]
pub(crate) struct SearchMemory {
    searches: BTreeMap<VolumeName, CopySearch<ContentName>>,
    /// The last outcome, the end of the outcome's validity, and the members that were connected.
    last: Option<(SearchOutcome, Instant, Vec<NodeId>)>,
}

fn describe_unavailable(count: u64, example: &str) -> String {
    let more = match count {
        0 | 1 => String::new(),
        _ => format!(" and {} more", count - 1),
    };
    format!("no reachable node has all of: {example}{more}; see: cellfs node list")
}

impl AvailabilityCheck {
    /// Searches the volumes of this node.
    pub(crate) async fn search(self: &Arc<Self>) -> CommandResult<SearchOutcome> {
        let mut memory = self.memory.lock().await;
        let mut connected = self.members.connected();
        connected.sort_unstable();
        if let Some((outcome, until, members)) = &memory.last
            && Instant::now() < *until
            && *members == connected
        {
            return Ok(outcome.clone());
        }

        let mut outcome = SearchOutcome::new();
        let mut listing_time = Duration::ZERO;
        // Until the recovery is stored, a volume has a view whose commits are not on the disk.
        for volume in self
            .volumes
            .all()
            .into_iter()
            .filter(|volume| !volume.is_waiting_for_space())
        {
            let files = self.select_files(&volume, &connected).await;
            let began = Instant::now();
            let own = volume.clone();
            let lacking = self.blocking(move |this| {
                let mut lacking = HashMap::new();
                let mut add = |item: InventoryItem| match item.own_holding(&own) {
                    CopyHolding::Retained => {}
                    holding => drop(lacking.insert(ContentName::of(&item), (item, holding))),
                };
                this.survivors.visit_current(&own, files, &mut add)?;
                Ok(lacking)
            });
            let lacking = lacking.await;
            listing_time += began.elapsed();
            let search = memory.searches.entry(volume.name().clone()).or_default();
            let found = match lacking {
                Ok(lacking) => {
                    self.search_volume(&volume, search, &lacking, &connected)
                        .await
                }
                Err(error) => VolumeAvailability {
                    failure: Some(format!("volume {}: {}", volume.name(), error.what)),
                    ..VolumeAvailability::default()
                },
            };
            outcome.insert(volume.name().clone(), found);
        }
        let until = Instant::now() + REUSE_TIME.max(listing_time * REUSE_PER_LISTING);
        memory.last = Some((outcome.clone(), until, connected));
        Ok(outcome)
    }

    /// Asks the members about all large files at once, if this node lacks any.
    async fn select_files(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        connected: &[NodeId],
    ) -> FileSelection {
        let lacks_files = self.blocking_with(volume, |_, volume| {
            let large = &volume.large;
            Ok(large.with_file_list(|list| !list.unsecured().is_empty())?)
        });
        if !lacks_files.await.unwrap_or(false) {
            return FileSelection::With;
        }
        let wanted = self.options.copies.max(1) as usize;
        self.holdings.select_files(volume, connected, wanted).await
    }

    async fn search_volume(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        search: &mut CopySearch<ContentName>,
        lacking: &HashMap<ContentName, (InventoryItem, CopyHolding)>,
        connected: &[NodeId],
    ) -> VolumeAvailability {
        let deadline = Instant::now() + SEARCH_TIMEOUT;
        let downloads = self.transfers.status().downloads.into_iter();
        let arriving: HashSet<_> = downloads
            .filter(|download| download.stuck.is_none())
            .map(|download| download.head)
            .collect();
        for batch in search
            .begin(lacking.keys().copied(), connected)
            .chunks(BATCH_SIZE)
        {
            // One silent member must not hide the answers of the other members.
            let asked = FanOut::new(connected, |peer| async move {
                let asking = self
                    .holdings
                    .ask_member(volume, batch, HoldingCheck::LookUp, *peer);
                let answer = limit_silence(timeouts::PROMPT_ANSWER, asking).await;
                answer.ok().flatten().unwrap_or_default()
            });
            let columns = asked.all().await;
            for (at, name) in batch.iter().enumerate() {
                let answers = columns
                    .iter()
                    .map(|(peer, column)| (**peer, column.get(at).copied()));
                let answers: Vec<_> = answers.collect();
                let is_arriving = name.head().is_some_and(|head| arriving.contains(&head));
                let wanted = if is_arriving || !lacking[name].0.kind.rules().spreads_by_itself {
                    1
                } else {
                    self.options.copies.max(1) as usize
                };
                search.record(
                    *name,
                    ContentSafety::judge(lacking[name].1, &answers, wanted),
                );
            }
            if Instant::now() >= deadline {
                break;
            }
        }

        let hosts = self.roles.hosts_of(volume.name());
        let is_host_away = hosts
            .iter()
            .any(|host| host.node != self.members.id() && !connected.contains(&host.node));
        let mut found = VolumeAvailability::default();
        for (name, safety) in search.results() {
            let item = &lacking[name].0;
            match safety {
                None => found.unchecked += 1,
                Some(ContentSafety::Kept(_)) => {}
                Some(ContentSafety::Scarce) => {
                    found.scarce += u64::from(item.kind.rules().spreads_by_itself);
                }
                Some(ContentSafety::Unavailable)
                    if !item.kind.is_missing(item.head.is_some(), is_host_away) => {}
                Some(ContentSafety::Unavailable) => {
                    let example = || {
                        (
                            0,
                            item.describe(volume, &self.volumes.name_of(volume.name())),
                        )
                    };
                    found.unavailable.get_or_insert_with(example).0 += 1;
                }
            }
        }
        found
    }

    /// Asks a host about a volume that this node does not store.
    async fn search_foreign_volume(&self, name: VolumeName) -> Option<String> {
        let hosts = self.roles.hosts_of(&name);
        let Some(host) = hosts.iter().find(|host| host.connected) else {
            let names: Vec<_> = hosts.iter().map(|host| host.name.as_str()).collect();
            let message = format!(
                "volume {name} is only on unreachable nodes: {}",
                names.join(", ")
            );
            return (!hosts.is_empty()).then_some(message);
        };
        let answer = self
            .members
            .call(host.node, &UnavailableRequest(name))
            .await;
        let (count, example) = answer.ok()??;
        Some(describe_unavailable(count, &example))
    }

    /// Returns the reasons for the health that concern content, in all volumes of the cell.
    pub async fn list_reasons(self: &Arc<Self>) -> CommandResult<Vec<HealthReason>> {
        let mut foreign = self.roles.restricted_volumes();
        foreign.retain(|name| {
            self.volumes.get(name).is_none() && !self.roles.hosts_volume(self.members.id(), name)
        });
        let foreign = join_all(
            foreign
                .into_iter()
                .map(|name| self.search_foreign_volume(name)),
        );
        let (own, foreign) = tokio::join!(self.search(), foreign);
        let mut red: Vec<_> = foreign.into_iter().flatten().collect();
        let mut yellow: Vec<_> = Vec::new();
        let mut failures = Vec::new();
        for (name, found) in own? {
            failures.extend(found.failure);
            if let Some((count, example)) = found.unavailable {
                red.push(describe_unavailable(count, &example));
            }
            let counts = [
                (
                    found.scarce,
                    "with fewer copies than --copies-before-drop asks for",
                ),
                (found.unchecked, "whose copies are still being checked"),
            ];
            for (count, what) in counts.into_iter().filter(|(count, _)| *count > 0) {
                yellow.push(format!(
                    "volume {name}: large files and objects {what}: {count}; see: cellfs info . --volume {name}"
                ));
            }
        }

        let reason = |status, code: &str, message| HealthReason {
            status,
            code: code.to_owned(),
            message,
        };
        let red = red
            .into_iter()
            .map(|message| reason(HealthColor::Red, "content-unavailable", message));
        let yellow = yellow
            .into_iter()
            .map(|message| reason(HealthColor::Yellow, "copy-missing", message));
        let failures = failures
            .into_iter()
            .map(|message| reason(HealthColor::Red, "state-unreadable", message));
        Ok(failures.chain(red).chain(yellow).collect())
    }
}
