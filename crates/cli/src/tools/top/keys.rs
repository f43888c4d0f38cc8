//! The terminal in raw mode, and the keys that are pressed.

use std::io::{Read, Write};

use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetwinsize, tcsetattr,
};
use tokio::sync::mpsc;

/// Keys that are not processed yet. When the queue is full, reading waits.
const KEY_QUEUE: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Key {
    Up,
    Down,
    /// Toggles the explanations of events.
    Explain,
    /// A key that acts on the selected member.
    Action(char),
    Quit,
}

/// The terminal delivers each key at once, without echo, and shows an alternate screen. Dropping this
/// restores its settings and its content.
pub struct RawTerminal(Termios);

impl RawTerminal {
    pub fn start() -> std::io::Result<(RawTerminal, mpsc::Receiver<Key>)> {
        let original = tcgetattr(std::io::stdin())?;
        let mut raw = original.clone();
        raw.local_modes
            .remove(LocalModes::ECHO | LocalModes::ICANON | LocalModes::ISIG);
        raw.special_codes[SpecialCodeIndex::VMIN] = 1;
        raw.special_codes[SpecialCodeIndex::VTIME] = 0;
        tcsetattr(std::io::stdin(), OptionalActions::Flush, &raw)?;
        // The alternate screen, without a cursor.
        write_escape_codes("\x1b[?1049h\x1b[?25l\x1b[2J");
        let (sender, keys) = mpsc::channel(KEY_QUEUE);
        std::thread::spawn(move || read_keys(&sender));
        Ok((RawTerminal(original), keys))
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        write_escape_codes("\x1b[?25h\x1b[?1049l");
        // An error means that the terminal is closed.
        let _ = tcsetattr(std::io::stdin(), OptionalActions::Now, &self.0);
    }
}

fn write_escape_codes(codes: &str) {
    let mut out = std::io::stdout().lock();
    // An error means that the terminal is closed.
    let _ = out.write_all(codes.as_bytes()).and_then(|()| out.flush());
}

fn read_keys(sender: &mpsc::Sender<Key>) {
    let mut buffer = [0; 64];
    while let Ok(length @ 1..) = std::io::stdin().read(&mut buffer) {
        for key in parse_keys(&buffer[..length]) {
            if sender.blocking_send(key).is_err() {
                return;
            }
        }
    }
}

fn parse_keys(bytes: &[u8]) -> Vec<Key> {
    let mut keys = Vec::new();
    let mut rest = bytes;
    while let Some((first, after)) = rest.split_first() {
        rest = after;
        keys.extend(match first {
            0x1b if rest.starts_with(b"[A") || rest.starts_with(b"OA") => {
                rest = &rest[2..];
                Some(Key::Up)
            }
            0x1b if rest.starts_with(b"[B") || rest.starts_with(b"OB") => {
                rest = &rest[2..];
                Some(Key::Down)
            }
            // Ctrl-C and Ctrl-D.
            b'q' | 3 | 4 => Some(Key::Quit),
            b'e' => Some(Key::Explain),
            key @ (b'k' | b'p' | b's' | b'w' | b'l' | b'c' | b'i' | b'o' | b'd' | b'h') => {
                Some(Key::Action(char::from(*key)))
            }
            _ => None,
        });
    }
    keys
}

/// Columns and rows.
pub fn size() -> (usize, usize) {
    match tcgetwinsize(std::io::stdout()) {
        Ok(size) if size.ws_col > 0 => (usize::from(size.ws_col), usize::from(size.ws_row)),
        _ => (80, 24),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escape_sequences_and_letters_are_recognized() {
        assert_eq!(
            parse_keys(b"\x1b[A\x1b[Bk\x1bOBex\x03"),
            [
                Key::Up,
                Key::Down,
                Key::Action('k'),
                Key::Down,
                Key::Explain,
                Key::Quit
            ]
        );
        assert_eq!(parse_keys(b"\x1b"), []);
    }
}
