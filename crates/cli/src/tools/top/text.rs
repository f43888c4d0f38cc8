//! Styled text for a screen: colored spans, truncated or wrapped to the screen's width.

use crate::terminal::shown::shown;

const RESET: &str = "\x1b[0m";
pub const BOLD: &str = "\x1b[1m";
pub const DIM: &str = "\x1b[2m";
pub const REVERSED: &str = "\x1b[7m";
pub const RED: &str = "\x1b[31m";
pub const GREEN: &str = "\x1b[32m";
pub const YELLOW: &str = "\x1b[33m";

/// Text in one style. `style` is the escape sequence before it, or empty.
pub struct Span {
    style: String,
    text: String,
}

impl Span {
    pub fn length(&self) -> usize {
        length(&self.text)
    }
}

pub fn span(style: impl Into<String>, text: impl Into<String>) -> Span {
    Span {
        style: style.into(),
        text: shown(&text.into()),
    }
}

/// Joins spans to a line of at most `width` columns. A truncated line ends in `…`.
pub fn line(spans: &[Span], width: usize) -> String {
    let all: usize = spans.iter().map(Span::length).sum();
    let mut room = if all > width {
        width.saturating_sub(1)
    } else {
        width
    };
    let mut line = String::new();
    for Span { style, text } in spans {
        let text: String = text.chars().take(room).collect();
        room -= length(&text);
        if style.is_empty() || text.is_empty() {
            line += &text
        } else {
            line += &format!("{style}{text}{RESET}")
        }
    }
    if all > width && width > 0 {
        line.push('…');
    }
    line
}

pub fn length(text: &str) -> usize {
    text.chars().count()
}

/// Puts parts into lines of at most `width` columns, with `gap` between them. No part is split.
pub fn wrap<'a>(parts: impl IntoIterator<Item = &'a str>, gap: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for part in parts {
        match lines.last_mut() {
            Some(line) if length(line) + length(gap) + length(part) <= width => {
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
    fn long_line_is_truncated_with_an_ellipsis() {
        let spans = [span("", "leader "), span("\x1b[1m", "node1"), span("", " now")];
        assert_eq!(line(&spans, 16), "leader \x1b[1mnode1\x1b[0m now");
        assert_eq!(line(&spans, 15), "leader \x1b[1mnode1\x1b[0m n…");
        assert_eq!(line(&spans, 10), "leader \x1b[1mno\x1b[0m…");
        assert_eq!(line(&spans, 7), "leader…");
        assert_eq!(line(&spans, 0), "");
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
