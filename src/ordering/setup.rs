//! Orders a directory, ends its ordering, and starts a new group after a majority is lost.
//!
//! Ordering has three steps. The setting makes every member refuse changes without the lease. Each member then names
//! the heads that contain the member's earlier changes. Last, the voters get a register with the heads.
//!
//! Invariant: no lease exists before every writing member has taken the second step.

use std::sync::Arc;

use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::path::VolumePath;
use cellfs_base::precondition::RequestConditions;
use cellfs_base::timeouts;
use cellfs_cell::blocking::Blocking;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_model::lease::registers::LeaseCommand;
use cellfs_model::lease::{OrderedDirectory, OrderedHead};
use cellfs_network::peers::MemberInfo;
use cellfs_network::request::RequestError;
use cellfs_volume::Volume;
use cellfs_volume::fs::by_path::{
    self, EditRequest, NewContent, PathChange, PathEdit, WriteAttributes,
};

use super::OrderingService;
use super::config::{self, DIRECTORIES_MAX, OrderingConfig};
use super::wire::BeginRequest;

pub(super) const RECOVER_HINT: &str = "start the missing voters; only if they are permanently lost: cellfs node forget each, then cellfs order --recover";

pub(super) fn without_majority(why: String) -> CommandError {
    CommandError::failed(why).hint(RECOVER_HINT)
}

impl OrderingService {
    /// Changes the setting, and applies the new value on this node. Returns the members that have not confirmed.
    pub(super) async fn edit_config(
        self: &Arc<Self>,
        edit: impl FnOnce(Option<OrderingConfig>) -> CommandResult<Option<OrderingConfig>>
        + Send
        + 'static,
    ) -> CommandResult<Vec<MemberInfo>> {
        let roles = self.roles.clone();
        let update = move |value: Option<&[u8]>| {
            let config = OrderingConfig::decode(value);
            let config =
                config.and_then(|config| config.without_removed(|volume| roles.is_removed(volume)));
            edit(config)?.map_or(Ok(None), |config| config.encode())
        };
        let unconfirmed = self.settings.update(config::KEY, update).await?;
        let _the_job_repeats_it = self.apply_config().await;
        Ok(unconfirmed)
    }

    pub(super) async fn serve_begin(
        self: &Arc<Self>,
        request: BeginRequest,
    ) -> CommandResult<Vec<OrderedHead>> {
        let path = VolumePath::new(&request.path).map_err(CommandError::failed)?;
        if let Some((group, lease)) = request.expected {
            if !self
                .config()
                .is_some_and(|config| config.group == group && config.leases().contains(&lease))
            {
                return Err(CommandError::failed(
                    "another change of the ordered directories came between",
                ));
            }
            self.apply_config().await?;
        }

        let Some(volume) = self.volumes.get(&request.volume) else {
            return Ok(Vec::new());
        };
        self.blocking_with(&volume, move |_, volume| {
            volume.flush_path(&path)?;
            volume.flush_held()?;
            match volume.ordered.find_obstacle(&path)? {
                Some(why) => Err(CommandError::failed(why)),
                None => Ok(volume.view().heads.iter().map(OrderedHead::from).collect()),
            }
        })
        .await
    }

    /// Sends a [`BeginRequest`] to `members`, and waits until this node has all their heads.
    async fn gather(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        members: &[MemberInfo],
        request: &BeginRequest,
    ) -> CommandResult<()> {
        let ask = |member: &MemberInfo| {
            let node = member.node;
            let name = member.name.clone();
            async move {
                let answer = if node == self.members.id() {
                    Ok(self
                        .serve_begin(request.clone())
                        .await
                        .map_err(|error| error.what))
                } else {
                    self.members.call(node, request).await
                };
                match answer {
                    Ok(Ok(heads)) => Ok(heads),
                    Ok(Err(why)) => Err(CommandError::failed(format!("on {name}, {why}"))
                        .hint("end that, and run the command again")),
                    Err(RequestError::Refused(why)) => {
                        Err(CommandError::failed(format!("{name} cannot agree: {why}"))
                            .hint("run `cellfs status` there"))
                    }
                    Err(_) => Err(CommandError::failed(format!(
                        "{name} is not connected, and every writing member must agree"
                    ))
                    .hint(format!(
                        "start it; only if it is permanently gone: cellfs node forget {}",
                        self.members.argument_for(node)
                    ))),
                }
            }
        };
        let heads = futures::future::try_join_all(members.iter().map(ask)).await?;
        let dots = Vec::from_iter(heads.iter().flatten().map(|head| head.dot));
        self.courier
            .await_commits(volume, &dots, timeouts::TRANSFER)
            .await
    }

    fn writers(&self) -> Vec<MemberInfo> {
        self.members
            .current()
            .into_iter()
            .filter(|member| !member.read_only)
            .collect()
    }

