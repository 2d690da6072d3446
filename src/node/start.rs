//! Startup and shutdown of a node.

use std::os::unix::process::CommandExt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cellfs_backups::former_copies::{describe_former_copies, set_volumes_aside};
use cellfs_backups::refuse_start_in_backup;
use cellfs_backups::rescue::prepare_restored_copy;
use cellfs_base::config::KeepPolicy;
use cellfs_base::config::NodeOptions;
use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_base::thread_panics;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::volumes::MountedFolders as _;
use cellfs_cell::volumes::content_disk::ContentDisk;
use cellfs_control::failure::{CommandError, CommandExitCode, CommandResult};
use cellfs_control::lock::StateLock;
use cellfs_control::readiness::ReadinessReporter;
use cellfs_control::server::ControlServer;
use cellfs_interfaces::api::ApiGateway;
use cellfs_interfaces::fuse::folders::FolderTable;
use cellfs_interfaces::git::{GitBackend, GitGateway};
use cellfs_interfaces::http;
use cellfs_interfaces::http::HttpSite;
use cellfs_interfaces::lfs::{LfsBackend, LfsGateway};
use cellfs_interfaces::ssh::{SshGateway, SshListeners};
use cellfs_interfaces::web::WebGateway;
use cellfs_network::peers::{MemberRole, NodeKey, PeerConfig, PeerNetwork};
use cellfs_ordering::IdleLeases;
use cellfs_retention::clocks::SaveOccasion;
use cellfs_wiring::{ServiceInputs, Services};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::handlers::{NodeHandlers, command_table};
use super::http_port::HttpPort;
use super::join::MembershipOrigin;
use super::restart::InheritedState;
use super::{NodeInner, VolumeName, restart, state_check};
use crate::migrate;

/// How long a newly joined node waits for the initial sync before reporting readiness.
const FIRST_SYNC_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the start waits for the other volumes to be opened.
const OTHER_VOLUMES_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a connection that a member has accepted may take to become a link.
const LINK_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for notifying peers of a restart.
const GOODBYE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the process waits for the client of `node restart`, `node stop` or `node leave`.
const FINAL_ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for unmounting and committing at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Gets the services of a node that has started.
pub type StartObserver<'a> = &'a dyn Fn(&Arc<Services>);

/// Runs a node until shutdown.
///
/// # Errors
/// Fails if the node cannot start. The error is also reported through `readiness`.
pub fn run(options: NodeOptions, readiness: ReadinessReporter) -> CommandResult<()> {
    run_observed(options, readiness, &|_| {})
}

/// Like [`run`], and shows the services to `on_start` once the node is ready. The simulation has no
/// mounts, and reaches the volumes in this way.
///
/// # Errors
/// See [`run`].
pub fn run_observed(
    options: NodeOptions,
    readiness: ReadinessReporter,
    on_start: StartObserver<'_>,
) -> CommandResult<()> {
    let done = run_inner(options, &readiness, on_start);
    if let Err(f) = &done
        && !readiness.is_reported()
    {
        readiness.failed(f.clone());
    }
    done
}

fn run_inner(
    options: NodeOptions,
    readiness: &ReadinessReporter,
    on_start: StartObserver<'_>,
) -> CommandResult<()> {
    thread_panics::watch();
    cellfs_base::sys::limit_free_memory();
    cellfs_base::memory_budget::set(options.memory_budget);
    let state = options.state.clone();
    refuse_start_in_backup(&state)?;
    migrate::refuse_later_release(&state)?;
    let last_run = state_check::LastRun::read(&state);
    let lock = StateLock::acquire(&state)?;
    migrate::convert_state(&state)?;
    state_check::check_at_start(&state, last_run)?;
    let mut options = options;
    let inherited = InheritedState::read(&mut options);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .max_blocking_threads(blocking_threads_max())
        .enable_all()
        .thread_name(thread_panics::RUNTIME_THREAD)
        .build()
        .map_err(CommandError::bug)?;
    let done = runtime.block_on(serve(
        options.clone(),
        inherited,
        readiness,
        &lock,
        on_start,
    ));
    runtime.shutdown_timeout(Duration::from_secs(2));
    let former_copies = done.inspect_err(|failure| state_check::record_failure(&state, failure))?;
    if former_copies.is_empty() {
        state_check::record_stop(&state);
        return Ok(());
    }

    set_volumes_aside(&state, &former_copies)?;
    state_check::record_stop(&state);
    // Only a new program releases the sockets. It inherits the line to the command that waits for the start.
    let error = crate::cli::repeat_start(&std::env::current_exe()?, &options).exec();
    Err(CommandError::failed(format!(
        "the node has joined, and cannot start again: {error}"
    ))
    .hint("repeat the command"))
}

