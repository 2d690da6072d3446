//! Serves `cellfs volume convert`, and the rule of `cellfs volume create --media`.
//!
//! Invariant: all refusals come before the first commit. Each commit converts whole files, so a repeated command goes on
//! where the last one has ended. Threads: the runtime, with disk access on blocking threads.

use std::sync::Arc;
use std::time::Duration;

use cellfs_base::consistency::ConsistencyLevel;
use cellfs_base::disk_space;
use cellfs_base::path::VolumePath;
use cellfs_base::readable::format_bytes;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::members::MemberService;
use cellfs_cell::volumes::VolumeService;
use cellfs_cell::volumes::commands::PathRequest;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::table::{CommandTable, ProgressSender};
use cellfs_control::{Command, WithProgress};
use cellfs_mirrors::MirrorService;
use cellfs_network::peers::MemberState;
use cellfs_replication::levels::LevelService;
use cellfs_volume::Volume;
use cellfs_volume::conversion::{ConvertibleFile, MediaRuleError, count_batch};
use cellfs_volume::fs::history_tip;
pub use cellfs_volume::rules::media::MEDIA_THRESHOLD_BYTES;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// How long the command waits for the commits of the other members.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
const FORCE_HINT: &str = "try again when they are back, or add --force: the files that they have added or changed \
                          meanwhile then stay as they are, until the next conversion";

/// How far a [`ConvertCommand`] goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ConversionExtent {
    /// Changes nothing.
    DryRun,
    /// Writes the rule, and converts no file.
    RuleOnly,
    /// Writes the rule and converts the files.
    Files,
}

/// Stores the files that exceed their thresholds as large files.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ConvertCommand {
    /// The file or directory.
    #[serde(flatten)]
    pub of: PathRequest,
    /// Whether the volume first gets the rule for media.
    pub media: bool,
    /// Whether other writers may be away.
    pub force: bool,
    /// How far to go.
    pub extent: ConversionExtent,
}

impl Command for ConvertCommand {
    const NAME: &'static str = "convert";
    const NO_TIMEOUT: bool = true;
    const ENDS_WITH_CLIENT: bool = true;
    type Answer = ConversionReport;
    type Stream = WithProgress<ConversionReport>;
}

/// The plan, the progress or the outcome of a conversion.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConversionReport {
    /// The volume's name.
    pub volume: String,
    /// Whether `.gitattributes` lacked the rule for media that the command asks for.
    pub adds_rule: bool,
    /// The files that exceeded their thresholds.
    pub files: u64,
    /// The length of those files.
    pub bytes: u64,
    /// The files that are large files now.
    pub converted: u64,
}

/// Converts the files of volumes.
pub struct ConversionService {
    pub(crate) members: Arc<MemberService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) mirrors: Arc<MirrorService>,
    pub(crate) levels: Arc<LevelService>,
}

cellfs_base::opaque_debug!(ConversionService);

fn explain_rule_failure(error: MediaRuleError) -> CommandError {
    match error {
        MediaRuleError::Volume(error) => error.into(),
        other => CommandError::failed(other).hint("save it as a text file in UTF-8, or delete it"),
    }
}

/// Fails unless the disk can take a second copy of the files. Blocking.
fn check_room(volume: &Volume, bytes: u64) -> CommandResult<()> {
    let free_bytes = disk_space::measure(volume.content_dir())
        .map_err(CommandError::failed)?
        .free_bytes;
    if bytes <= free_bytes {
        return Ok(());
    }
    let what = format!(
        "the conversion needs {} on this node's disk, and {} are free",
        format_bytes(bytes),
        format_bytes(free_bytes)
    );
    Err(CommandError::failed(what).hint("free some space, or name a directory with fewer files"))
}

impl ConversionService {
    /// Adds the handlers of the commands.
    pub fn serve_commands(self: &Arc<Self>, table: &mut CommandTable) {
        table.add_with_progress(self, Self::convert);
    }

