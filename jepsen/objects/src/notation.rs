//! A short text form of protobuf messages, so that an object is a format string and needs no
//! generated types.
//!
//! Each field starts with its number: `1=30` is an integer, `2'text'` a string, and `3(1=30)` a
//! message. `4[spec(. name=web)]` is a string with the JSON of managed fields, here
//! `{"f:spec":{".":{},"k:{\"name\":\"web\"}":{}}}`. The texts are ours, so a mistake in one is a
//! panic.

/// Appends the encoded message to `output`.
pub(crate) fn encode(mut text: &str, output: &mut Vec<u8>) {
    // The starts of the fields whose length is not known yet.
    let mut open = Vec::new();
    loop {
        text = text.trim_ascii_start();
        if text.is_empty() {
            return assert!(open.is_empty(), "{} messages have no end", open.len());
        }
        if let Some(rest) = text.strip_prefix(')') {
            insert_length(open.pop().expect("a message is open"), output);
            text = rest;
            continue;
        }
        let (field, rest) = number(text);
        let (sign, rest) = rest.split_at(1);
        varint(field << 3 | if sign == "=" { 0 } else { 2 }, output);
        let (value, inner);
        match sign {
            "=" => {
                (value, text) = number(rest);
                varint(value, output);
            }
            "'" => {
                (inner, text) = rest.split_once('\'').expect("the string ends");
                varint(inner.len() as u64, output);
                output.extend(inner.as_bytes());
            }
            "[" => {
                (inner, text) = rest.split_once(']').expect("the managed fields end");
                let start = output.len();
                managed_fields(inner, output);
                insert_length(start, output);
            }
            "(" => {
                open.push(output.len());
                text = rest;
            }
            _ => panic!("a field has no value: {text}"),
        }
    }
}

fn managed_fields(text: &str, output: &mut Vec<u8>) {
    output.push(b'{');
    for word in text.split_inclusive([' ', '\n', '(', ')']) {
        let name = word.trim_end_matches([' ', '\n', '(', ')']);
        if !name.is_empty() {
            output.extend(if output.ends_with(b"{") { &b"\""[..] } else { b",\"" });
            if name.contains('=') {
                let pairs = name.split(',').filter_map(|pair| pair.split_once('='));
                for (place, (key, value)) in pairs.enumerate() {
                    let quote = if value.parse::<u16>().is_ok() { "" } else { "\\\"" };
                    let before = if place == 0 { "k:{" } else { "," };
                    for part in [before, "\\\"", key, "\\\":", quote, value, quote] {
                        output.extend(part.as_bytes());
                    }
                }
                output.push(b'}');
            } else {
                output.extend(if name == "." { &b""[..] } else { b"f:" });
                output.extend(name.as_bytes());
            }
            output.extend(if word.ends_with('(') { &b"\":{"[..] } else { b"\":{}" });
        }
        if word.ends_with(')') {
            output.push(b'}');
        }
    }
    output.push(b'}');
}

/// Splits off the number at the start.
fn number(text: &str) -> (u64, &str) {
    let (digits, rest) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    (digits.parse().unwrap_or_else(|_| panic!("a number is missing: {text}")), rest)
}

/// Puts the length of everything from `start` in front of it.
fn insert_length(start: usize, output: &mut Vec<u8>) {
    let end = output.len();
    varint((end - start) as u64, output);
    let added = output.len() - end;
    output[start..].rotate_right(added);
}

fn varint(mut value: u64, output: &mut Vec<u8>) {
    while value > 127 {
        output.push(value as u8 | 128);
        value >>= 7;
    }
    output.push(value as u8);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(text: &str) -> Vec<u8> {
        let mut output = Vec::new();
        encode(text, &mut output);
        output
    }

    #[test]
    fn fields_are_encoded_as_protobuf() {
        assert_eq!(
            encoded("1=300 17(2'a (b)' 3())"),
            b"\x08\xac\x02\x8a\x01\x09\x12\x05a (b)\x1a\0"
        );
        let long = encoded(&format!("1(1'{}')", "a".repeat(200)));
        assert_eq!(long[..7], *b"\x0a\xcb\x01\x0a\xc8\x01a");
    }

    #[test]
    fn managed_fields_are_json() {
        let json = r#"{"f:a":{".":{},"k:{\"port\":80,\"protocol\":\"TCP\"}":{"f:b":{}}},"f:c":{}}"#;
        assert_eq!(encoded("1[a(. port=80,protocol=TCP(b))\n c]")[2..], *json.as_bytes());
    }
}
