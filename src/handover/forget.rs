//! Serves `cellfs node forget`, which removes members without a handover, and ends what a stolen one could still use.

use std::sync::Arc;

use cellfs_base::id::NodeId;
use cellfs_base::secret_text::SecretText;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::members::commands::{MemberEntry, member_info};
use cellfs_cell::members::known_acts::KnownActs;
use cellfs_cell::members::tickets::TicketEntry;
use cellfs_cell::members::{MemberService, find_member};
use cellfs_cell::objects::ObjectService;
use cellfs_cell::settings::SettingsService;
use cellfs_cell::tokens::TokenService;
use cellfs_cell::tokens::commands::TokenState;
use cellfs_cell::tokens::ssh_keys::SshKeySummary;
use cellfs_cell::volumes::VolumeService;
use cellfs_control::command;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::table::CommandTable;
use cellfs_mirrors::MirrorService;
use cellfs_network::peers::{MemberRole, SignerStanding, TicketState};
use cellfs_ordering::OrderingService;
use cellfs_removal::fingerprint_note;
use serde::{Deserialize, Serialize};

/// Removes nodes from the cell.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ForgetNodesCommand {
    /// The ids, id prefixes or names of the nodes.
    pub nodes: Vec<String>,
    /// Whether to forget a voter although no majority can replace it.
    pub force: bool,
    /// Whether to end everything that the nodes could still use.
    pub stolen: bool,
    /// The nodes whose revocation by one of `nodes` becomes void.
    pub readmit: Vec<String>,
}
command!(ForgetNodesCommand, "forget nodes" => ForgetReport, NO_TIMEOUT);

/// A mirror whose credentials a forgotten node has.
#[derive(Debug, Serialize, Deserialize)]
pub struct ExposedMirror {
    /// The mirror's id.
    pub id: String,
    /// The server's URL, without credentials.
    pub url: String,
    /// Whether the mirror was removed, because a stolen node had set it up.
    pub removed: bool,
}

/// What forgotten nodes leave behind, and what they take with them.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ForgetReport {
    /// The forgotten nodes.
    pub forgotten: Vec<MemberEntry>,
    /// The nodes that have returned, because their revocation is void now.
    pub readmitted: Vec<MemberEntry>,
    /// The members that the nodes can have let in. They stay.
    pub admitted: Vec<MemberEntry>,
    /// The nodes that the forgotten ones had forgotten. They stay forgotten.
    pub forgotten_by_them: Vec<MemberEntry>,
    /// The tickets that the nodes have issued or used, and that were open.
    pub tickets: Vec<TicketEntry>,
    /// The names of the tokens that stop working.
    pub void_tokens: Vec<String>,
    /// The SSH keys that stop working.
    pub void_keys: Vec<SshKeySummary>,
    /// The names of the tokens that keep working, also if a forgotten machine has a copy.
    pub other_tokens: Vec<String>,
    /// The mirrors whose credentials the nodes have.
    pub mirrors: Vec<ExposedMirror>,
    /// Whether the shared secret that the nodes may have still admits nodes.
    pub secret_is_valid: bool,
    /// The secret that replaces it.
    pub new_secret: Option<SecretText>,
    /// The names of the nodes that are still listed as voters.
    pub voters: Vec<String>,
    /// The names of the members that have not heard yet.
    pub unreached: Vec<String>,
}

/// Forgets members.
pub(crate) struct ForgetService {
    pub(crate) members: Arc<MemberService>,
    pub(crate) settings: Arc<SettingsService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) objects: Arc<ObjectService>,
    pub(crate) tokens: Arc<TokenService>,
    pub(crate) ordering: Arc<OrderingService>,
    pub(crate) mirrors: Arc<MirrorService>,
}

impl ForgetService {
    pub(crate) fn serve_commands(self: &Arc<Self>, table: &mut CommandTable) {
        table.add(self, Self::forget_nodes);
    }

    async fn forget_nodes(
        self: Arc<Self>,
        command: ForgetNodesCommand,
    ) -> CommandResult<ForgetReport> {
        let peers = self.members.require_peers()?;
        let find_all = |names: &[String]| -> CommandResult<Vec<NodeId>> {
            names.iter().map(|name| find_member(peers, name)).collect()
        };
        let nodes = find_all(&command.nodes)?;
        let readmit = find_all(&command.readmit)?;
        for node in &nodes {
            peers.check_forgetting(*node)?;
        }
        self.volumes.make_room().await?;

        let former = peers.departed();
        let open_tickets = peers
            .list_tickets()
            .into_iter()
            .filter(|ticket| ticket.state == TicketState::Open);
        let open_tickets = Vec::from_iter(open_tickets.map(|ticket| ticket.serial));
        for node in &nodes {
            if !command.stolen && !peers.is_in_dispute(*node) {
                self.replace_voter(*node, command.force).await?;
            }
        }
        for node in &nodes {
            let node = *node;
            let known = self
                .blocking(move |this| this.list_known_acts(node))
                .await?;
            // One of several nodes has forgotten a readmitted node, or else the last one says why none has.
            let own = peers.list_forgotten_by(node);
            let is_last = nodes.last() == Some(&node);
            let readmit = Vec::from_iter(
                readmit
                    .iter()
                    .copied()
                    .filter(|other| is_last || own.contains(other)),
            );
            peers
                .forget_and_readmit(node, known.to_note(), &readmit)
                .await?;
        }

        let mut report = ForgetReport::default();
        if self.members.require_administrator().is_ok() {
            for node in &nodes {
                // The nodes are forgotten already, and the report warns of each ticket that stays open.
                if let Err(error) = peers.revoke_tickets_used_by(*node).await {
                    if command.stolen {
                        return Err(error.into());
                    }
                    tracing::warn!(%error, "cannot revoke the tickets of a forgotten node");
                }
            }
            if command.stolen {
                self.end_access(&nodes, &mut report).await?;
            }
        }
        report.readmitted = self.describe(former.into_iter().filter(|node| peers.is_member(*node)));
        self.list_leftovers(&nodes, &open_tickets, &mut report)?;
        let uninformed = peers.list_uninformed().await;
        report.unreached = uninformed
            .into_iter()
            .map(|node| self.members.name_of(node))
            .collect();
        Ok(report)
    }

