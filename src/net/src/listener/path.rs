//! Resolves needless escapes in the path of a request, as Go's HTTP server does before it routes.

use http::Uri;

/// Replaces each escape in the path that stands for a letter, a digit or one of `-._~/`. No route
/// contains another character, so the other escapes can stay.
pub(super) fn unescape(uri: &mut Uri) {
    let Some((start, escaped)) = uri.path().split_once('%') else { return };
    let mut target = start.to_owned();
    for part in escaped.split('%') {
        if let Some(character) = plain_character(part) {
            target.push(character);
            target.push_str(&part[2..]);
        } else {
            target.push('%');
            target.push_str(part);
        }
    }
    if let Some(query) = uri.query() {
        target.push('?');
        target.push_str(query);
    }

    let mut parts = uri.clone().into_parts();
    parts.path_and_query = target.parse().ok();
    if let Ok(unescaped) = Uri::from_parts(parts) {
        *uri = unescaped;
    }
}

/// Decodes the two hex digits at the start of `text`, if their character needs no escape.
fn plain_character(text: &str) -> Option<char> {
    let character = char::from(u8::from_str_radix(text.get(..2)?, 16).ok()?);
    let is_plain = character.is_ascii_alphanumeric() || "-._~/".contains(character);
    is_plain.then_some(character)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_needless_escapes_in_the_path_are_resolved() {
        for (sent, routed) in [
            ("/v3/kv%2f%72ange", "/v3/kv/range"),
            ("https://a:1/%68ealth?x=%68", "https://a:1/health?x=%68"),
            ("/%2568/%3F%20%zz%6%", "/%2568/%3F%20%zz%6%"),
        ] {
            let mut uri = Uri::from_static(sent);
            unescape(&mut uri);
            assert_eq!(uri.to_string(), routed);
        }
    }
}
