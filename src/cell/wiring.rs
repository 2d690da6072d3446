//! Builds the services of this crate, in the order of their dependencies.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use cellfs_base::config::NodeOptions;
use cellfs_base::disk_reserve::DiskReserve;
use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::jobs::Jobs;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::table::CommandTable;
use cellfs_network::peers::{NodeKey, PeerNetwork};
use cellfs_network::request::RequestTable;
use tokio_util::sync::CancellationToken;

use crate::approval::ApprovalService;
use crate::events::EventService;
use crate::inventory::InventoryService;
use crate::limits::LimitService;
use crate::members::MemberService;
use crate::members::state_keys::VERSION_KEY;
use crate::messages::MessageService;
use crate::objects::ObjectService;
use crate::objects::catalog::ObjectCatalog;
use crate::roles::RoleService;
use crate::roles::tags::NodeTags;
use crate::settings::{SettingsService, SettingsStore};
use crate::tokens::{AccessTokens, TokenService};
use crate::upkeep::UpkeepService;
use crate::volumes::awaited::AwaitedVolumes;
use crate::volumes::{MountedFolders, VolumeService, VolumeWiring};
use crate::{events, settings};

/// Builds a service in an `Arc` from clones of handles, and from further fields.
///
/// `cell[members]` names the field `cell.members`, and `[members]` a variable.
#[macro_export]
macro_rules! service {
    ($name:ident $($owner:ident[$($shared:ident),*])* $([$($handle:ident),*])? $(, $($fields:tt)*)?) => {
        ::std::sync::Arc::new($name {
            $($($shared: $owner.$shared.clone(),)*)*
            $($($handle: $handle.clone(),)*)?
            $($($fields)*)?
        })
    };
}

/// What the services get from the start of the node.
pub struct ServiceInputs {
    /// The settings with which the node was started.
    pub options: NodeOptions,
    /// This node's identity.
    pub key: NodeKey,
    /// The id of the cell.
    pub cell: NodeId,
    /// Whether the node was invited as read-only.
    pub is_read_only_member: bool,
    /// The mounted folders.
    pub folders: Arc<dyn MountedFolders>,
    /// The volumes that the previous process had open at a restart.
    pub inherited_volumes: BTreeSet<VolumeName>,
}

cellfs_base::opaque_debug!(ServiceInputs);

/// The state files of these services. They are read first, so that building the services cannot fail.
pub struct CellStateFiles {
    secrets: AccessTokens,
    tags: NodeTags,
    store: SettingsStore,
    catalog: ObjectCatalog,
    awaited: AwaitedVolumes,
}

cellfs_base::opaque_debug!(CellStateFiles);

impl CellStateFiles {
    /// Reads the files in the node's state directory.
    pub fn load(inputs: &ServiceInputs) -> CommandResult<Self> {
        let dir = &inputs.options.state;
        let unreadable = |what, e| CommandError::failed(format!("{what} cannot be read: {e}"));
        Ok(Self {
            secrets: AccessTokens::load_or_create(&dir.join("tokens"))?,
            tags: NodeTags::open(dir.join("tags")).map_err(|e| unreadable("the node's tags", e))?,
            store: SettingsStore::open(dir, inputs.cell)?,
            catalog: ObjectCatalog::open(dir.join("objects"))
                .map_err(|e| unreadable("the catalog of objects", e))?,
            awaited: AwaitedVolumes::load(dir)
                .map_err(|e| unreadable("the list of awaited volumes", e))?,
        })
    }
}

/// The services of this crate.
pub struct CellServices {
    /// The options with which the node has started.
    pub options: Arc<NodeOptions>,
    /// Cancelled when the node stops.
    pub stop: CancellationToken,
    /// The supervisor of the background jobs.
    pub jobs: Jobs,
    /// The mounted folders.
    pub folders: Arc<dyn MountedFolders>,
    /// The members of the cell and the links to them.
    pub members: Arc<MemberService>,
    /// The settings of the whole cell.
    pub settings: Arc<SettingsService>,
    /// What each member is to store.
    pub roles: Arc<RoleService>,
    /// The open volumes.
    pub volumes: Arc<VolumeService>,
    /// The log of events.
    pub events: Arc<EventService>,
    /// The access tokens of clients.
    pub tokens: Arc<TokenService>,
    /// The shared keys and the messages of programs.
    pub messages: Arc<MessageService>,
    /// Runs the command of `--before-accept`.
    pub approval: Arc<ApprovalService>,
    /// Content by id.
    pub objects: Arc<ObjectService>,
    /// The settings of quotas and protection.
    pub limits: Arc<LimitService>,
    /// The kind of each piece of content.
    pub inventory: Arc<InventoryService>,
    upkeep: Arc<UpkeepService>,
}

