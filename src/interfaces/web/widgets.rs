//! Small pieces of markup that several views share. Pure.

use std::fmt::Write;

use cellfs_base::calendar::format_utc;
use cellfs_base::path::VolumePath;
use maud::{Html, html};

use super::address::PageAddress;
use super::error::PageResult;
use super::request::{PageRequest, VolumePlace};

/// Returns whether a character is invisible, or can make `exe.txt` look like `txt.exe`.
fn is_deceptive(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{feff}'
        )
        || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Returns a name with escapes for deceptive characters, and for bytes that are not UTF-8.
pub(super) fn visible_text(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            if is_deceptive(character) {
                text.extend(character.escape_default());
            } else {
                text.push(character);
            }
        }
        for byte in chunk.invalid() {
            let _ = write!(text, "\\x{byte:02x}");
        }
    }
    text
}

/// Renders the name of a file, a node or a token, which cannot reorder the text around it.
pub(super) fn name(bytes: impl AsRef<[u8]>) -> Html {
    html! { bdi.name { (visible_text(bytes.as_ref())) } }
}

/// Renders several names with commas.
pub(super) fn names(all: &[String]) -> Html {
    html! { @for (index, one) in all.iter().enumerate() { @if index > 0 { ", " } (name(one)) } }
}

/// Renders a message of the node as a sentence, with the parts in backticks as code.
pub(super) fn sentence(message: &str) -> Html {
    let mut text = visible_text(message.as_bytes());
    if let Some(first) = text.get_mut(..1).filter(|_| !message.starts_with("cellfs")) {
        first.make_ascii_uppercase();
    }
    let has_pairs = text.matches('`').count().is_multiple_of(2);
    html! {
        @for (index, part) in text.split(|character| has_pairs && character == '`').enumerate() {
            @if index.is_multiple_of(2) { (part) } @else { code { (part) } }
        }
    }
}

/// Renders a time in UTC, which the script turns into local time.
pub(super) fn time(seconds: impl TryInto<i64>) -> Html {
    let utc = format_utc(seconds.try_into().unwrap_or(i64::MAX));
    html! { time datetime=(utc.replace(' ', "T")) { (utc) } }
}

/// Renders a revision: a time as such, and a version by the start of its id.
pub(super) fn revision(at: &str) -> Html {
    match cellfs_base::calendar::parse(at, cellfs_base::clock::now_ns() / 1_000_000) {
        Some(period) => time(period.first_ms / 1000),
        None => html! { "version " code { (name(format!("{at:.8}"))) } },
    }
}

/// Renders a short state in one of the colors `green`, `yellow`, `red` and `gray`.
pub(super) fn badge(color: &str, text: &str) -> Html {
    html! { span.badge.(color) { (text) } }
}

/// Renders a command or a secret with a button that copies it.
pub(super) fn copyable(text: &str) -> Html {
    html! {
        div.copyable {
            code { (text) }
            button.small.needs-script type="button" data-copy { "Copy" }
        }
    }
}

/// Says which members have yet to learn of a change, if any.
pub(super) fn unreached(members: &[String], consequence: &str) -> Html {
    html! { @if !members.is_empty() { p { "Not confirmed by " (names(members)) ". " (consequence) } } }
}

pub(super) fn empty_state(symbol: PageIcon, text: &str) -> Html {
    html! { div.empty { (icon(symbol)) p { (text) } } }
}

/// Renders links to sibling pages, each with whether it is the current page.
pub(super) fn tabs<'a>(
    label: &str,
    entries: impl IntoIterator<Item = (&'a str, PageAddress, bool)>,
) -> Html {
    html! {
        nav.tabs aria-label=(label) {
            @for (text, address, is_current) in entries {
                a href=(address) aria-current=[is_current.then_some("page")] { (text) }
            }
        }
    }
}

/// Renders links to a page in each volume, unless there is only one.
pub(super) fn volume_choice(request: &PageRequest, page: &'static str) -> PageResult<Html> {
    let all = &request.volumes()?;
    let current = &request.volume()?;
    Ok(html! {
        @if all.iter().any(|volume| volume != current) {
            nav.volumes aria-label="Folders" {
                span.muted { "Folder" }
                @for volume in all {
                    a href=(PageAddress::new(page).with("volume", volume.as_str()))
                        aria-current=[(volume == current).then_some("true")] { (name(request.folder_name(volume))) }
                }
            }
        }
    })
}

