//! The view Disk space: the report of `cellfs space` as a picture. It names every file, so only the owner may open it.

use cellfs_base::id::VolumeName;
use cellfs_base::path::VolumePath;
use cellfs_base::readable::{format_bytes, format_count};
use cellfs_plain::space::commands::SpaceCommand;
use cellfs_plain::space::reports::{
    LargestPath, MovedOriginals, SpaceAdvice, SpacePartSize, SpaceReport,
};
use maud::{Html, html};

use super::address::PageAddress;
use super::error::PageResult;
use super::layout::{MainTab, PageView};
use super::request::PageRequest;
use super::widgets::{badge, copyable, name, sentence, time};

/// The width of the bar in the units of its picture.
const BAR_WIDTH: f64 = 1000.0;

pub(super) async fn show(request: &PageRequest) -> PageResult<PageView> {
    let report = request.run(SpaceCommand).await?;
    let parts = Vec::from_iter(report.parts.iter().filter(|part| part.bytes > 0));
    let body = html! {
        header.title { h1 { "This node takes " (format_bytes(report.bytes)) } }
        @for note in &report.notes { p.notice.yellow { (sentence(note)) } }
        section.card aria-label="Parts" {
            (draw_bar(&parts, report.bytes))
            @for disk in &report.disks {
                p.muted {
                    (format_bytes(disk.bytes)) " in " (name(disk.dir.as_os_str().as_encoded_bytes())) "."
                    @if let Some(free) = disk.free_bytes { " That disk has " (format_bytes(free)) " free." }
                }
            }
            div.parts { @for part in &parts { (describe_part(part, &report)) } }
        }
        @if !report.originals.is_empty() { (describe_originals(&report.originals)) }
        section.card {
            h2 { "Largest directories" }
            p.muted { "These are the lengths of the current files, also of those that only other machines store." }
            ul.pairs {
                @for dir in &report.directories {
                    li {
                        a href=(address_of("files", &dir.volume, &dir.path)) { (name_path(&report, &dir.volume, &dir.path)) }
                        span.muted { (format_count(dir.contents.files, "file", "files")) ", " (format_bytes(dir.contents.bytes)) }
                    }
                }
            }
        }
    };
    Ok(PageView::new(MainTab::Overview, "Disk space", body))
}

fn describe_originals(all: &[MovedOriginals]) -> Html {
    html! {
        section.card.originals {
            h2 { "Originals beside the folders" }
            p.muted { "These take further space. " (MovedOriginals::CAUTION) }
            @for originals in all {
                p { (name(originals.dir.as_bytes())) ", " (originals.format_size()) }
                (copyable(&originals.command))
            }
        }
    }
}

fn draw_bar(parts: &[&SpacePartSize], total: u64) -> Html {
    let scale = |bytes: u64| format!("{:.1}", bytes as f64 * BAR_WIDTH / total.max(1) as f64);
    let starts = parts.iter().scan(0, |end, part| {
        Some(std::mem::replace(end, *end + part.bytes))
    });
    html! {
        svg.shares viewBox={ "0 0 " (BAR_WIDTH) " 1" } preserveAspectRatio="none" role="img" aria-label="The shares of the parts that follow" {
            @for (part, start) in parts.iter().zip(starts) {
                rect data-part=(part.part) x=(scale(start)) width=(scale(part.bytes)) height="1" {
                    title { (part.title) ": " (format_bytes(part.bytes)) }
                }
            }
        }
    }
}

fn address_of(page: &'static str, volume: &VolumeName, path: &VolumePath) -> PageAddress {
    PageAddress::new(page)
        .with("volume", volume.as_str())
        .with("path", path.as_bytes())
}

fn name_path(report: &SpaceReport, volume: &VolumeName, path: &VolumePath) -> Html {
    let roots = report.directories.iter().filter(|dir| dir.path.is_root());
    let has_several_volumes = roots.count() > 1;
    html! {
        @if path.is_root() { "All files" } @else { (name(path.as_bytes())) }
        @if has_several_volumes { " in " (volume) }
    }
}

fn describe_path(report: &SpaceReport, row: &LargestPath) -> Html {
    let page = match row.part.as_str() {
        "current" => Some("files"),
        "old-versions" => Some("history"),
        "deleted" => Some("deleted"),
        _ => None,
    };
    let text = name_path(report, &row.volume, &row.path);
    html! {
        li {
            @if let Some(page) = page { a href=(address_of(page, &row.volume, &row.path)) { (text) } } @else { span { (text) } }
            span.muted { (format_bytes(row.bytes)) }
        }
    }
}

/// The page has its own form for the policy. All else is a command for a terminal.
fn describe_advice(advice: &SpaceAdvice) -> Html {
    html! {
        p {
            @if advice.affects_all_machines { (badge("yellow", "All machines")) } @else { (badge("gray", "This machine")) }
            " "
            @if advice.command.starts_with("cellfs volume retention") {
                a href="retention" { "Keep less of the history" }
            } @else {
                (advice.effect) ": " code { (advice.command) }
            }
        }
    }
}

/// Renders a row that opens to show the largest paths of a part, and the ways to free it.
fn describe_part(part: &SpacePartSize, report: &SpaceReport) -> Html {
    let largest = Vec::from_iter(report.largest.iter().filter(|row| row.part == part.part));
    let is_set_aside = part.part == "set-aside";
    // What matters is open at once: whatever waits for a decision, and the largest part.
    let is_open = is_set_aside || report.parts.iter().all(|other| other.bytes <= part.bytes);
    html! {
        details data-part=(part.part) open[is_open] {
            summary { strong { (part.title) } span { (format_bytes(part.bytes)) } }
            p.muted { (sentence(&part.description)) "." }
            @if !largest.is_empty() { ul.pairs { @for row in largest { (describe_path(report, row)) } } }
            @if is_set_aside {
                @for item in &report.set_aside {
                    div { p { (sentence(&item.description)) ", " (format_bytes(item.bytes)) } (copyable(&item.command)) }
                }
                @if report.more_set_aside > 0 { p.muted { "And " (report.more_set_aside) " more." } }
            }
            @if part.part == "backups" {
                p {
                    "This node has " (format_count(report.backups, "backup", "backups")) ". "
                    @if let Some(expiry) = report.backups_expire { "The oldest expires at " (time(expiry)) "." } @else { "None is due to expire." }
                }
            }
            @for advice in &part.advice { (describe_advice(advice)) }
        }
    }
}
