//! Renders Markdown for a frame of the file's page.
//!
//! Invariants: HTML in the source stays text. The frame has an origin of its own, runs no script and
//! loads nothing, so the pictures of the same volume are embedded, and others become links.

use std::collections::HashMap;

use cellfs_base::listing::ListingQuery;
use cellfs_base::text_file;
use cellfs_files::{PathContents, StoredContent};
use hyper::{Response, StatusCode};
use maud::{DOCTYPE, Html, html};
use percent_encoding::percent_decode_str;
use pulldown_cmark::{CodeBlockKind, Event, Options, Parser, Tag, TagEnd};

use super::preview::{SHOWN_BYTES_MAX, picture_type};
use crate::api::media_type_of;
use crate::http::{ResponseBody, build_response};
use crate::web::decoder::ContentDecoder;
use crate::web::error::{PageError, PageResult};
use crate::web::policy::PolicyException;
use crate::web::request::{PageRequest, VolumePlace};

const STYLE: &str = include_str!("../assets/markdown.css");
/// Further pictures become links.
const EMBEDDED_BYTES_MAX: usize = 8 << 20;
const PICTURES_MAX: usize = 100;
/// Further links to files become text. A short relative link can stand for a long path.
const ADDRESS_BYTES_MAX: usize = 4 << 20;
/// A text of the greatest length has about half as many, unless its tables leave out most cells.
const EVENTS_MAX: usize = 400_000;

pub(super) fn is_markdown(place: &VolumePlace<'_>) -> bool {
    matches!(
        media_type_of(&place.path),
        "text/markdown" | "text/x-markdown"
    )
}

/// Renders the frame. The tag changes its address with the content.
pub(super) fn frame(place: &VolumePlace<'_>, at: Option<&str>, tag: &str) -> Html {
    html! {
        iframe.preview title="The rendered text" sandbox="allow-popups allow-popups-to-escape-sandbox"
            src=(place.link("markdown").at(at).with("tag", tag)) {}
    }
}

/// Where an address in the text leads.
#[derive(Debug, PartialEq, Eq)]
enum MarkdownTarget {
    /// A web page or a mail address.
    Outside,
    /// A path from the root of the volume.
    File(Vec<u8>),
    /// A script, an unknown scheme, or a place above the root.
    Refused,
}

/// Classifies an address in the file at `path`. Pure.
fn resolve(path: &[u8], address: &str) -> MarkdownTarget {
    let lower = address.to_ascii_lowercase();
    if ["http://", "https://", "mailto:"]
        .iter()
        .any(|scheme| lower.starts_with(scheme))
    {
        return MarkdownTarget::Outside;
    }
    let relative = address.split(['#', '?']).next().unwrap_or_default();
    if relative.is_empty() || relative.contains(':') || relative.starts_with("//") {
        return MarkdownTarget::Refused;
    }

    let mut names = Vec::from_iter(path.split(|byte| *byte == b'/'));
    names.truncate(if relative.starts_with('/') {
        0
    } else {
        names.len() - 1
    });
    let decoded = Vec::from_iter(percent_decode_str(relative));
    for name in decoded.split(|byte| *byte == b'/') {
        match name {
            b"" | b"." => {}
            b".." if names.is_empty() => return MarkdownTarget::Refused,
            b".." => names.truncate(names.len() - 1),
            _ => names.push(name),
        }
    }
    MarkdownTarget::File(names.join(&b'/'))
}

/// Returns the place that an address names, if the session may see that place.
fn find_place<'a>(file: &VolumePlace<'a>, address: &str) -> Option<VolumePlace<'a>> {
    let MarkdownTarget::File(path) = resolve(file.path.as_bytes(), address) else {
        return None;
    };
    let place = file.with_path(Default::default()).below(&path).ok()?;
    file.request
        .grant
        .covers(&place.volume, &place.path)
        .then_some(place)
}