/// Runs the node until it stops. A node that has just joined a rescued cell stops at once if it has volumes that would
/// undo the rescue, and returns their ids.
async fn serve(
    mut options: NodeOptions,
    inherited: InheritedState,
    readiness: &ReadinessReporter,
    lock: &StateLock,
    on_start: StartObserver<'_>,
) -> CommandResult<Vec<VolumeName>> {
    let mut key = NodeKey::load_or_create(&options.state.join("node.key"))?;
    super::late_address::await_listen_addresses(&options, readiness).await;
    let port = HttpPort::bind(&options).await?;
    use_content_disk(&mut options, key.node(), readiness)?;
    // With port 0, peers use the UDP port of the number that TCP got.
    let bound = port.listener.local_addr().map_err(CommandError::bug)?;
    options.listen.set_port(bound.port());
    // `cellfs node restart` repeats the arguments of the start.
    if options.takes_new_identity && !cellfs_control::restart::takes_over() {
        key = super::new_identity::replace_key(&options, readiness).await?;
    }
    let ssh = SshListeners::bind(&options.ssh, &key).await?;
    options.ssh.listen = ssh.address();
    let mut config = peer_config(&options, &key);
    config.is_paused = cellfs_replication::traffic::was_paused(&options.state);
    let (cell, mut origin) = super::join::load_or_join_cell(&options, &config, readiness).await?;
    config.is_named_cell = cellfs_base::named_cells::is_named(&options.state);
    prepare_restored_copy(&options.state, origin == MembershipOrigin::Joined)?;
    let is_read_only_member = cell.role() == MemberRole::Reader;
    options.read_only |= is_read_only_member;
    let folders = Arc::new(FolderTable::new(&options.state));
    let (services, queues) = Services::open(ServiceInputs {
        options,
        key,
        cell: cell.id(),
        is_read_only_member,
        folders: folders.clone(),
        inherited_volumes: inherited.volumes,
    })?;
    config.jobs = services.cell.jobs.clone();
    let node = Arc::new(NodeInner {
        services,
        folders,
        inherited: Mutex::new(inherited.mounts),
        pending_restart: Mutex::default(),
        changing_cell: tokio::sync::Mutex::default(),
        startup: CancellationToken::new(),
        final_answers: TaskTracker::new(),
    });
    let handler = Arc::new(node.request_table());
    let (peers, events) = PeerNetwork::start(config, cell, handler).await?;
    let transfers = node.services.connect(peers.clone(), events, queues)?;
    // Install the signal handlers before reporting readiness or mounting, so a signal cannot leave
    // a dead mount.
    let signals = ShutdownSignals::catch()?;
    let run = async {
        if node.rescue.is_due() {
            // The policy of a new cell would begin to delete the history that was just brought back.
            origin = MembershipOrigin::Loaded;
            node.rescue.found_cell(readiness).await?;
        }
        let former_copies = find_former_copies(&node, origin).await?;
        if !former_copies.is_empty() {
            return Ok(former_copies);
        }
        for line in describe_former_copies(&node.cell.options.state) {
            readiness.note(line);
        }

        start_services(&node, lock, port, ssh, origin, readiness).await?;
        node.startup.cancel();
        on_start(&node.services);
        signals.wait(&node).await;
        restart_if_requested(&node, &peers).await?;
        Ok(Vec::new())
    };
    let result: CommandResult<Vec<VolumeName>> = run.await;
    tokio::join!(drain(&node, &peers), wait_for_final_answers(&node));
    if let Err(e) = transfers.await {
        tracing::error!(error = %e, "the transfer task failed");
    }

    let is_refused = result
        .as_ref()
        .is_err_and(|error| error.code == CommandExitCode::Refused);
    if is_refused
        && origin == MembershipOrigin::SelfAdmitted
        && node.cell.members.others().is_empty()
    {
        // The next start, with the right secret, must not find the membership of the wrong one.
        std::fs::remove_dir_all(node.cell.options.state.join("cell"))?;
    }
    result
}