cellfs_base::opaque_debug!(CellServices);

impl CellServices {
    /// Builds the services, without starting any job.
    pub fn new(
        inputs: ServiceInputs,
        files: CellStateFiles,
        wiring: Weak<dyn VolumeWiring>,
    ) -> Self {
        let CellStateFiles {
            secrets,
            tags,
            store,
            catalog,
            awaited,
        } = files;
        let options = Arc::new(inputs.options);
        let folders = inputs.folders;
        let stop = CancellationToken::new();
        let jobs = Jobs::new(stop.clone());

        let members = Arc::new(MemberService::new(
            options.clone(),
            stop.clone(),
            inputs.key,
            inputs.is_read_only_member,
        ));
        let settings = service!(SettingsService[members], store);
        let roles = service!(RoleService [
            options, members, settings
        ], tags, is_handing_over: false.into(), searched_departures: None.into());
        let reserve = Arc::new(DiskReserve::new(
            &options.state,
            options.state.join(cellfs_volume::large::content_dir::LINK),
            options.share.disk_reserve,
        ));
        let volumes = service!(VolumeService [
            options, members, settings, roles, reserve
        ], awaited, wiring, state: Default::default());
        let events = service!(EventService [
            options, stop, members, volumes
        ], state: Default::default());
        let tokens = service!(TokenService [options, members, settings, volumes], secrets);
        let messages = service!(MessageService [
            options, stop, members, events
        ], state: Default::default());
        let approval = service!(ApprovalService [options, members]);
        let objects = service!(ObjectService [
            members, volumes
        ], catalog, sync: Default::default());
        let limits = service!(LimitService [settings, volumes, objects]);
        let inventory = service!(InventoryService [
            settings, objects
        ], state: Default::default());

        let upkeep = service!(UpkeepService [volumes, inventory]);

        Self {
            options,
            stop,
            jobs,
            folders,
            members,
            settings,
            roles,
            volumes,
            events,
            tokens,
            messages,
            approval,
            objects,
            limits,
            inventory,
            upkeep,
        }
    }

    /// Adds the handlers of the members' requests.
    pub fn serve_requests(&self, table: &mut RequestTable) {
        self.settings.serve_requests(table);
        self.volumes.serve_requests(table);
        self.messages.serve_requests(table);
        self.objects.serve_requests(table);
    }

    /// Adds the handlers of the commands.
    pub fn serve_commands(&self, table: &mut CommandTable) {
        self.members.serve_commands(table);
        self.volumes.serve_commands(table);
        self.events.serve_commands(table);
        self.tokens.serve_commands(table);
        self.messages.serve_commands(table);
        self.objects.serve_commands(table);
        self.limits.serve_commands(table);
    }

    /// Starts the jobs that need the peer network, and publishes this node's entries in the gossip.
    pub fn start(&self, peers: &PeerNetwork) -> CommandResult<()> {
        self.jobs
            .spawn_for("settings", &self.settings, settings::run);
        self.jobs
            .spawn_for("void-settings", &self.settings, settings::drop_void_entries);
        self.jobs.spawn_for(
            "late-tickets",
            &self.members,
            crate::members::tickets::revoke_late_tickets,
        );
        peers.set_state(VERSION_KEY, env!("CARGO_PKG_VERSION"))?;
        self.messages.publish_entries(peers);
        self.jobs.spawn_for("events", &self.events, events::run);
        self.jobs
            .spawn_for("upkeep", &self.upkeep, UpkeepService::run);
        Ok(())
    }
}
