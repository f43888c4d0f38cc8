//! Untrusted text for the screen: escaped, and truncated or wrapped to the screen's width.

use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::Style;
use ratatui::text::{Line, Span};
use ratatui::widgets::Widget;

use crate::terminal::shown::shown;

pub const PLAIN: Style = Style::new();
pub const BOLD: Style = Style::new().bold();
pub const DIM: Style = Style::new().dim();
pub const RED: Style = Style::new().red();
pub const GREEN: Style = Style::new().green();
pub const YELLOW: Style = Style::new().yellow();

pub fn span(style: Style, text: impl AsRef<str>) -> Span<'static> {
    Span::styled(shown(text.as_ref()), style)
}

pub fn line(style: Style, text: impl AsRef<str>) -> Line<'static> {
    span(style, text).into()
}

/// Draws the lines that fit into `area`. A truncated line ends in `…`.
pub fn draw_lines(lines: &[Line<'_>], area: Rect, screen: &mut Buffer) {
    for (line, row) in lines.iter().zip(area.rows()) {
        line.render(row, screen);
        if line.width() > usize::from(row.width) && !row.is_empty() {
            screen[(row.right() - 1, row.y)].set_char('…');
        }
    }
}

/// The number of columns that a text occupies.
pub fn columns(text: &str) -> usize {
    Span::raw(text).width()
}

/// Puts parts into lines of at most `width` columns, with `gap` between them. No part is split.
pub fn wrap<'a>(parts: impl IntoIterator<Item = &'a str>, gap: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for part in parts {
        match lines.last_mut() {
            Some(line) if columns(line) + columns(gap) + columns(part) <= width => {
                line.push_str(gap);
                line.push_str(part);
            }
            _ => lines.push(part.to_string()),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_escaped_and_truncated_by_columns() {
        let mut screen = Buffer::empty(Rect::new(0, 0, 7, 3));
        let lines = ["leaders", "日本語日本", "\x1b[2J"].map(|text| line(PLAIN, text));
        draw_lines(&lines, screen.area, &mut screen);
        assert_eq!(screen, Buffer::with_lines(["leaders", "日本語…", "\\x1b[2J"]));
    }

    #[test]
    fn wrapping_never_splits_a_part() {
        assert_eq!(
            wrap(["k kill", "p pause", "q quit"], "  ", 15),
            ["k kill  p pause", "q quit"]
        );
        assert_eq!(wrap("one two three".split(' '), " ", 4), ["one", "two", "three"]);
    }
}