/// Renders the directories above a place, with links as far as the session may go.
pub(super) fn breadcrumbs(place: &VolumePlace<'_>, page: &'static str, at: Option<&str>) -> Html {
    let parts = place.path.names();
    let hidden = if place.request.is_guest() {
        place.request.grant.path.names().len()
    } else {
        0
    };
    let above =
        (hidden..parts.len()).map(|len| place.with_path(VolumePath::from_names(&parts[..len])));
    html! {
        @if parts.len() > hidden {
            nav.crumbs aria-label="Directories above" {
                @for folder in above {
                    @if folder.path.starts_with(&place.request.grant.path) {
                        a href=(folder.link(page).at(at)) { (name(folder.name())) }
                    } @else {
                        (name(folder.name()))
                    }
                    span aria-hidden="true" { "/" }
                }
            }
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum PageIcon {
    Check,
    Clock,
    Download,
    File,
    Folder,
    Fork,
    Hexagon,
    Link,
    List,
    Picture,
    Phone,
    Share,
    Pencil,
    Plus,
    Power,
    Pulse,
    Search,
    Trash,
    Upload,
    Warning,
}

/// Renders a decorative picture, which screen readers skip.
pub(super) fn icon(symbol: PageIcon) -> Html {
    let outline = match symbol {
        PageIcon::Check => "M4 13l5 5L20 7",
        PageIcon::Clock => "M3 12a9 9 0 1 0 18 0 9 9 0 1 0-18 0M12 7v5l3 3",
        PageIcon::Download => "M12 4v11m-4-4 4 4 4-4M5 20h14",
        PageIcon::File => "M6 3h8l5 5v13H6zm7 0v6h6",
        PageIcon::Folder => "M3 5h6l2 3h10v11H3z",
        PageIcon::Fork => "M12 21v-8L5 5m7 8 7-8M5 10V5h4m10 5V5h-4",
        PageIcon::Hexagon => "M12 3l8 4.5v9L12 21l-8-4.5v-9zm-2 9a2 2 0 1 0 4 0 2 2 0 1 0-4 0",
        PageIcon::Link => "M5 20v-6a5 5 0 0 1 5-5h9m-4-4 4 4-4 4",
        PageIcon::List => "M4 6h16M4 12h16M4 18h16",
        PageIcon::Picture => "M4 5h16v14H4zm0 11 5-5 4 4 2-2 5 5M15.5 9v.01",
        PageIcon::Phone => "M7 3h10v18H7zm4 15h2",
        PageIcon::Share => {
            "M10 14a4 4 0 0 0 6 0l3-3a4 4 0 0 0-6-6l-1 1m2 4a4 4 0 0 0-6 0l-3 3a4 4 0 0 0 6 6l1-1"
        }
        PageIcon::Pencil => "M4 20l1-5L16 4l4 4L9 19zm10-14 4 4",
        PageIcon::Plus => "M12 5v14m-7-7h14",
        PageIcon::Power => "M12 3v9M7 6.5a8 8 0 1 0 10 0",
        PageIcon::Pulse => "M3 12h4l3-7 4 14 3-7h4",
        PageIcon::Search => "M4 10a6 6 0 1 0 12 0 6 6 0 1 0-12 0m11 5 5 5",
        PageIcon::Trash => "M4 7h16M9 7V4h6v3M6 7l1 13h10l1-13",
        PageIcon::Upload => "M12 15V4M8 8l4-4 4 4M5 20h14",
        PageIcon::Warning => "M12 4l9 16H3zm0 6v4m0 3v.01",
    };
    html! { svg.icon viewBox="0 0 24 24" aria-hidden="true" { path d=(outline) {} } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostile_names_stay_visible_text() {
        let hostile = ["<b>\"é\n\u{202e}".as_bytes(), b"\xff"].concat();
        let expected = r#"<bdi class="name">&lt;b&gt;&quot;é\n\u{202e}\xff</bdi>"#;
        assert_eq!(name(hostile).into_string(), expected);
    }

    #[test]
    fn messages_become_sentences() {
        let render = |message| sentence(message).into_string();
        assert_eq!(
            render("run `a <b>` now"),
            "Run <code>a &lt;b&gt;</code> now"
        );
        assert_eq!(render("é ` alone"), "é ` alone");
        assert_eq!(render("cellfs status"), "cellfs status");
    }
}
