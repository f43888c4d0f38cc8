use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;

/// Pieces of text that mean something in YAML or JSON.
const PIECES: [&str; 52] = [
    "a",
    "word",
    "no",
    "null",
    "~",
    "1.10",
    "010",
    "2027-01-10",
    " ",
    "  ",
    "\t",
    "\n",
    "\n\n",
    "\r\n",
    "\r",
    ":",
    ": ",
    " #",
    "#",
    "-",
    "- ",
    "---",
    "...",
    "?",
    "? ",
    "|",
    ">",
    "'",
    "\"",
    "\\",
    "{",
    "}",
    "[",
    "]",
    ",",
    "&",
    "*",
    "!",
    "!!binary ",
    "%",
    "@",
    "<<",
    "/",
    "é",
    "😀",
    "\u{a0}",
    "\u{85}",
    "\u{2028}",
    "\u{feff}",
    "\u{ffff}",
    "\0",
    "\x1b",
];

fn arbitrary_bytes(random: &mut StdRng) -> Vec<u8> {
    let length = random.random_range(0..7);
    match random.random_range(0..20) {
        0 => (0..length).map(|_| random.random()).collect(),
        1 => PIECES.choose(random).unwrap().repeat(1100).into(),
        _ => String::from_iter((0..length).map(|_| *PIECES.choose(random).unwrap())).into(),
    }
}

fn print(file: &KeyFile, syntax: Syntax) -> String {
    let mut printer = Printer::new(syntax, &file.prefix);
    for (key, value) in &file.pairs {
        printer.add(key, value);
    }
    printer.finish()
}

fn values(text: &str) -> Vec<Bytes> {
    KeyFile::decode(text.as_bytes())
        .unwrap()
        .pairs
        .into_values()
        .collect()
}

#[test]
fn arbitrary_pairs_survive_printing_and_the_ways_files_are_saved() {
    for seed in 0..3000 {
        let random = &mut StdRng::seed_from_u64(seed);
        let prefix = if seed % 2 == 0 {
            Vec::new()
        } else {
            arbitrary_bytes(random)
        };
        let mut pairs = BTreeMap::new();
        for _ in 0..random.random_range(0..5) {
            let key = [prefix.clone(), arbitrary_bytes(random)].concat();
            pairs.insert(Bytes::from(key), Bytes::from(arbitrary_bytes(random)));
        }
        pairs.remove(&Bytes::new());
        let file = KeyFile {
            prefix: prefix.into(),
            pairs,
        };
        for syntax in [Syntax::Yaml, Syntax::Json] {
            let text = print(&file, syntax);
            let trimmed = String::from_iter(text.lines().map(|line| format!("{}\n", line.trim_end())));
            let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
            let utf16 = Vec::from_iter(windows.encode_utf16().flat_map(u16::to_le_bytes));
            for saved in [text.as_bytes(), trimmed.as_bytes(), windows.as_bytes(), &utf16] {
                assert_eq!(KeyFile::decode(saved).as_ref(), Ok(&file), "seed {seed}:\n{text}");
            }
            if syntax == Syntax::Json {
                serde_json::from_str::<serde_json::Value>(&text).unwrap();
            }
        }
    }
}

#[test]
fn printed_file_is_readable() {
    let text = r#"prefix: app/
keys:
  app/db: postgres://db-1:5432/shop?ssl=on
  app/db/replicas: "3"
  app/flags: '{"beta": true}'
  app/logo: !!binary iVBORw==
  app/motd: |
    Welcome.

      Be careful.
  app/region: "no"
"#;
    assert_eq!(
        print(&KeyFile::decode(text.as_bytes()).unwrap(), Syntax::Yaml),
        text
    );
}

#[test]
fn values_are_stored_as_typed() {
    for typed in [
        "1.10",
        "no",
        "010",
        "2027-01-10",
        "null",
        "~",
        "0x1F",
        "1e3",
        "True",
        "a#b",
        "12:30",
    ] {
        let text = format!("# settings\n---\nprefix: a\nkeys:\n  a: {typed}  # a comment\n");
        assert_eq!(values(&text), [typed]);
    }
    let json =
        "{\n\t\"keys\": {\"a\":1.10, \"b\":\ttrue, \"c\": \"\\ud83d\\ude00\\/\"},\n\t\"prefix\": \"\"\n}";
    assert_eq!(values(json), ["1.10", "true", "😀/"]);
}

#[test]
fn mistakes_are_refused_with_their_line() {
    let with_keys = |lines: &str| format!("prefix: app/\nkeys:\n{lines}");
    for (text, expected) in [
        (String::new(), "the file is empty"),
        ("# nothing\n---\n".into(), "the file is empty"),
        ("app/a: 1".into(), "line 1: unknown field \"app/a\""),
        ("- a".into(), "line 1: a file has `prefix"),
        ("keys:\n  a: 1".into(), "`prefix` is missing"),
        ("prefix: app/".into(), "`keys` is missing"),
        (
            "{\"prefix\": \"app/\", \"keys\": {\n\"app/a\": 1 // retries\n}}".into(),
            "line 2: JSON has no comments",
        ),
        (
            "prefix:\nkeys:\n  a: 1".into(),
            "line 1: the value of \"prefix\" is missing",
        ),
        (with_keys("  app/a: 1\nkeys:\n"), "line 4: \"keys\" appears twice"),
        (
            with_keys("  app/a: 1\n  'app/a': 1"),
            "line 4: duplicate key \"app/a\", which is also on line 3",
        ),
        (
            with_keys("  apple: 1"),
            "line 3: the key \"apple\" is outside the prefix \"app/\"",
        ),
        (
            with_keys("  app/a: #fff\n"),
            "line 3: the value of \"app/a\" is missing",
        ),
        (
            with_keys("  app/a:\n    b: 1"),
            "line 3: the value of \"app/a\" is a mapping or a list",
        ),
        (with_keys("  app/a: [1, 2]"), "is a mapping or a list"),
        (with_keys("  app/a: &secret word"), "begins with &"),
        (with_keys("  app/a: !secret"), "begins with &"),
        (with_keys("  app/a: *secret"), "line 3: invalid YAML"),
        (with_keys("  app/a: !!binary A"), "not valid base64"),
        (
            with_keys("  app/a: 1\n---\nprefix: b"),
            "line 5: a second document",
        ),
        (with_keys("  app/a: 1\0\n  app/b: 2"), "line 3"),
        (with_keys("<<<<<<< HEAD\n  app/a: 1\n=======\n"), "line "),
    ] {
        let error = KeyFile::decode(text.as_bytes()).unwrap_err();
        assert!(error.contains(expected), "{text:?}: {error}");
    }
    assert!(
        KeyFile::decode(b"prefix: \xe9")
            .unwrap_err()
            .contains("not valid UTF-8")
    );
}
