//! The terminal in raw mode, and the keys that are pressed.

use std::io;

use ratatui::backend::CrosstermBackend;
use ratatui::buffer::Buffer;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyModifiers};
use ratatui::layout::Rect;
use ratatui::{DefaultTerminal, TerminalOptions, Viewport};
use tokio::sync::mpsc;

/// Keys that are not processed yet. When the queue is full, reading waits.
const KEY_QUEUE: usize = 16;
/// For a terminal that reports no size, such as a serial console.
const DEFAULT_AREA: Rect = Rect::new(0, 0, 80, 24);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Key {
    Up,
    Down,
    /// Toggles the explanations of events.
    Explain,
    /// A key that acts on the selected member.
    Action(char),
    /// The window has a new size.
    Resize,
    Quit,
}

/// The terminal's alternate screen. Dropping this restores the terminal's settings and its content.
pub struct Terminal(DefaultTerminal);

impl Terminal {
    pub fn start() -> io::Result<(Terminal, mpsc::Receiver<Key>)> {
        let mut terminal = Terminal(ratatui::try_init()?);
        if terminal.0.get_frame().area().is_empty() {
            let viewport = Viewport::Fixed(DEFAULT_AREA);
            let backend = CrosstermBackend::new(io::stdout());
            terminal.0 = DefaultTerminal::with_options(backend, TerminalOptions { viewport })?;
        }
        let (sender, keys) = mpsc::channel(KEY_QUEUE);
        std::thread::spawn(move || read_keys(&sender));
        Ok((terminal, keys))
    }

    /// `fill` receives an empty screen.
    pub fn draw(&mut self, fill: impl FnOnce(&mut Buffer)) -> io::Result<()> {
        self.0.draw(|frame| fill(frame.buffer_mut())).map(drop)
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // An error means that the terminal is closed.
        let _ = ratatui::try_restore();
    }
}

fn read_keys(sender: &mpsc::Sender<Key>) {
    while let Ok(event) = event::read() {
        if let Some(key) = key_of(&event)
            && sender.blocking_send(key).is_err()
        {
            return;
        }
    }
}

fn key_of(event: &Event) -> Option<Key> {
    let key = match event {
        Event::Key(key) => key,
        Event::Resize(..) => return Some(Key::Resize),
        _ => return None,
    };
    match (key.modifiers, key.code) {
        (KeyModifiers::CONTROL, KeyCode::Char('c' | 'd')) => Some(Key::Quit),
        (KeyModifiers::NONE, KeyCode::Up) => Some(Key::Up),
        (KeyModifiers::NONE, KeyCode::Down) => Some(Key::Down),
        (KeyModifiers::NONE, KeyCode::Char('q')) => Some(Key::Quit),
        (KeyModifiers::NONE, KeyCode::Char('e')) => Some(Key::Explain),
        (KeyModifiers::NONE, KeyCode::Char(letter)) if "kpswlciodh".contains(letter) => {
            Some(Key::Action(letter))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use ratatui::crossterm::event::KeyEvent;

    use super::*;

    #[test]
    fn control_keys_never_inject_a_fault() {
        let pressed =
            |letter, modifiers| key_of(&Event::Key(KeyEvent::new(KeyCode::Char(letter), modifiers)));
        assert_eq!(pressed('c', KeyModifiers::NONE), Some(Key::Action('c')));
        assert_eq!(pressed('c', KeyModifiers::CONTROL), Some(Key::Quit));
        assert_eq!(pressed('w', KeyModifiers::CONTROL), None);
    }
}