/// Lists the volumes that a node must set aside if it has just joined a rescued cell.
async fn find_former_copies(
    node: &NodeInner,
    origin: MembershipOrigin,
) -> CommandResult<Vec<VolumeName>> {
    let is_new = matches!(
        origin,
        MembershipOrigin::Joined | MembershipOrigin::SelfAdmitted
    );
    // After a restart in place, programs are using the volumes.
    if !is_new || cellfs_control::restart::takes_over() {
        return Ok(Vec::new());
    }
    let members = &node.cell.members;
    let connect = async {
        if origin == MembershipOrigin::Joined {
            return true;
        }
        let _reported_by_the_later_attempt = members.reconnect(&node.cell.options.join).await;
        let link = members.until(|| members.has_connected_peers());
        tokio::time::timeout(LINK_TIMEOUT, link).await.is_ok()
    };
    node.rescue.find_former_copies(connect).await
}

/// Returns how the node meets other nodes. `options.listen` must have the bound port.
pub(super) fn peer_config(options: &NodeOptions, key: &NodeKey) -> PeerConfig {
    let state = options.state.clone();
    let mut config = PeerConfig::new(key.clone(), state, options.listen, &options.name);
    config.rate_limits = options.rate_limits;
    config.reach = options.reach.clone();
    for addr in &mut config.reach.advertise {
        if addr.port() == 0 {
            addr.set_port(options.listen.port());
        }
    }
    config
}

/// Applies `--content-dir`. Without its disk, a node must not fill the other one.
fn use_content_disk(
    options: &mut NodeOptions,
    node: NodeId,
    readiness: &ReadinessReporter,
) -> CommandResult<()> {
    let disk = ContentDisk(&options.state);
    let flag = options.content_dir.as_deref();
    if !cellfs_control::restart::takes_over() {
        disk.prepare(flag, node, &|text| readiness.note(text))?;
    } else if flag.is_some() && disk.status().is_none() {
        readiness.note("--content-dir applies once the node is stopped and started again");
    }
    if let Some(why) = disk.status().and_then(|status| status.describe_absence()) {
        tracing::error!("{why}");
        readiness.note(why);
        options.keep = KeepPolicy::None;
    }
    Ok(())
}

/// Applies `--join` on a node that was a member before this start.
async fn reconnect_at_start(node: &NodeInner, readiness: &ReadinessReporter) -> CommandResult<()> {
    match node.cell.members.reconnect(&node.cell.options.join).await {
        Ok(notes) => notes.into_iter().for_each(|note| readiness.note(note)),
        // After `cellfs node restart` programs are using the folders, so the node must keep running.
        Err(failure) if cellfs_control::restart::takes_over() => readiness.note(failure.what),
        Err(failure) => return Err(failure),
    }
    Ok(())
}