    async fn convert(
        self: Arc<Self>,
        command: ConvertCommand,
        progress: ProgressSender<ConversionReport>,
    ) -> CommandResult<ConversionReport> {
        let volume = self.volumes.require_received(command.of.volume.clone())?;
        self.check_volume(&volume)?;
        let (mut report, mut files) = self.plan(&volume, &command).await?;
        if command.extent != ConversionExtent::RuleOnly && !files.is_empty() && !command.force {
            self.catch_up_with_writers(&volume).await?;
            (report, files) = self.plan(&volume, &command).await?;
        }
        if command.extent == ConversionExtent::DryRun {
            return Ok(report);
        }
        if command.extent == ConversionExtent::Files {
            let bytes = report.bytes;
            self.blocking_with(&volume, move |_, volume| check_room(volume, bytes))
                .await?;
        }

        if report.adds_rule {
            let write = |_: &Arc<Self>, volume: &Arc<Volume>| {
                volume.write_media_rule().map_err(explain_rule_failure)
            };
            self.blocking_with(&volume, write).await?;
        }
        let mut rest = &files[..];
        while command.extent == ConversionExtent::Files && !rest.is_empty() {
            progress.send_replace(Some(report.clone()));
            let (batch, later) = rest.split_at(count_batch(rest));
            let batch = batch.to_vec();
            let path = command.of.path.clone();
            let converted = self.blocking_with(&volume, move |this, volume| {
                // After a crash before the commit, only the index leads a purge to the stored chunks.
                let index = this.volumes.large_file_index(volume)?;
                index.insert_files(&volume.chunk_convertible(&batch)?)?;
                Ok(volume.convert_files(&path, batch)?)
            });
            report.converted += converted.await?.len() as u64;
            rest = later;
        }
        Ok(report)
    }

    fn check_volume(&self, volume: &Volume) -> CommandResult<()> {
        self.members.refuse_if_read_only()?;
        self.volumes.refuse_if_removed(volume.name())?;
        let name = self.volumes.name_of(volume.name());
        if volume.limits.current().is_protected {
            return Err(CommandError::failed(format!("volume {name} is protected"))
                .hint(format!("cellfs volume protect --off --volume {name}")));
        }
        if self.mirrors.has_mirror(volume.name()) {
            let what = format!(
                "volume {name} has a mirror, whose server would get pointers in place of files"
            );
            return Err(
                CommandError::failed(what).hint("copy the files into a volume without a mirror")
            );
        }
        Ok(())
    }

    async fn plan(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        command: &ConvertCommand,
    ) -> CommandResult<(ConversionReport, Vec<ConvertibleFile>)> {
        let path = command.of.path.clone();
        let wants_rule = command.media;
        self.blocking_with(volume, move |this, volume| {
            let now = history_tip(&volume.settled_view(&path));
            let snapshot = this.volumes.history(volume).current_snapshot(&now);
            if !path.is_root() && snapshot.find(&path)?.is_none() {
                return Err(CommandError::failed(format!(
                    "there is no {path} in the volume"
                )));
            }

            let mut attributes = None;
            if wants_rule {
                attributes = volume.preview_media_rule().map_err(explain_rule_failure)?;
            }
            let adds_rule = attributes.is_some();
            let files = volume.list_convertible(&path, attributes)?;
            let report = ConversionReport {
                volume: this.volumes.name_of(volume.name()).to_string(),
                adds_rule,
                files: files.len() as u64,
                bytes: files.iter().map(|file| file.len).sum(),
                converted: 0,
            };
            Ok((report, files))
        })
        .await
    }

    /// Fails unless this node has the commits of every member that may write.
    async fn catch_up_with_writers(&self, volume: &Volume) -> CommandResult<()> {
        let mut writers = self.members.others();
        writers.retain(|member| !member.read_only);
        if writers.is_empty() {
            return Ok(());
        }
        writers.retain(|member| member.state != MemberState::Alive);
        if !writers.is_empty() {
            let names: Vec<_> = writers.into_iter().map(|member| member.name).collect();
            let what = format!("these members are away: {}", names.join(", "));
            return Err(CommandError::failed(what).hint(FORCE_HINT));
        }

        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        let level = ConsistencyLevel::All;
        let asked = self
            .levels
            .catch_up(volume.name(), VolumePath::ROOT, level, deadline);
        if asked.await?.reached {
            Ok(())
        } else {
            let what = "some members have not sent their latest commits";
            Err(CommandError::failed(what).hint(FORCE_HINT))
        }
    }
}
