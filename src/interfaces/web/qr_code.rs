//! Draws a link as a QR code, for the page and for a terminal. Pure.

use std::fmt::Write;

use maud::{Html, html};
use qrcode::{Color, EcLevel, QrCode};

/// The light border that scanners need, in modules.
const BORDER: usize = 4;

/// Returns the rows of the code with its border, where `true` is dark. A text that is too long gives no rows.
fn encode(text: &str) -> Vec<Vec<bool>> {
    let Ok(code) = QrCode::with_error_correction_level(text, EcLevel::L) else {
        return Vec::new();
    };
    let side = code.width() + 2 * BORDER;
    let mut rows = vec![vec![false; side]; side];
    for (index, color) in code.to_colors().into_iter().enumerate() {
        rows[BORDER + index / code.width()][BORDER + index % code.width()] = color == Color::Dark;
    }
    rows
}

/// Returns lines of block characters, to be shown dark on light. Each line has two rows of the code.
#[must_use]
pub fn draw_for_terminal(text: &str) -> Vec<String> {
    let draw_line = |pair: &[Vec<bool>]| {
        let blocks = pair[0].iter().enumerate().map(|(column, upper)| {
            match (upper, pair.get(1).is_some_and(|lower| lower[column])) {
                (true, true) => '█',
                (true, false) => '▀',
                (false, true) => '▄',
                (false, false) => ' ',
            }
        });
        blocks.collect()
    };
    encode(text).chunks(2).map(draw_line).collect()
}

pub(super) fn draw(text: &str) -> Html {
    let rows = encode(text);
    let mut outline = String::new();
    for (y, row) in rows.iter().enumerate() {
        for (x, _) in row.iter().enumerate().filter(|(_, is_dark)| **is_dark) {
            let _ = write!(outline, "M{x} {y}h1v1h-1z");
        }
    }
    html! {
        svg.qr role="img" aria-label="The link as a QR code" viewBox={ "0 0 " (rows.len()) " " (rows.len()) } {
            path d=(outline) {}
        }
    }
}