    /// Takes the second and the third step.
    async fn register(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        members: &[MemberInfo],
        group: u64,
        directory: &OrderedDirectory,
    ) -> CommandResult<()> {
        let path = directory.path.as_bytes().to_vec();
        let expected = Some((group, directory.lease));
        self.gather(
            volume,
            members,
            &BeginRequest {
                volume: volume.name().clone(),
                path,
                expected,
            },
        )
        .await?;
        if !volume.ordered.has_directory(&directory.path)? {
            return Err(CommandError::failed(format!(
                "/{} was moved or deleted meanwhile",
                directory.path
            )));
        }

        let heads = Vec::from_iter(volume.view().heads.iter().map(OrderedHead::from));
        self.group
            .write(LeaseCommand::Create(directory.lease, heads))
            .await
            .map_err(without_majority)?;
        Ok(())
    }

    /// Makes a directory ordered, and creates a missing directory. Does nothing if the directory is ordered already.
    pub(super) async fn order(
        self: &Arc<Self>,
        volume: Arc<Volume>,
        path: VolumePath,
        voters: Option<Vec<NodeId>>,
    ) -> CommandResult<()> {
        let name = volume.name().clone();
        let members = self.writers();
        let config = self.config();
        let directories = config
            .as_ref()
            .map(|config| config.directories_of(&name))
            .unwrap_or_default();
        let related = directories.into_iter().find(|directory| {
            directory.path.starts_with(&path) || path.starts_with(&directory.path)
        });
        if let Some(other) = related.as_ref().filter(|directory| directory.path != path) {
            let what = format!(
                "/{} is ordered already, and ordered directories cannot lie in each other",
                other.path
            );
            return Err(CommandError::failed(what)
                .hint("to divide them differently, first run: cellfs order --off DIR"));
        }

        let voters = match &config {
            Some(config) => {
                let states = self
                    .group
                    .read(related.iter().map(|directory| directory.lease).collect())
                    .await;
                if states
                    .map_err(without_majority)?
                    .iter()
                    .any(Option::is_some)
                {
                    return Ok(());
                }
                config.voters.clone()
            }
            None => voters.unwrap_or_else(|| self.choose_voters(std::slice::from_ref(&name))),
        };
        let question = BeginRequest::question(&name, &path);
        self.gather(&volume, &members, &question).await?;
        self.check_voters(&voters, std::slice::from_ref(&name))?;
        let directory = match related {
            Some(unfinished) => unfinished,
            None => {
                self.create_directory(&volume, path.clone()).await?;
                OrderedDirectory {
                    lease: config::new_lease()?,
                    path,
                }
            }
        };
        let new = OrderingConfig::new(voters)?;
        let entry = (name, directory.clone());
        self.edit_config(move |config| {
            let mut config = config.unwrap_or(new);
            let (added_volume, added) = &entry;
            let overlaps = |(volume, other): &(VolumeName, OrderedDirectory)| {
                volume == added_volume
                    && (other.path.starts_with(&added.path) || added.path.starts_with(&other.path))
            };
            config.directories.retain(|directory| *directory != entry);
            if config.directories.iter().any(overlaps) {
                return Err(
                    CommandError::failed("another node is ordering this directory")
                        .hint("cellfs order"),
                );
            } else if config.directories.len() >= DIRECTORIES_MAX {
                return Err(CommandError::failed(format!(
                    "the cell has reached the limit of {DIRECTORIES_MAX} ordered directories"
                )));
            }
            config.directories.push(entry);
            Ok(Some(config))
        })
        .await?;
        let group = self.config().map_or(0, |config| config.group);
        let registered = self.register(&volume, &members, group, &directory).await;
        // If only the voters' answer is missing, a lease may exist, and the directory must stay listed.
        if registered
            .as_ref()
            .is_err_and(|error| error.hint.as_deref() != Some(RECOVER_HINT))
        {
            self.unlist(&directory).await?;
        }
        registered
    }

    async fn create_directory(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        path: VolumePath,
    ) -> CommandResult<()> {
        self.blocking_with(volume, move |this, volume| {
            if let Some(local) = cellfs_cell::volumes::local_paths::local_ancestor(volume, &path)? {
                return Err(CommandError::failed(format!(
                    "/{local} is local: it stays on this node, and needs no ordering"
                )));
            }
            let edit = PathEdit::MakeDirectory(WriteAttributes::default());
            let conditions = RequestConditions::default();
            let changes = vec![(
                PathChange {
                    path,
                    edit,
                    conditions,
                },
                NewContent::Bytes(Vec::new()),
            )];
            let request = EditRequest {
                changes,
                author: this.members.name_of(this.members.id()),
                is_confined: false,
            };
            by_path::edit(volume, request)
                .map(drop)
                .map_err(CommandError::failed)
        })
        .await
    }

