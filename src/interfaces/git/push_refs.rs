//! Replaces the default branch in the ref list of `git receive-pack`, and reports fetches.
//!
//! Fetching clients see the folder's latest commit. Pushing clients must not see that commit, or
//! git would refuse their pushes because of folder writes. The host chooses another value, based on
//! the fetches reported here.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use cellfs_base::id::{Oid, VolumeName};
use cellfs_base::ref_update::{FetchReport, PushAdvertisement};
use cellfs_base::tasks;
use tokio::sync::mpsc::channel;

use super::child::GitOutput;
use super::{GitHost, pkt, screen};

/// The line of a repository without refs.
const NO_REFS: &str = "0000000000000000000000000000000000000000 capabilities^{}";
/// The first bytes of a pack.
const PACK_SIGNATURE: &[u8] = b"PACK\0\0\0\x02";

/// Reads git's whole ref list and returns the list with the host's default branch.
pub(super) async fn patch_ref_list(
    output: &mut GitOutput,
    shown: &PushAdvertisement,
) -> io::Result<Vec<u8>> {
    let mut list = Vec::new();
    while let Some(piece) = output.recv().await {
        list.extend_from_slice(&piece?);
    }
    let mut out = Vec::new();
    let mut lines = Vec::new();
    let mut capabilities = None;
    for data in pkt::read_section(&mut list.as_slice())? {
        let text = String::from_utf8_lossy(data.strip_suffix(b"\n").unwrap_or(&data));
        let (line, after) = text.split_at(text.find('\0').unwrap_or(text.len()));
        if line.starts_with("version ") {
            pkt::write(&mut out, &data)?;
            continue;
        }
        capabilities.get_or_insert_with(|| after.to_owned());
        // A pushing client has no use for the list of the repository's shallow commits.
        if line != NO_REFS && !line.starts_with("shallow ") && name_in(line) != shown.branch {
            lines.push(line.to_owned());
        }
    }
    lines.extend(shown.value.map(|id| format!("{id} {}", shown.branch)));
    lines.sort_by(|a, b| name_in(a).cmp(name_in(b)));
    let extra = shown.haves.iter().filter(|id| Some(**id) != shown.value);
    lines.extend(extra.map(|id| format!("{id} .have")));
    if lines.is_empty() {
        lines.push(NO_REFS.to_owned());
    }
    for line in lines {
        let after = capabilities.take().unwrap_or_default();
        pkt::write(&mut out, format!("{line}{after}\n").as_bytes())?;
    }
    pkt::flush(&mut out)?;
    Ok(out)
}

fn name_in(line: &str) -> &str {
    line.split_once(' ').map_or("", |(_, name)| name)
}

/// Summarizes a request to `git upload-pack`. Returns `None` if the request wants no objects.
pub(super) fn parse_fetch(request: &[u8]) -> Option<FetchReport> {
    let mut report = FetchReport::default();
    for (_, line) in screen::lines(request) {
        let id_after = |key: &[u8]| Oid::from_hex(line.strip_prefix(key)?.get(..40)?).ok();
        report.wants.extend(id_after(b"want "));
        report.haves.extend(id_after(b"have "));
        report.deepens |= line.starts_with(b"deepen");
    }
    (!report.wants.is_empty()).then_some(report)
}

/// Passes git's answer on, and tells the host before a pack starts.
///
/// One fetch may take several requests. Only the last one gets a pack, so a fetch counts once.
pub(super) fn report_fetch(
    mut output: GitOutput,
    host: Arc<dyn GitHost>,
    volume: VolumeName,
    report: FetchReport,
) -> GitOutput {
    let (sender, receiver) = channel::<io::Result<Bytes>>(1);
    let mut pending = Some(report);
    let mut window = Vec::new();
    tasks::spawn(async move {
        loop {
            let piece = tokio::select! {
                piece = output.recv() => piece,
                () = sender.closed() => None,
            };
            let Some(piece) = piece else { return };
            if let (Ok(bytes), true) = (&piece, pending.is_some()) {
                // The signature may straddle two pieces.
                window.drain(..window.len().saturating_sub(PACK_SIGNATURE.len()));
                window.extend_from_slice(bytes);
                let mut parts = window.windows(PACK_SIGNATURE.len());
                if let Some(report) = pending.take_if(|_| parts.any(|part| part == PACK_SIGNATURE))
                {
                    host.note_fetch(&volume, report).await;
                }
            }
            if sender.send(piece).await.is_err() {
                return;
            }
        }
    });
    receiver
}
