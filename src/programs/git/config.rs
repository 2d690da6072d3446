//! Reads the `config` of a git directory as variables, and keeps the text of each.
//!
//! Included files are not read, as git does not read them for the format of a repository.
//! Pure. Threads: any.

use gix_config::parse::{EventRef, Events, SectionRef};

/// The most lines, sections and words of a configuration. Each takes some hundred bytes of memory.
const PARTS_MAX: usize = 200_000;

/// One variable of a configuration, or text without a meaning.
#[derive(Clone, Debug, Default)]
pub(super) struct ConfigLine {
    /// The name in lower case. It is empty for a comment or a blank line.
    pub(super) name: Vec<u8>,
    /// `None` for a name without `=`, which means true.
    pub(super) value: Option<Vec<u8>>,
    pub(super) text: Vec<u8>,
}

/// One section. A file can have several with one name.
#[derive(Clone, Debug, Default)]
pub(super) struct ConfigSection {
    /// The name as `git config` takes it, such as `core` or `branch.Topic`.
    pub(super) name: Vec<u8>,
    pub(super) header: Vec<u8>,
    pub(super) lines: Vec<ConfigLine>,
}

/// The content of a configuration file.
#[derive(Clone, Debug, Default)]
pub(super) struct GitConfig {
    /// The first section has no name, and holds the text before the first header.
    pub(super) sections: Vec<ConfigSection>,
}

impl ConfigSection {
    fn read(section: SectionRef<'_>) -> Option<Self> {
        let EventRef::SectionHeader {
            name,
            separator,
            subsection_name,
        } = section.header()
        else {
            return None;
        };
        let mut name = name.to_ascii_lowercase();
        if let Some(subsection) = subsection_name {
            name.push(b'.');
            // Only a subsection in quotes keeps its case.
            if separator.is_some_and(|separator| separator == ".") {
                name.extend(subsection.to_ascii_lowercase());
            } else {
                name.extend_from_slice(subsection);
            }
        }

        let mut header = Vec::new();
        section.header().write_to(&mut header).ok()?;
        let lines = read_lines(section.body())?;
        Some(Self {
            name,
            header,
            lines,
        })
    }
}

fn read_lines<'a>(events: impl Iterator<Item = EventRef<'a>>) -> Option<Vec<ConfigLine>> {
    let mut lines = Vec::new();
    let mut line = ConfigLine::default();
    let mut is_continued = false;
    for event in events {
        // git reads one variable from a line, so a second name is an error there.
        if matches!(event, EventRef::SectionValueName(_)) && !line.name.is_empty() {
            return None;
        }
        event.write_to(&mut line.text).ok()?;
        match event {
            EventRef::SectionValueName(name) => line.name = name.to_ascii_lowercase(),
            EventRef::KeyValueSeparator => line.value = Some(Vec::new()),
            EventRef::Value(part) | EventRef::ValueNotDone(part) | EventRef::ValueDone(part) => {
                is_continued = matches!(event, EventRef::ValueNotDone(_));
                if let Some(value) = &mut line.value {
                    value.extend_from_slice(part);
                }
            }
            EventRef::Newline(_) if !is_continued => lines.push(std::mem::take(&mut line)),
            _ => {}
        }
    }
    if !line.text.is_empty() {
        lines.push(line);
    }

    for value in lines.iter_mut().filter_map(|line| line.value.as_mut()) {
        *value = gix_config::value::normalize(value.as_slice()).to_vec();
    }
    Some(lines)
}

impl GitConfig {
    /// Returns `None` if the text has a syntax error, or too many parts.
    pub(super) fn parse(text: &[u8]) -> Option<Self> {
        if text.iter().filter(|byte| b"\n[ \t".contains(byte)).count() > PARTS_MAX {
            return None;
        }

        let events = Events::from_bytes(text, None).ok()?;
        let mut sections = vec![ConfigSection {
            lines: read_lines(events.frontmatter())?,
            ..ConfigSection::default()
        }];
        for section in events.sections() {
            sections.push(ConfigSection::read(section)?);
        }
        Some(Self { sections })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut text = Vec::new();
        for section in &self.sections {
            text.extend(&section.header);
            for line in &section.lines {
                text.extend(&line.text);
                if !text.ends_with(b"\n") {
                    text.push(b'\n');
                }
            }
        }
        text
    }

    /// Lists the variables with the names of their sections, in the order of the file.
    pub(super) fn variables(&self) -> impl Iterator<Item = (&[u8], &ConfigLine)> {
        self.sections.iter().flat_map(|section| {
            let lines = section.lines.iter().filter(|line| !line.name.is_empty());
            lines.map(|line| (section.name.as_slice(), line))
        })
    }

    /// Returns the last value of a variable. Both names are in lower case.
    pub(super) fn value(&self, section: &str, name: &str) -> Option<&[u8]> {
        let is_wanted = |(owner, line): &(&[u8], &ConfigLine)| {
            *owner == section.as_bytes() && line.name == name.as_bytes()
        };
        let (_, line) = self.variables().filter(is_wanted).last()?;
        Some(line.value.as_deref().unwrap_or(b"true"))
    }
}