/// Parses a text, with its HTML and its front matter as code.
fn parse(text: &str) -> impl Iterator<Item = Event<'_>> {
    let options = Options::ENABLE_TABLES
        | Options::ENABLE_STRIKETHROUGH
        | Options::ENABLE_TASKLISTS
        | Options::ENABLE_FOOTNOTES
        | Options::ENABLE_YAML_STYLE_METADATA_BLOCKS
        | Options::ENABLE_PLUSES_DELIMITED_METADATA_BLOCKS;
    // A link within the frame would open a new window, so a footnote has only its label.
    let label = |before: &'static str, name| {
        vec![
            Event::InlineHtml(before.into()),
            Event::Text(name),
            Event::InlineHtml("</sup>".into()),
        ]
    };
    Parser::new_ext(text, options).flat_map(move |event| match event {
        Event::Start(Tag::HtmlBlock | Tag::MetadataBlock(_)) => {
            vec![Event::Start(Tag::CodeBlock(CodeBlockKind::Indented))]
        }
        Event::End(TagEnd::HtmlBlock | TagEnd::MetadataBlock(_)) => {
            vec![Event::End(TagEnd::CodeBlock)]
        }
        Event::Html(source) | Event::InlineHtml(source) => vec![Event::Text(source)],
        Event::FootnoteReference(name) => label("<sup>", name),
        Event::Start(Tag::FootnoteDefinition(name)) => label("<aside><sup>", name),
        Event::End(TagEnd::FootnoteDefinition) => vec![Event::InlineHtml("</aside>".into())],
        other => vec![other],
    })
}

/// Parses the content of a file for [`decode_events`]. Returns `None` if it has too many elements.
pub(in crate::web) fn encode_events(bytes: &[u8]) -> Option<Vec<u8>> {
    let text = text_file::decode(bytes);
    let events = Vec::from_iter(parse(&text).take(EVENTS_MAX + 1));
    postcard::to_vec(&events)
        .ok()
        .filter(|_| events.len() <= EVENTS_MAX)
}

fn decode_events(bytes: &[u8]) -> Option<Vec<Event<'static>>> {
    let events: Vec<Event<'_>> = postcard::from_bytes(bytes).ok()?;
    Some(events.into_iter().map(Event::into_static).collect())
}

/// Returns the content of the pictures that the text names, as `data:` addresses.
async fn load_pictures(
    file: &VolumePlace<'_>,
    at: Option<&str>,
    events: &[Event<'static>],
) -> HashMap<usize, String> {
    let mut pictures = HashMap::new();
    let mut room = EMBEDDED_BYTES_MAX;
    let named = events
        .iter()
        .enumerate()
        .filter_map(|(index, event)| match event {
            Event::Start(Tag::Image { dest_url, .. }) => Some((index, find_place(file, dest_url)?)),
            _ => None,
        });
    for (index, place) in Vec::from_iter(named.take(PICTURES_MAX)) {
        if let Some(media_type) = picture_type(&place)
            && let Ok(PathContents::File {
                content: StoredContent::Buffered(bytes),
                ..
            }) = place.read(at, ListingQuery::default()).await
            && let Some(left) = room.checked_sub(bytes.len())
        {
            room = left;
            let encoded = data_encoding::BASE64.encode(&bytes);
            pictures.insert(index, format!("data:{media_type};base64,{encoded}"));
        }
    }
    pictures
}

/// Replaces every address with one that the node has made or checked. A link without such an address becomes text.
fn rewrite_addresses(
    file: &VolumePlace<'_>,
    at: Option<&str>,
    events: Vec<Event<'static>>,
    mut pictures: HashMap<usize, String>,
) -> Vec<Event<'static>> {
    let mut rewritten = Vec::new();
    // For each open link or picture, the event that closes it, if any.
    let mut ends = Vec::new();
    let mut room = ADDRESS_BYTES_MAX;
    for (index, event) in events.into_iter().enumerate() {
        match event {
            Event::Start(
                Tag::Link {
                    link_type,
                    dest_url,
                    title,
                    id,
                }
                | Tag::Image {
                    link_type,
                    dest_url,
                    title,
                    id,
                },
            ) => {
                let is_in_link = !ends.is_empty();
                let is_outside = link_type == pulldown_cmark::LinkType::Email
                    || resolve(file.path.as_bytes(), &dest_url) == MarkdownTarget::Outside;
                let mut inside = || {
                    let place = (room > 0).then(|| find_place(file, &dest_url))??;
                    let address = place.link("files").at(at).to_string();
                    room = room.saturating_sub(address.len());
                    Some(address.into())
                };
                let address = if is_outside {
                    Some(dest_url.clone())
                } else {
                    inside()
                };
                let tag = match (pictures.remove(&index), address) {
                    (Some(data), _) => Some(Tag::Image {
                        link_type,
                        dest_url: data.into(),
                        title,
                        id,
                    }),
                    (None, Some(dest_url)) if !is_in_link => Some(Tag::Link {
                        link_type,
                        dest_url,
                        title,
                        id,
                    }),
                    _ => None,
                };
                ends.push(tag.as_ref().map(Tag::to_end));
                rewritten.extend(tag.map(Event::Start));
            }
            Event::End(TagEnd::Link | TagEnd::Image) => {
                rewritten.extend(ends.pop().flatten().map(Event::End));
            }
            other => rewritten.push(other),
        }
    }
    rewritten
}

