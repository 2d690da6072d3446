//! The names that users give to volumes.
//!
//! A volume's first name is its *id*, under which it is stored, announced and signed. The setting
//! `volume-names/ID` gives it another name. No data moves, so a rename is safe on nodes that are away.
//!
//! Invariant: a volume can always be reached by its id, even if another volume has taken that name at
//! the same time. Threads: any.

use std::sync::Arc;

use cellfs_base::id::VolumeName;
use cellfs_control::command;
use cellfs_control::failure::{CommandError, CommandResult};
use serde::{Deserialize, Serialize};

use super::VolumeService;

const SETTING_PREFIX: &str = "volume-names/";

/// Gives a volume another name.
#[derive(Debug, Serialize, Deserialize)]
pub struct RenameVolumeCommand {
    /// The volume.
    pub volume: VolumeName,
    /// The new name.
    pub name: VolumeName,
}
command!(RenameVolumeCommand, "rename-volume" => RenameReport, NO_TIMEOUT);

/// The result of `cellfs volume rename`.
#[derive(Debug, Serialize, Deserialize)]
pub struct RenameReport {
    /// The volume's first name, which keeps working.
    pub id: VolumeName,
    /// The new name.
    pub name: VolumeName,
    /// The members that learn of the name when they return.
    pub unconfirmed: Vec<String>,
}

impl VolumeService {
    /// Returns whether a volume with this id is here, or was created and not removed.
    pub(crate) fn exists(&self, id: &VolumeName) -> bool {
        self.get(id).is_some()
            || !self.roles.is_removed(id) && self.is_created(id)
            || self.open_failures().contains_key(id)
    }

    pub(crate) fn is_removed(&self, id: &VolumeName) -> bool {
        self.roles.is_removed(id)
    }

    /// Returns the id of the volume that users mean by a name. An unknown name is its own id.
    pub fn id_of(&self, name: VolumeName) -> VolumeName {
        if self.exists(&name) {
            return name;
        }
        // The last name of a removed volume leads to it, so that nothing uses the name again unnoticed.
        let ids = self.list_renamed_to(&name).into_iter();
        let id = ids.min_by_key(|id| self.get(id).is_none() && self.is_removed(id));
        id.unwrap_or(name)
    }

    /// Like [`Self::id_of`], but prefers a later volume to a removed one that this node keeps. Clients of the gateways
    /// get the same volume from every node.
    pub fn live_id_of(&self, name: VolumeName) -> VolumeName {
        let id = self.id_of(name.clone());
        if !self.is_removed(&id) {
            return id;
        }
        let mut others = self.list_renamed_to(&name).into_iter();
        others.find(|other| !self.is_removed(other)).unwrap_or(id)
    }

    fn list_renamed_to(&self, name: &VolumeName) -> Vec<VolumeName> {
        let settings = self.settings.current();
        let renamed = settings
            .list(SETTING_PREFIX)
            .filter(|(_, value)| *value == name.as_str().as_bytes());
        renamed.filter_map(|(id, _)| id.parse().ok()).collect()
    }

    /// Returns the name that users know a volume by.
    pub fn name_of(&self, id: &VolumeName) -> VolumeName {
        let given = self.roles.setting_text(&format!("{SETTING_PREFIX}{id}"));
        let given = given.and_then(|name| name.parse::<VolumeName>().ok());
        given
            .filter(|name| self.id_of(name.clone()) == *id)
            .unwrap_or_else(|| id.clone())
    }

    /// Returns the id of the volume with which the node was started.
    pub fn start_id(&self) -> VolumeName {
        self.id_of(self.options.volume.clone())
    }

    /// Returns the id of the volume for requests that name none.
    pub fn default_id(&self) -> VolumeName {
        let chosen = self
            .options
            .default_volume
            .clone()
            .map(|name| self.id_of(name));
        let usable = chosen.filter(|id| self.exists(id) && !self.is_removed(id));
        usable.unwrap_or_else(|| self.start_id())
    }