    async fn unlist(
        self: &Arc<Self>,
        directory: &OrderedDirectory,
    ) -> CommandResult<Vec<MemberInfo>> {
        let lease = directory.lease;
        self.edit_config(move |mut config| {
            if let Some(config) = &mut config {
                config
                    .directories
                    .retain(|(_, directory)| directory.lease != lease);
            }
            Ok(config)
        })
        .await
    }

    /// Ends the ordering of a directory. Returns the members that refuse changes there until the new setting arrives.
    pub(super) async fn end_ordering(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        path: &VolumePath,
    ) -> CommandResult<Vec<MemberInfo>> {
        let directories = self
            .config()
            .map(|config| config.directories_of(volume.name()))
            .unwrap_or_default();
        let Some(directory) = directories
            .into_iter()
            .find(|directory| directory.path == *path)
        else {
            return Err(
                CommandError::failed(format!("/{path} is not an ordered directory"))
                    .hint("list them: cellfs order"),
            );
        };
        if self
            .group
            .read(vec![directory.lease])
            .await
            .map_err(without_majority)?[0]
            .is_some()
        {
            let locks = self
                .list_path_locks(volume.name())
                .await
                .map_err(CommandError::failed)?;
            if let Some(listed) = locks.iter().find(|listed| listed.lease == directory.lease) {
                let lock = &listed.lock;
                return Err(CommandError::failed(format!(
                    "{} holds a git-lfs lock on {}, which would be lost",
                    lock.owner, lock.path
                ))
                .hint("release it with: git lfs unlock"));
            }
            // A program between two transactions holds no lock, but relies on the next lock.
            let reachable = self.group.reachable();
            let mut members = self.writers();
            members.retain(|member| reachable.contains(&member.node));
            self.gather(
                volume,
                &members,
                &BeginRequest::question(volume.name(), path),
            )
            .await?;
            self.apply_config().await?;
            let keeper = self
                .keeper(directory.lease)
                .ok_or_else(|| CommandError::bug("the lease has no keeper"))?;
            keeper.retire().await.map_err(|error| match error.hint {
                Some(_) => error,
                None => {
                    error.hint("end the programs that hold locks there, and run the command again")
                }
            })?;
        }
        self.unlist(&directory).await
    }

    /// Gives all directories to a new group, with the content that the connected members have.
    pub(super) async fn recover(
        self: &Arc<Self>,
        voters: Option<Vec<NodeId>>,
    ) -> CommandResult<()> {
        let old = self
            .config()
            .ok_or_else(|| CommandError::failed("no directory is ordered"))?;
        if let Ok(states) = self.group.read(old.leases()).await
            && states.iter().all(Option::is_some)
        {
            return Err(CommandError::failed(
                "a majority of the voters answers, so there is nothing to recover",
            )
            .hint("to replace a voter: cellfs order --voters NODE,NODE,NODE"));
        }

        let reachable = self.group.reachable();
        let members = self.writers();
        if let Some(absent) = members
            .iter()
            .find(|member| !reachable.contains(&member.node))
        {
            let name = &absent.name;
            let what = if old.voters.contains(&absent.node) {
                format!(
                    "the voter {name} could come back and accept changes behind the new voters' backs"
                )
            } else {
                format!(
                    "{name} is not connected, and may have accepted changes that the other nodes lack"
                )
            };
            let hint = format!(
                "start it; or if it is permanently lost: cellfs node forget {}",
                self.members.argument_for(absent.node)
            );
            return Err(CommandError::failed(what).hint(hint));
        }
        let names = Vec::from_iter(old.directories.iter().map(|(volume, _)| volume.clone()));
        let seats = voters.as_ref().map_or(old.seats, Vec::len);
        let mut new = OrderingConfig::new(voters.unwrap_or_else(|| self.choose_voters(&names)))?;
        new.seats = new.seats.max(seats);
        self.check_voters(&new.voters, &names)?;
        let mut volumes = Vec::new();
        for (name, OrderedDirectory { path, .. }) in old.directories {
            let volume = self.volumes.require(Some(name.clone()))?;
            let question = BeginRequest::question(&name, &path);
            self.gather(&volume, &members, &question).await?;
            new.directories.push((
                name,
                OrderedDirectory {
                    lease: config::new_lease()?,
                    path,
                },
            ));
            volumes.push(volume);
        }

        let stored = new.clone();
        self.edit_config(|_| Ok(Some(stored))).await?;
        for (volume, (_, directory)) in volumes.iter().zip(&new.directories) {
            self.register(volume, &members, new.group, directory)
                .await?;
        }
        Ok(())
    }
}
