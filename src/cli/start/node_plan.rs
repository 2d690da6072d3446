//! Finds the node of a `mount` or `serve`, and asks before that node takes its files into another cell.

use std::path::Path;

use cellfs_base::config::paths::default_state;
use cellfs_base::config::{ConfigLayer, NodeOptions};
use cellfs_base::named_cells::{self, DEFAULT_CELL};
use cellfs_cell::members::explain_withheld_join;
use cellfs_cell::members::join_target::JoinTarget;
use cellfs_cell::members::standing::{NodeStanding, identify_hosts, list_used_volumes};
use cellfs_control::failure::{CommandError, CommandResult};

use crate::cli::cells::start_choice::{
    ChoiceOrigin, JoinGoal, LocalNode, StartChoice, StartRequest, choose_start,
};
use crate::cli::cells::{LocalCell, folders, new_cell};
use crate::cli::config::stored::StoredSettings;
use crate::cli::configuration::{NodeArgs, to_usage_error};
use crate::cli::mount_point::is_cellfs_mount;
use crate::cli::output::{can_ask, confirm, print_note};
use crate::cli::paths::quoted;

/// The node that a command starts or uses.
#[derive(Debug, Default)]
pub(super) struct NodePlan {
    /// The named cell, if the command line does not have it already.
    pub(super) cell: Option<String>,
    pub(super) may_change_cell: bool,
    /// Whether the node starts in its own cell, because nobody can agree to the move.
    pub(super) withholds_join: bool,
}

fn inspect(state: &Path) -> LocalNode {
    LocalNode {
        state: state.to_owned(),
        standing: NodeStanding::read(state),
        is_default: state == default_state(),
    }
}

/// Returns the options that say what to join, from the given settings alone.
fn parse_joining(source: &ConfigLayer) -> CommandResult<NodeOptions> {
    let layer = ConfigLayer {
        state: source.state.clone(),
        join: source.join.clone(),
        token: source.token.clone(),
        tcp_proxy: source.tcp_proxy.clone(),
        ..ConfigLayer::default()
    };
    layer.options(None).map_err(to_usage_error)
}

/// Finds out where `--join` leads. It asks hosts only if `is_open`, which says that their answer can matter.
fn find_goal(source: &ConfigLayer, is_open: bool) -> CommandResult<JoinGoal> {
    let options = parse_joining(source)?;
    let tickets = JoinTarget::list_tickets(&options);
    if let Some(first) = tickets.first() {
        if tickets.iter().any(|ticket| ticket.cell != first.cell) {
            return Err(CommandError::usage("the tickets are for different cells")
                .hint("join one cell at a time"));
        }
        return Ok(JoinGoal::Ticket {
            cell: first.cell,
            is_named: tickets.iter().any(|ticket| ticket.is_of_named_cell),
        });
    }

    let (targets, _reported_by_the_start) = JoinTarget::parse_all(&options.join);
    let hosts = Vec::from_iter(targets.into_iter().filter_map(|target| match target {
        JoinTarget::Host(host) => Some(host),
        JoinTarget::Ticket(_) => None,
    }));
    if hosts.is_empty() || has_secret(source) || !is_open {
        return Ok(JoinGoal::Nowhere);
    }
    let found = identify_hosts(&hosts, options.reach.tcp_proxy.as_ref())?;
    Ok(JoinGoal::Hosts(found))
}

fn has_secret(source: &ConfigLayer) -> bool {
    let has_text = source
        .secret
        .as_ref()
        .is_some_and(|text| !text.0.is_empty());
    let file = source.secret_file.as_ref();
    has_text || file.is_some_and(|file| !file.as_os_str().is_empty())
}

/// Returns the cell that has a folder on exactly this directory.
fn find_owner(dir: Option<&Path>) -> CommandResult<Option<LocalCell>> {
    let Some(dir) = dir else { return Ok(None) };
    if folders::is_made_anew(dir)? {
        return Ok(None);
    }
    let folder = folders::find_enclosing(dir)?;
    Ok(folder
        .filter(|folder| folder.dir == dir)
        .and_then(|folder| folder.cell))
}