    /// Returns the id for a volume that is to be created. The id of a removed volume is never used again,
    /// because a node that was away would bring the old commits back.
    pub(super) async fn choose_id(&self, name: VolumeName) -> CommandResult<VolumeName> {
        let id = self.id_of(name.clone());
        if !self.roles.is_removed(&id) {
            let known_as = self.name_of(&id);
            if known_as != name {
                let what =
                    format!("{name} is the first name of volume {known_as}, and still leads to it");
                let hint =
                    format!("choose another name; or to mean that volume, call it {known_as}");
                return Err(CommandError::failed(what).hint(hint));
            }
            return Ok(id);
        }
        if self.get(&id).is_some() {
            let what = format!("this node still has the removed volume {name}");
            return Err(CommandError::failed(what)
                .hint(format!("delete it first: cellfs volume remove {name}")));
        }
        let mut ids = (2..).map_while(|number| format!("{name}.{number}").parse().ok());
        let id = ids.find(|id| {
            !self.exists(id) && !self.roles.is_removed(id) && self.id_of(id.clone()) == *id
        });
        let id = id.ok_or_else(|| {
            CommandError::usage(format!(
                "the name {name} cannot be used again: choose a shorter one"
            ))
        })?;
        let key = format!("{SETTING_PREFIX}{id}");
        self.settings
            .set(&key, Some(String::from(name).into()))
            .await?;
        Ok(id)
    }

    /// Gives a volume from a backup the name that it had. The volume need not be open.
    pub async fn restore_name(&self, id: &VolumeName, name: &VolumeName) -> CommandResult<()> {
        let key = format!("{SETTING_PREFIX}{id}");
        self.settings
            .set(&key, Some(name.as_str().into()))
            .await
            .map(drop)
    }

    pub(super) async fn rename(
        self: Arc<Self>,
        command: RenameVolumeCommand,
    ) -> CommandResult<RenameReport> {
        let RenameVolumeCommand { volume: id, name } = command;
        self.members.require_administrator()?;
        self.refuse_if_removed(&id)?;
        if !self.exists(&id) {
            return Err(CommandError::failed(format!("there is no volume {id}"))
                .hint("list the volumes: cellfs volume list"));
        }

        let owner = self.id_of(name.clone());
        if owner != id && self.exists(&owner) {
            let what = match self.name_of(&owner) {
                known_as if known_as == name => format!("there is already a volume {name}"),
                known_as => {
                    format!("{name} is the first name of volume {known_as}, and still leads to it")
                }
            };
            return Err(CommandError::failed(what).hint("choose another name"));
        }
        let value = (name != id).then(|| name.as_str().into());
        let unconfirmed = self
            .settings
            .set(&format!("{SETTING_PREFIX}{id}"), value)
            .await?;
        let unconfirmed = unconfirmed.into_iter().map(|member| member.name).collect();
        Ok(RenameReport {
            id,
            name,
            unconfirmed,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::roles::hosts::REMOVED_PREFIX;
    use crate::test_kit::TestCellServices;

    #[tokio::test]
    async fn each_volume_stays_reachable_whatever_names_were_given_at_once() {
        let services = TestCellServices::new().await;
        let volumes = &services.volumes;
        let name = |text: &str| text.parse::<VolumeName>().unwrap();
        let set = |key: String, value: &'static str| {
            let settings = services.settings.clone();
            async move { settings.set(&key, Some(value.into())).await.unwrap() }
        };
        let shown = || ["a", "b"].map(|id| volumes.name_of(&name(id)).to_string());
        for id in ["a", "b"] {
            volumes.record_creation(&name(id)).await.unwrap();
            set(format!("{SETTING_PREFIX}{id}"), "new").await;
        }
        assert_eq!(shown(), ["new", "b"]);
        assert_eq!(volumes.id_of(name("a")), name("a"));
        let refusal = volumes.choose_id(name("a")).await.unwrap_err();
        assert!(refusal.what.contains("first name of volume new"));
        set(format!("{REMOVED_PREFIX}a"), "{}").await;
        assert_eq!(volumes.id_of(name("new")), name("b"));
        assert_eq!(volumes.choose_id(name("a")).await.unwrap(), name("a.2"));
        assert_eq!(volumes.id_of(name("a")), name("a.2"));
        set(format!("{SETTING_PREFIX}c"), "last").await;
        set(format!("{REMOVED_PREFIX}c"), "{}").await;
        assert_eq!(volumes.id_of(name("last")), name("c"));
        assert_eq!(
            volumes.choose_id(name("last")).await.unwrap(),
            name("last.2")
        );
        assert_eq!(volumes.id_of(name("last")), name("last.2"));
        volumes.record_creation(&name("new")).await.unwrap();
        assert_eq!(shown(), ["a", "b"]);
        assert_eq!(volumes.id_of(name("new")), name("new"));
    }
}
