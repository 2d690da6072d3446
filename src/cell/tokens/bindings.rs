//! The targets of links, stored in the settings under `link-targets/HASH/NODE`.
//!
//! A token is never written twice, so its target has keys of its own. Each node writes only its own key, and a link works
//! only while all entries agree. No order of writes can therefore revive a link, or point it at another file.

use std::sync::Arc;

use cellfs_base::access::LinkTarget;
use cellfs_base::encoding::encode_after;
use cellfs_base::format;
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::Dot;
use cellfs_commits::view::View;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::link_target;
use cellfs_volume::Volume;
use serde::{Deserialize, Serialize};

use super::TokenService;
use super::named::{NamedToken, TokenHash, list_tokens};
use crate::settings::map::CellSettings;

/// What one node has found out about a link. The order of the variants and fields is part of the format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkFinding {
    /// The link belongs to this target.
    Target {
        /// The file or directory.
        target: LinkTarget,
        /// The heads of a view that had the target. A node that lacks one of them cannot tell whether the target is gone.
        heads: Vec<Dot>,
    },
    /// The target was deleted or moved away.
    Ended,
}

/// The findings of all nodes about a link. A link that was stored without a target has none at first, and then follows its path.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LinkBinding {
    /// What must be at the link's path.
    pub target: Option<LinkTarget>,
    /// See [`LinkFinding::Target`].
    heads: Vec<Dot>,
    /// Whether the link is over for good.
    pub has_ended: bool,
}

fn key_prefix(token: &TokenHash) -> String {
    format!(
        "link-targets/{}/",
        data_encoding::HEXLOWER.encode(&token[..16])
    )
}

/// A value of a later release may hold a restriction, so it counts as the end.
fn decode(value: &[u8]) -> LinkFinding {
    let fields = value.strip_prefix(&[format::LINK_TARGETS]);
    let finding = fields.and_then(|fields| postcard::from_bytes(fields).ok());
    finding.unwrap_or(LinkFinding::Ended)
}

impl LinkBinding {
    pub(super) fn read(settings: &CellSettings, token: &TokenHash) -> Self {
        let prefix = key_prefix(token);
        let values = settings
            .entries(&prefix)
            .filter_map(|entry| entry.value.as_deref());
        Self::combine(values.map(decode).collect())
    }

    fn combine(mut findings: Vec<LinkFinding>) -> Self {
        let has_tenures = |finding: &LinkFinding| {
            matches!(
                finding,
                LinkFinding::Target {
                    target: LinkTarget::Tenures(_),
                    ..
                }
            )
        };
        // Tenures take the place of ids, which a save need not keep.
        if findings.iter().any(has_tenures) {
            findings.retain(|finding| has_tenures(finding) || *finding == LinkFinding::Ended);
        }
        let mut binding = Self::default();
        for finding in findings {
            match finding {
                LinkFinding::Ended => binding.has_ended = true,
                LinkFinding::Target { target, heads } => {
                    binding.has_ended |= *binding.target.get_or_insert(target) != target;
                    binding.heads.extend(heads);
                }
            }
        }
        binding
    }
}

/// What a view has at the path of a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TargetPresence {
    /// The view lacks commits that came before the link.
    Unknown,
    /// The target is there. The value binds the link to it under the view's rules.
    Present(LinkFinding),
    /// Nothing is there, or something else.
    Gone,
}

/// Returns the finding that binds a link to what a view has at a path, if anything. Blocking.
pub(super) fn find_target(
    volume: &Volume,
    view: &View,
    path: &VolumePath,
) -> CommandResult<Option<LinkFinding>> {
    let rules = view.rules().unwrap_or_default();
    let target = link_target::find_target(context_of(volume, view), path, rules);
    Ok(target
        .map_err(CommandError::failed)?
        .map(|target| LinkFinding::Target {
            target,
            heads: view.heads.iter().map(|head| head.stamp.dot()).collect(),
        }))
}

fn context_of<'a>(volume: &'a Volume, view: &'a View) -> IntentContext<'a> {
    IntentContext {
        src: volume.source(view),
        state: &view.state,
    }
}

impl TokenService {
    /// Lists the links that the settings do not rule out.
    pub fn list_open_links(&self) -> Vec<NamedToken> {
        let settings = self.settings.current();
        let links = list_tokens(&settings).filter(|token| token.record.terms.link);
        links
            .filter(|link| self.state_of(link) == super::commands::TokenState::Valid)
            .collect()
    }

    /// Looks for a link's target in this node's view. Blocking.
    pub fn look_for_target(&self, link: &NamedToken) -> CommandResult<TargetPresence> {
        let Some(volume) = link
            .grant
            .volume
            .as_ref()
            .and_then(|id| self.volumes.get(id))
        else {
            return Ok(TargetPresence::Unknown);
        };
        let view = volume.view();
        let has_seen = |dot: &Dot| view.heads.iter().any(|head| head.has_seen(*dot));
        if !link.binding.heads.iter().all(has_seen) {
            return Ok(TargetPresence::Unknown);
        }
        let path = &link.grant.path;
        if let Some(target) = link.binding.target
            && !link_target::has_target(context_of(&volume, &view), path, target)
                .map_err(CommandError::failed)?
        {
            return Ok(TargetPresence::Gone);
        }
        Ok(
            find_target(&volume, &view, path)?
                .map_or(TargetPresence::Gone, TargetPresence::Present),
        )
    }

    /// Stores this node's finding about a link.
    pub async fn store_finding(
        self: &Arc<Self>,
        token: &TokenHash,
        finding: &LinkFinding,
    ) -> CommandResult<()> {
        let key = format!("{}{}", key_prefix(token), self.members.id());
        let value = encode_after(vec![format::LINK_TARGETS], finding);
        let value = value.map_err(CommandError::failed)?;
        self.settings.update_here(&key, |_| Ok(Some(value))).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bound(target: LinkTarget) -> LinkFinding {
        let heads = Vec::new();
        LinkFinding::Target { target, heads }
    }

    #[test]
    fn a_link_works_only_while_all_findings_agree() {
        let [ids, other_ids] = [1, 2].map(|n| bound(LinkTarget::FileIds([n; 16])));
        let [tenures, other_tenures] = [3, 4].map(|n| bound(LinkTarget::Tenures([n; 16])));
        for (findings, expected) in [
            ([&ids, &ids], Some(LinkTarget::FileIds([1; 16]))),
            ([&ids, &tenures], Some(LinkTarget::Tenures([3; 16]))),
            ([&ids, &other_ids], None),
            ([&tenures, &other_tenures], None),
            ([&tenures, &LinkFinding::Ended], None),
        ] {
            let [first, second] = findings.map(Clone::clone);
            for order in [vec![first.clone(), second.clone()], vec![second, first]] {
                let binding = LinkBinding::combine(order);
                assert_eq!(
                    binding.target.filter(|_| !binding.has_ended),
                    expected,
                    "{findings:?}"
                );
            }
        }
    }

    #[test]
    fn the_stored_form_is_fixed_and_an_unknown_one_ends_the_link() {
        let stored = [&[1, 0, 1][..], &[3; 16], &[0]].concat();
        assert_eq!(decode(&stored), bound(LinkTarget::Tenures([3; 16])));
        assert_eq!(decode(&[&[2], &stored[1..]].concat()), LinkFinding::Ended);
    }
}