pub(crate) async fn send(request: &PageRequest) -> PageResult<Response<ResponseBody>> {
    let file = request.place()?;
    let at = request.fields.text("at");
    let at = at.as_deref();
    let failed =
        |error: &dyn std::fmt::Display| PageError::new(StatusCode::SERVICE_UNAVAILABLE, error);
    let slot = request.gateway.decoder_slots.acquire().await;
    let _slot = slot.map_err(|error| failed(&error))?;
    let text = match file.read(at, ListingQuery::default()).await? {
        PathContents::File {
            content: StoredContent::Buffered(bytes),
            ..
        } if bytes.len() <= SHOWN_BYTES_MAX => bytes.to_vec(),
        _ => return Err(PageError::invalid("this is not a short text")),
    };
    let events = ContentDecoder::Markdown
        .run(text)
        .await
        .map_err(|error| failed(&error))?;
    let events = events.as_deref().and_then(decode_events);
    let events = events.unwrap_or_else(|| {
        vec![Event::Text(
            "This text is too complex for a preview. Download it instead.".into(),
        )]
    });
    let pictures = load_pictures(&file, at, &events).await;
    let mut content = String::new();
    pulldown_cmark::html::push_html(
        &mut content,
        rewrite_addresses(&file, at, events, pictures).into_iter(),
    );

    let page = html! {
        (DOCTYPE)
        html {
            head {
                meta charset="utf-8";
                meta name="color-scheme" content="light dark";
                meta name="referrer" content="no-referrer";
                base target="_blank";
                title { "Preview" }
                style { (Html::from_already_escaped_const(STYLE)) }
            }
            body { (Html::from_already_escaped(content)) }
        }
    };
    let mut response = build_response(
        StatusCode::OK,
        "text/html; charset=utf-8",
        page.into_string(),
    );
    response.extensions_mut().insert(PolicyException::Framed);
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_lead_to_files_or_web_pages_or_nowhere() {
        let of = |address| resolve(b"docs/a/readme.md", address);
        assert_eq!(
            of("../b%20c.png#x"),
            MarkdownTarget::File(b"docs/b c.png".into())
        );
        assert_eq!(of("/top.md"), MarkdownTarget::File(b"top.md".into()));
        assert_eq!(of("HTTPS://example.org"), MarkdownTarget::Outside);
        for address in [
            "javascript:alert(1)",
            " jav\tascript:x",
            "data:text/html,x",
            "//host/x",
            "../../..",
            "#x",
        ] {
            assert_eq!(of(address), MarkdownTarget::Refused, "{address}");
        }
    }

    fn render(text: &str) -> String {
        let events = decode_events(&encode_events(text.as_bytes()).unwrap()).unwrap();
        let mut rendered = String::new();
        pulldown_cmark::html::push_html(&mut rendered, events.into_iter());
        rendered
    }

    #[test]
    fn front_matter_and_footnotes_keep_their_text() {
        assert_eq!(
            render("---\ntags: trip\n---\nA claim.[^<a>]\n\n[^<a>]: Smith"),
            "<pre><code>tags: trip\n</code></pre>\n<p>A claim.<sup>&lt;a&gt;</sup></p>\n\
             <aside><sup>&lt;a&gt;</sup>\n<p>Smith</p>\n</aside>"
        );
    }

    #[test]
    fn html_stays_text() {
        let rendered = render("<script>x</script>\n\na <img src=x onerror=y> b");
        assert!(
            !rendered.contains("<script") && !rendered.contains("<img"),
            "{rendered}"
        );
        assert!(rendered.contains("&lt;img src=x"));
    }
}
