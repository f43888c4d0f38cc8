//! Adapts JSON for the YAML parser, which provides line numbers.
//!
//! JSON escapes a character above U+FFFF as a surrogate pair, such as `\ud83d\ude00`. The YAML parser
//! rejects surrogates, and expects `\U0001f600`.

use std::borrow::Cow;

use serde::de::IgnoredAny;

const PAIR_BYTES: usize = r"\ud83d\ude00".len();

/// Rewrites the surrogate pairs of a JSON document. Any other text is unchanged, because a backslash in YAML
/// does not always start an escape.
pub fn to_yaml(text: &str) -> Cow<'_, str> {
    if serde_json::from_str::<IgnoredAny>(text).is_err() {
        return Cow::Borrowed(text);
    }
    let mut yaml = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(start) = rest.find('\\') {
        let (before, escape) = rest.split_at(start);
        yaml += before;
        if let Some(character) = leading_pair(escape) {
            yaml += &format!(r"\U{:08x}", u32::from(character));
            rest = &escape[PAIR_BYTES..];
        } else {
            // In valid JSON, an ASCII character follows. It may be a backslash that starts no escape.
            yaml += &escape[..2];
            rest = &escape[2..];
        }
    }
    Cow::Owned(yaml + rest)
}

/// Decodes the surrogate pair at the start of `text`, if there is one.
fn leading_pair(text: &str) -> Option<char> {
    let (high, low) = text.get(..PAIR_BYTES)?.split_at_checked(PAIR_BYTES / 2)?;
    let unit = |escape: &str| u16::from_str_radix(escape.strip_prefix(r"\u")?, 16).ok();
    let character = char::decode_utf16([unit(high)?, unit(low)?]).next()?.ok()?;
    (character.len_utf16() == 2).then_some(character)
}
