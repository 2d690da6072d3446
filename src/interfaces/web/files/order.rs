//! How the entries of a directory are sorted and shown, as the address says. Pure.

use std::cmp::Reverse;

use cellfs_base::listing::PageEntry;

use crate::web::address::{FormFields, PageAddress};

/// What the entries are sorted by.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum SortColumn {
    #[default]
    Name,
    Size,
    Modified,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FolderOrder {
    pub(super) column: SortColumn,
    pub(super) is_descending: bool,
    /// Without a choice, the entries decide.
    pub(super) is_grid: Option<bool>,
}

impl FolderOrder {
    pub(super) fn parse(fields: &FormFields) -> Self {
        Self {
            column: match fields.bytes("sort") {
                b"size" => SortColumn::Size,
                b"modified" => SortColumn::Modified,
                _ => SortColumn::Name,
            },
            is_descending: fields.has("down"),
            is_grid: fields.has("view").then(|| fields.bytes("view") == b"grid"),
        }
    }

    pub(super) fn add_to(self, address: PageAddress) -> PageAddress {
        let column = match self.column {
            SortColumn::Name => "",
            SortColumn::Size => "size",
            SortColumn::Modified => "modified",
        };
        let view = self
            .is_grid
            .map(|is_grid| if is_grid { "grid" } else { "list" });
        address
            .with("sort", column)
            .with("down", if self.is_descending { "1" } else { "" })
            .with("view", view.unwrap_or_default())
    }

    /// Returns the order after a click on a column. The largest and the newest come first, until a second click.
    pub(super) fn after_click(self, column: SortColumn) -> Self {
        let is_descending = if column == self.column {
            !self.is_descending
        } else {
            column != SortColumn::Name
        };
        Self {
            column,
            is_descending,
            ..self
        }
    }

    /// Sorts entries, with the directories first.
    pub(super) fn sort(self, entries: &mut [PageEntry]) {
        let key = |entry: &PageEntry| {
            let number = match self.column {
                SortColumn::Name => 0,
                SortColumn::Size => i128::from(entry.description.size),
                SortColumn::Modified => i128::from(entry.description.modified),
            };
            (number, natural_key(entry.name.as_bytes()))
        };
        if self.is_descending {
            entries.sort_by_cached_key(|entry| Reverse(key(entry)));
        } else {
            entries.sort_by_cached_key(key);
        }
        entries.sort_by_key(|entry| entry.description.kind != "directory");
    }
}

/// Returns bytes that sort like the name without its case, and with each run of digits by its value.
fn natural_key(name: &[u8]) -> Vec<u8> {
    let lower = String::from_utf8_lossy(name).to_lowercase();
    let mut key = Vec::new();
    for run in lower
        .as_bytes()
        .chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit())
    {
        if run[0].is_ascii_digit() {
            let digits = &run[run.iter().take_while(|digit| **digit == b'0').count()..];
            // A longer number is a larger one. No name has more than 255 bytes.
            key.extend([b'0', u8::try_from(digits.len()).unwrap_or(u8::MAX)]);
            key.extend(digits);
        } else {
            key.extend(run);
        }
    }
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_in_names_sort_by_their_value() {
        let sorted = [
            "2",
            "10",
            "a",
            "img.jpg",
            "IMG0.jpg",
            "img2.jpg",
            "img2b.jpg",
            "Img09.jpg",
            "img10.jpg",
            "img99999999999999999999998",
            "img100000000000000000000000",
            "imgs",
        ];
        assert!(
            sorted
                .map(|name| natural_key(name.as_bytes()))
                .is_sorted_by(|a, b| a < b)
        );
    }
}