/// Chooses the node for a folder on the canonical path `dir`, or for no folder. A service starts even if it may not join.
pub(super) fn plan_node(
    args: &NodeArgs,
    dir: Option<&Path>,
    is_service: bool,
) -> CommandResult<NodePlan> {
    let mut source = args.read_sources(&[])?;
    let is_explicit = source.state.is_some();
    let is_by_state = is_explicit && args.state.cell.is_none();
    let owner = if is_by_state { None } else { find_owner(dir)? };
    let mut state = if is_explicit {
        Some(parse_joining(&source)?.state)
    } else {
        owner.as_ref().map(|cell| cell.state.clone())
    };

    // A directory that was removed and is made again is a new one.
    let is_own_folder = dir.is_some_and(|dir| is_cellfs_mount(dir) || dir.exists())
        && owner.is_some_and(|cell| Some(&cell.state) == state.as_ref());
    let mut origin = if is_by_state || is_own_folder || dir.is_none() {
        ChoiceOrigin::Naming
    } else {
        ChoiceOrigin::CellFlag
    };
    if source.join.is_none() {
        // A stored `join` belongs to one node, and so names it.
        let state = state.get_or_insert_with(default_state);
        source = source.over(&StoredSettings::of(state).read().map_err(to_usage_error)?);
        origin = ChoiceOrigin::Naming;
    } else if !is_explicit && !is_own_folder {
        state = None;
    }
    if source.join.is_none() {
        // A member ignores `--discover`. Any other node takes its files into the cell that it finds.
        if let Some(node) = state
            .as_deref()
            .filter(|_| source.discover == Some(true))
            .map(inspect)
            && !node.is_member()
            && node.standing != NodeStanding::Unreadable
            && !args.bring_files
        {
            confirm_move(&node.state)?;
        }
        return Ok(plan_use(state.as_deref(), is_explicit));
    }

    let chosen = state.as_deref().map(inspect);
    let default = inspect(&default_state());
    let mut named = Vec::new();
    if chosen.is_none() {
        let cells = LocalCell::list()
            .into_iter()
            .filter(|cell| !cell.is_default());
        named.extend(cells.map(|cell| inspect(&cell.state)));
    }
    let is_open = match &chosen {
        Some(node) => node.standing != NodeStanding::Unused && !node.has_company(),
        None => default.standing != NodeStanding::Unused || !named.is_empty(),
    };
    let request = StartRequest {
        chosen: chosen.map(|node| (node, origin)),
        has_folder: dir.is_some(),
        goal: find_goal(&source, is_open)?,
    };
    match choose_start(request, default, named) {
        StartChoice::Use(node) => Ok(plan_use(Some(&node.state), is_explicit)),
        StartChoice::Move(node) => {
            let mut plan = plan_use(Some(&node.state), is_explicit);
            // Only a member has a cell to stay in.
            let can_stay = is_service && node.is_member() && !args.new_identity;
            if args.bring_files {
                plan.may_change_cell = true;
            } else if can_stay && !can_ask() && !list_used_volumes(&node.state).is_empty() {
                print_note(format!("Warning: {}", explain_withheld_join(&node.state)));
                plan.withholds_join = true;
            } else {
                confirm_move(&node.state)?;
                plan.may_change_cell = true;
            }
            Ok(plan)
        }
        StartChoice::NewCell => Ok(plan_use(Some(&new_cell::choose_name(dir).state), false)),
        StartChoice::RefuseAsDefault => Err(CommandError::usage(
            "the ticket is for a named cell, which cannot become the default cell of this machine",
        )
        .hint("leave out --state, --cell and CELLFS_STATE")),
        StartChoice::RefuseOtherCell(node) => Err(describe_other_cell(&node.state)),
    }
}

fn plan_use(state: Option<&Path>, is_explicit: bool) -> NodePlan {
    let name = state
        .and_then(named_cells::name_of)
        .filter(|_| !is_explicit);
    NodePlan {
        cell: name.map(str::to_owned),
        ..NodePlan::default()
    }
}

fn describe_other_cell(state: &Path) -> CommandError {
    let node = match LocalCell::with_state(state) {
        Some(cell) => format!("the cell {} of this machine", cell.name),
        None => format!("the node in {}", quoted(state)),
    };
    let what = format!("this command is for {node}, but --join leads to another cell");
    CommandError::failed(what).hint(if std::env::var_os("CELLFS_STATE").is_some() {
        "each cell needs a node of its own: unset CELLFS_STATE, or in a container start a second one"
    } else {
        "mount a new directory without --state and --cell; the other cell then gets a node of its own"
    })
}

/// Lists what a lone node would bring into the other cell, and fails unless that is nothing or the user agrees.
fn confirm_move(state: &Path) -> CommandResult<()> {
    let volumes = list_used_volumes(state);
    if volumes.is_empty() {
        return Ok(());
    }

    let known = folders::read_known(state)?;
    print_note("This node would move into the other cell. Every machine there would get:");
    for volume in &volumes {
        let own = known
            .iter()
            .filter(|folder| folder.volume.as_str() == volume);
        let dirs = Vec::from_iter(own.map(|folder| quoted(folder.dir())));
        let place = if dirs.is_empty() {
            String::new()
        } else {
            format!(" in {}", dirs.join(", "))
        };
        print_note(format!(
            "- the volume {volume}{place}, with all its files, its history and its deleted files"
        ));
    }
    if !can_ask() {
        let what =
            "the node has not joined, because there is no terminal to ask on; the ticket is unused";
        return Err(CommandError::usage(what).hint(
            "to send all this to the other cell, add --bring-files. To keep it apart, mount a new directory without --state and --cell",
        ));
    }
    if confirm("Send all this to the other cell?") {
        return Ok(());
    }
    Err(CommandError::failed("the node stays in its cell, and the ticket is unused").hint(
        "to get the other cell beside this one, mount a new directory without --state and --cell",
    ))
}

/// Checks the settings of a named cell, and gives it a port. Says so if the cell is new.
pub(super) fn prepare_named_cell(args: &NodeArgs, options: &NodeOptions) -> CommandResult<()> {
    let Some(name) = named_cells::name_of(&options.state).filter(|name| *name != DEFAULT_CELL)
    else {
        return Ok(());
    };
    if options.secret.is_some() || options.reach.is_discoverable {
        return Err(
            CommandError::usage(format!("the cell {name} admits machines only by ticket"))
                .hint("leave out --secret, --secret-file and --discoverable"),
        );
    }
    let is_new = !options.state.join("cell").exists();
    let is_beside_state = std::env::var_os("CELLFS_STATE").is_some() && args.state.cell.is_some();
    if is_new && is_beside_state {
        let what = "CELLFS_STATE is set, so a named cell would keep its files where you may not expect them";
        return Err(CommandError::usage(what).hint(
            "unset the variable; in a container, start a second container for the other cell",
        ));
    }

    new_cell::keep_address(&options.state, args.read_sources(&[])?.listen.as_deref())?;
    if is_new {
        print_note(format!(
            "Making the cell {name}, which is separate from this machine's other folders."
        ));
        crate::cli::service::note_if_only_default_starts(&options.state);
    }
    Ok(())
}