/// Opens the volumes, starts the servers, mounts the folder, and reports that the node is ready.
async fn start_services(
    node: &Arc<NodeInner>,
    lock: &StateLock,
    port: HttpPort,
    ssh: SshListeners,
    origin: MembershipOrigin,
    readiness: &ReadinessReporter,
) -> CommandResult<()> {
    let dir = node.cell.options.dir.clone();
    let volume = node.cell.options.volume.clone();
    node.history.clear_scratch();
    let first_volume = match origin {
        MembershipOrigin::Founded => Some(volume.clone()),
        // The cell may be old, and then no other volume may begin to lose old versions.
        MembershipOrigin::SelfAdmitted => cellfs_base::config::VOLUME.parse().ok(),
        MembershipOrigin::Loaded | MembershipOrigin::Joined => None,
    };
    if let Some(first_volume) = first_volume
        && let Err(failure) = node
            .cell
            .inventory
            .store_default_policy(&first_volume)
            .await
    {
        readiness.note(format!("old versions are kept forever: {}", failure.what));
    }
    if origin == MembershipOrigin::Joined && volume.as_str() != cellfs_base::config::VOLUME {
        // Only the settings tell that a name is a volume's new one, or that of a removed volume.
        node.cell.settings.await_arrival(FIRST_SYNC_TIMEOUT).await;
    }

    let volume = open_all(node).await?;
    // After `cellfs node restart` programs are waiting for their folders.
    if !cellfs_control::restart::takes_over() {
        node.content.scrub.await_damaged_volumes().await;
    }
    // Take over inherited mounts early, because applications are blocked on the mounts.
    node.blocking(|n| {
        n.take_over_mounts();
        Ok(())
    })
    .await?;
    for v in node.cell.volumes.all() {
        if v.is_waiting_for_space() {
            readiness.note(format!(
                "volume {}: the disk is full: reads work, but nothing is written until there is \
                 room",
                v.name()
            ));
        }
    }

    let exe = std::env::current_exe().map_err(CommandError::bug)?;
    let repositories = Arc::new(GitBackend {
        tokens: node.cell.tokens.clone(),
        members: node.cell.members.clone(),
        volumes: node.cell.volumes.clone(),
        approval: node.cell.approval.clone(),
        levels: node.replicas.levels.clone(),
    });
    let large_files = Arc::new(LfsBackend {
        tokens: node.cell.tokens.clone(),
        members: node.cell.members.clone(),
        volumes: node.cell.volumes.clone(),
        objects: node.cell.objects.clone(),
        ordering: node.ordering.clone(),
    });
    let git = GitGateway::open(
        repositories,
        &node.cell.options.state.join("git-door"),
        &exe,
    )
    .map_err(|e| CommandError::failed(format!("cannot start the git gateway: {e}")))?;
    let lfs = Arc::new(LfsGateway::new(Arc::new(git), large_files));
    let api = ApiGateway::start(lfs, node);
    let web = WebGateway::start(api, node, command_table(node));
    let table = web.commands.clone();
    node.start_volume_jobs();
    // After `cellfs node restart` the node has missed nothing, and programs are using the folders.
    let was_off = origin != MembershipOrigin::Joined && !cellfs_control::restart::takes_over();
    if was_off && node.cell.options.join.is_empty() {
        node.retention.tracker.catch_up_on_purges(readiness).await;
    }

    let site = HttpSite {
        endpoints: Arc::new(NodeHandlers(node.clone())),
        gateway: Arc::new(web),
        bulk_connections: Some(Arc::new(NodeHandlers(node.clone()))),
        tls: port
            .tls
            .as_ref()
            .map(|tls| tls.server_config())
            .transpose()?,
        plain_http: node.cell.options.plain_http,
        proxy: node.cell.options.proxy.clone(),
    };
    if let Some(certificate) = port.tls {
        certificate.start_reloading(&node.cell.jobs, node.health.certificate.clone());
    }
    ssh.serve(SshGateway::new(node, site.clone()), &node.cell.jobs);
    serve_http(node, port.listener, site);
    node.start_mirrors();
    state_check::watch_files(&node.cell.jobs, &node.cell.options.state, &node.folders);
    let control = ControlServer::bind(lock)
        .map_err(|e| CommandError::failed(format!("control socket: {e}")))?;
    let control = Arc::new(control);
    let stop = node.cell.stop.clone();
    node.cell.jobs.spawn("control", move || {
        control.clone().run(table.clone(), stop.clone())
    });
    if origin == MembershipOrigin::Joined {
        node.cell.members.follow_join_targets()?;
        node.replicas.receipt.start(&node.cell.jobs).await;
        first_sync(node, &volume, readiness).await;
        if let Err(failure) = node.content.placement.end_former_drain().await {
            readiness.note(format!("this node still drains: {}", failure.what));
        }
    } else {
        reconnect_at_start(node, readiness).await?;
        node.replicas.receipt.start(&node.cell.jobs).await;
        if was_off && !node.cell.options.join.is_empty() {
            node.retention.tracker.catch_up_on_purges(readiness).await;
        }
        // After it has set a volume aside, a node repeats its join as a member.
        let repeats_join =
            was_off && !node.cell.options.join.is_empty() && node.cell.volumes.is_awaited(&volume);
        if (origin == MembershipOrigin::SelfAdmitted || repeats_join)
            && dir.is_some()
            && node.cell.members.has_connected_peers()
        {
            first_sync(node, &volume, readiness).await;
        }
    }
    node.checkout.start(&node.cell.jobs).await?;
    if let Some(dir) = dir.clone() {
        let v = volume.clone();
        node.blocking(move |n| n.mount(&dir, &v, n.cell.options.mount))
            .await?;
    }

    if let Some(warning) = node.cell.volumes.describe_awaited(&volume) {
        readiness.note(warning);
    }

    let name = &node.cell.options.name;
    let listen = node.cell.options.listen;
    tracing::info!(name, %listen, version = env!("CARGO_PKG_VERSION"), "the node has started");
    readiness.ready(node.ready_info(dir, &volume));
    Ok(())
}