    async fn replace_voter(&self, node: NodeId, force: bool) -> CommandResult<()> {
        let Some(error) = self
            .ordering
            .replace_voter(node)
            .await
            .err()
            .filter(|_| !force)
        else {
            return Ok(());
        };
        let what = format!(
            "{} is a voter, and cannot be replaced now: {}",
            self.members.name_of(node),
            error.what
        );
        let hint = "start the other voters. If a majority is permanently lost, add --force, and then run: cellfs order --recover";
        Err(CommandError::failed(what).hint(hint))
    }

    /// Blocking.
    fn list_known_acts(&self, node: NodeId) -> CommandResult<KnownActs> {
        let mut purges = Vec::new();
        for volume in self.volumes.all() {
            let removals = volume.remover.removals()?;
            let valid = removals
                .purges
                .iter()
                .filter(|(note, _)| !removals.void.contains(&note.to));
            purges.extend(valid.map(|(note, _)| (note.stamp, fingerprint_note(&note.to))));
        }
        // If the note cannot hold all purges, it leaves out the oldest, which every node has long carried out.
        purges.sort_unstable();

        let settings = self.settings.current();
        let signed = settings.entries("").filter(|entry| entry.author == node);
        Ok(KnownActs::new(
            signed.map(|entry| entry.fingerprint()),
            purges.into_iter().rev().map(|(_, fingerprint)| fingerprint),
            self.objects.catalog.last_deletion_ms(node),
        ))
    }

    /// Ends what forgotten nodes could still use. Their tokens, keys and tickets have ended already.
    async fn end_access(&self, nodes: &[NodeId], report: &mut ForgetReport) -> CommandResult<()> {
        let peers = self.members.require_peers()?;
        for node in nodes {
            // Such a mirror may lead to a server of the thief.
            for (id, url, is_author) in self.mirrors.list_with_author(*node) {
                if is_author {
                    self.mirrors.remove_mirror(SecretText(id.clone())).await?;
                    report.mirrors.push(ExposedMirror {
                        id,
                        url,
                        removed: true,
                    });
                }
            }
        }
        // This comes last, so that no failure loses the new secret.
        if !peers.secret_keys().is_empty() {
            report.new_secret = Some(peers.replace_secret().await?);
        }
        Ok(())
    }

    fn list_leftovers(
        &self,
        nodes: &[NodeId],
        open_tickets: &[u64],
        report: &mut ForgetReport,
    ) -> CommandResult<()> {
        let peers = self.members.require_peers()?;
        report.forgotten = self.describe(nodes.iter().copied());
        report.admitted = self.describe(
            nodes
                .iter()
                .flat_map(|node| peers.list_admitted_through(*node)),
        );
        report.forgotten_by_them =
            self.describe(nodes.iter().flat_map(|node| peers.list_forgotten_by(*node)));
        report.secret_is_valid = report.new_secret.is_none() && !peers.secret_keys().is_empty();

        let mut tickets = peers.list_tickets();
        tickets.retain(|ticket| {
            let is_known_to = |node: &NodeId| ticket.issuer == *node || ticket.users.contains(node);
            open_tickets.contains(&ticket.serial) && nodes.iter().any(is_known_to)
        });
        report.tickets = tickets
            .iter()
            .map(|ticket| self.members.describe_ticket(ticket))
            .collect();

        for token in self.tokens.summarize_tokens(None) {
            if nodes.iter().any(|node| token.node == node.to_string()) {
                report.void_tokens.push(token.name);
            } else if token.state == TokenState::Valid {
                report.other_tokens.push(token.name);
            }
        }
        report.void_keys = nodes
            .iter()
            .flat_map(|node| self.tokens.list_keys_depending_on(*node))
            .collect();

        let standings = peers.standings();
        let was_administrator = |node: &NodeId| {
            matches!(
                standings.get(node),
                Some(SignerStanding::Forgotten {
                    role: MemberRole::Admin,
                    ..
                })
            )
        };
        if nodes.iter().any(was_administrator) {
            let mirrors = self.mirrors.list_with_author(self.members.id()).into_iter();
            report
                .mirrors
                .extend(mirrors.map(|(id, url, _)| ExposedMirror {
                    id,
                    url,
                    removed: false,
                }));
        }

        let voters = nodes.iter().filter(|node| self.ordering.is_voter(**node));
        report.voters = voters.map(|node| self.members.name_of(*node)).collect();
        Ok(())
    }

    fn describe(&self, nodes: impl Iterator<Item = NodeId>) -> Vec<MemberEntry> {
        let nodes = Vec::from_iter(nodes);
        let mut members = self
            .members
            .peers()
            .map(|peers| peers.members())
            .unwrap_or_default();
        members.retain(|member| nodes.contains(&member.node));
        members.sort_by_key(|member| member.since_ms);
        members.into_iter().map(member_info).collect()
    }
}