/// Serves the TCP port as a job.
fn serve_http(node: &NodeInner, listener: tokio::net::TcpListener, site: HttpSite) {
    let mut listener = Some(listener);
    let address = node.cell.options.listen;
    let stop = node.cell.stop.clone();
    node.cell.jobs.spawn("http", move || {
        let listener = listener.take();
        let site = site.clone();
        let stop = stop.clone();
        async move {
            let listener = match listener {
                Some(listener) => listener,
                // The panic of the last run has closed the port. A further panic repeats the attempt.
                None => http::bind(address)
                    .await
                    .expect("the TCP port is still free"),
            };
            http::serve(listener, site, stop).await;
        }
    });
}

/// Executes a prepared restart. Returns if no restart is pending or `exec` fails.
async fn restart_if_requested(
    node: &Arc<NodeInner>,
    peers: &Arc<PeerNetwork>,
) -> CommandResult<()> {
    if lock(&node.pending_restart).is_none() {
        return Ok(());
    }
    wait_for_final_answers(node).await;
    // Notified peers reconnect immediately.
    let notified = tokio::time::timeout(GOODBYE_TIMEOUT, peers.shutdown()).await;
    if notified.is_err() {
        tracing::debug!("timed out notifying peers");
    }
    match lock(&node.pending_restart).take() {
        Some(next) => Err(restart::exec_successor(&next, &node.cell.options)),
        None => Ok(()),
    }
}

/// Waits until the commands that end the process are answered, so that none reports a failure.
async fn wait_for_final_answers(node: &NodeInner) {
    node.final_answers.close();
    let sent = tokio::time::timeout(FINAL_ANSWER_TIMEOUT, node.final_answers.wait()).await;
    if sent.is_err() {
        tracing::warn!("the node ends before it has answered every command");
    }
}

/// Opens the volumes on disk and the volume to mount. Returns the id of the latter.
async fn open_all(node: &Arc<NodeInner>) -> CommandResult<VolumeName> {
    let dir = node.cell.volumes.dir();
    cellfs_base::durable::create_dirs(&dir)?;
    let mut names = vec![node.cell.volumes.start_id()];
    for e in std::fs::read_dir(&dir)? {
        let name = e?.file_name();
        if let Some(n) = name.to_str().and_then(|n| n.parse::<VolumeName>().ok()) {
            names.push(n);
        }
    }
    for name in names {
        // `cellfs status` reports a volume that does not open. Only mounting that volume fails.
        if let Err(failure) = node
            .blocking(move |n| n.cell.volumes.open_or_create(&name))
            .await
        {
            tracing::error!("{}", failure.what);
        }
    }
    Ok(node.cell.volumes.start_id())
}

/// Waits for the initial sync, so the folder is not empty when mounted.
async fn first_sync(node: &Arc<NodeInner>, volume: &VolumeName, readiness: &ReadinessReporter) {
    let began = Instant::now();
    let is_awaited = || node.cell.volumes.is_awaited(volume);
    while began.elapsed() < FIRST_SYNC_TIMEOUT && !node.cell.stop.is_cancelled() {
        let replication = &node.replicas.replication;
        // The next command may list the volumes, to choose among them.
        let knows_volumes =
            !replication.lacks_gossiped_volume() || began.elapsed() > OTHER_VOLUMES_TIMEOUT;
        if !is_awaited() && replication.behind(volume) == 0 && knows_volumes {
            return;
        }
        let fetch = node.replicas.replication.fetches().get(volume).cloned();
        readiness.sync(fetch.map(|f| f.progress()).unwrap_or_default());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    // A volume that has not arrived at all gets a warning of its own.
    if !node.cell.stop.is_cancelled() && !is_awaited() {
        readiness.note(format!(
            "the initial sync is incomplete after {} s and continues in the background: cellfs \
             status",
            FIRST_SYNC_TIMEOUT.as_secs()
        ));
    }
}

struct ShutdownSignals {
    term: Signal,
    int: Signal,
}

impl ShutdownSignals {
    fn catch() -> CommandResult<Self> {
        Ok(Self {
            term: signal(SignalKind::terminate()).map_err(CommandError::bug)?,
            int: signal(SignalKind::interrupt()).map_err(CommandError::bug)?,
        })
    }

    async fn wait(mut self, node: &NodeInner) {
        tokio::select! {
            _ = self.term.recv() => tracing::info!("received SIGTERM"),
            _ = self.int.recv() => tracing::info!("interrupted"),
            () = node.cell.stop.cancelled() => return tracing::info!("shutdown requested"),
        }
        node.replicas.leaders.step_down().await;
    }
}

/// Detaches mounts, commits journals and notifies peers.
async fn drain(node: &Arc<NodeInner>, peers: &Arc<PeerNetwork>) {
    let unmounted = node.blocking(|n| {
        n.folders.unmount_all();
        Ok(())
    });
    let _the_commits_matter_more = tokio::time::timeout(DRAIN_TIMEOUT, unmounted).await;
    node.ordering.step_down_or_warn(IdleLeases::Release).await;
    let work = node.blocking(|n| {
        for v in n.cell.volumes.all() {
            if let Err(e) = v.stop() {
                tracing::error!(volume = %v.name(), error = %e, "cannot commit pending writes; they remain in the journal");
            }
        }
        n.retention.presence.save_retention_ledger();
        n.retention.clocks.save_times(SaveOccasion::Shutdown);
        Ok(())
    });
    if tokio::time::timeout(DRAIN_TIMEOUT, work).await.is_err() {
        tracing::error!("draining took too long; uncommitted writes remain in the journal");
    }
    // Give the last announcements time to leave before closing connections.
    tokio::time::sleep(Duration::from_millis(200)).await;
    node.cell.stop.cancel();

    peers.shutdown().await;
}

/// Returns the most blocking threads. Each has a stack of 2 MiB, and a burst of requests starts more threads than run at
/// once. The least number leaves some beside those that slow uploads and archives can hold.
fn blocking_threads_max() -> usize {
    let affordable = cellfs_base::memory::total_bytes() / (6 << 20);
    usize::try_from(affordable).map_or(512, |count| count.clamp(96, 512))
}
