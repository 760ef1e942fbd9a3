//! Reads a message from JSON, by the same rules as etcd.
//!
//! etcd's gateway uses the JSON of Go's protobuf library. It is stricter in some places than
//! protobuf's documentation, and more lenient in others:
//! - A field may appear only once, counting both spellings of its name and null values. A message
//!   has at most one field of a `oneof`.
//! - Bytes are base64 with the standard alphabet or the one for URLs, but not with both. The text
//!   has its whole padding, or none. Line breaks in it are ignored.
//! - A number may be a string, and may have a fraction or an exponent if its value is an integer.
//! - An enum is a name or a number. Unknown names count as left out, like unknown fields.
//!
//! The error messages are those of that library, with one exception: errors in the syntax have the
//! words of our own parser.
//!
//! Left out: the library reads only the beginning of a number in a string, so it accepts `"1,x"`.
//! Here, this is an error.

use std::borrow::Cow;
use std::collections::BTreeSet;

use base64::Engine as _;
use base64::alphabet::{STANDARD, URL_SAFE};
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use mainstay_command::Rejection;
use mainstay_errors::status::rejected;
use mainstay_proto::TXN_DEPTH_MAX;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, Value};
use serde::de::IgnoredAny;
use tonic::Status;

/// The maximum nesting depth of messages, which only transactions can reach. Each level of a
/// transaction takes two messages (`TxnRequest` and `RequestOp`), and the innermost request one.
const DEPTH_MAX: usize = 2 * TXN_DEPTH_MAX + 1;

/// The maximum nesting depth of objects and arrays in the value of an unknown field.
const BRACKETS_MAX: usize = 10_000;

/// Parses `json` as a protobuf message of the type `kind`.
///
/// NB: Errors may quote the input. Auth requests can contain passwords, so their errors give only
/// the line and column.
pub(super) fn from_json(kind: &MessageDescriptor, json: &[u8]) -> Result<DynamicMessage, Status> {
    let text = std::str::from_utf8(json)
        .map_err(|_| Status::invalid_argument("proto: syntax error: invalid UTF-8 in string"))?;
    let syntax = serde_json::from_str::<IgnoredAny>(text);
    syntax.map_err(|error| Status::invalid_argument(error.to_string()))?;
    let is_secret = kind.name().starts_with("Auth");
    Reader { text, at: 0, is_secret }.message(kind, DEPTH_MAX)
}

/// A JSON token. Commas and colons are skipped, because the syntax is known to be valid.
enum Token<'a> {
    /// The beginning of an object or a list.
    Open,
    /// The end of an object or a list.
    Close,
    String(Cow<'a, str>),
    /// A number, `true`, `false` or `null`.
    Word(&'a str),
}

/// A cursor in JSON text whose syntax has already been validated.
struct Reader<'a> {
    text: &'a str,
    at: usize,
    /// Whether the text may contain a password, so that errors must not quote it.
    is_secret: bool,
}

/// Returns the raw JSON token at the start of `text`. A string includes its quotes.
fn first(text: &str) -> &str {
    let length = match text.as_bytes().first() {
        Some(b'"') => string_length(text),
        Some(b'{' | b'}' | b'[' | b']') => 1,
        _ => {
            let ends = |letter: char| !letter.is_ascii_alphanumeric() && !"+-.".contains(letter);
            text.find(ends).unwrap_or(text.len())
        }
    };
    &text[..length]
}

/// Returns the length of the JSON string at the start of `text`, with its quotes.
fn string_length(text: &str) -> usize {
    let mut end = 1;
    while let Some(quote) = text[end..].find('"') {
        end += quote + 1;
        // A quote ends the string unless an odd number of backslashes precedes it.
        let before = text[1..end - 1].bytes().rev();
        let backslashes = before.take_while(|byte| *byte == b'\\').count();
        if backslashes % 2 == 0 {
            return end;
        }
    }
    text.len()
}

impl<'a> Reader<'a> {
    /// Moves to the next token, and returns the text from there on.
    fn rest(&mut self) -> &'a str {
        let rest = self.text[self.at..].trim_start_matches([' ', '\t', '\r', '\n', ',', ':']);
        self.at = self.text.len() - rest.len();
        rest
    }

    fn next(&mut self) -> Result<Token<'a>, Status> {
        let raw = first(self.rest());
        let token = match raw.as_bytes().first() {
            Some(b'{' | b'[') => Token::Open,
            Some(b'}' | b']') => Token::Close,
            Some(b'"') => Token::String(self.string(raw)?),
            _ => Token::Word(raw),
        };
        self.at += raw.len();
        Ok(token)
    }

    /// Strips the quotes from the string token `raw`, and resolves its escapes.
    fn string(&self, raw: &'a str) -> Result<Cow<'a, str>, Status> {
        let inside = &raw[1..raw.len() - 1];
        if !inside.contains('\\') {
            return Ok(Cow::Borrowed(inside));
        }
        // This can fail despite the syntax check, which accepts unpaired UTF-16 surrogates.
        let string = serde_json::from_str::<String>(raw).map(Cow::Owned);
        string.map_err(|_| self.error(self.at, "syntax error ", "invalid escape code in string"))
    }

    /// Builds a parse error with the line and column of byte offset `at`. `before` is a prefix for
    /// the message, such as "syntax error ".
    fn error(&self, at: usize, before: &str, reason: &str) -> Status {
        let read = &self.text[..at];
        let line = read.matches('\n').count() + 1;
        let column = read.rsplit('\n').next().unwrap_or_default().chars().count() + 1;
        Status::invalid_argument(if self.is_secret {
            format!("the request is not valid at line {line} column {column}")
        } else {
            format!("proto: {before}(line {line}:{column}): {reason}")
        })
    }

    /// Consumes the opening bracket of an object or array.
    fn open(&mut self, bracket: char) -> Result<(), Status> {
        let rest = self.rest();
        if !rest.starts_with(bracket) {
            let reason = format!("unexpected token {}", first(rest));
            return Err(self.error(self.at, "syntax error ", &reason));
        }
        self.at += 1;
        Ok(())
    }

    /// Skips one value, including everything nested in it.
    fn skip(&mut self) -> Result<(), Status> {
        let mut depth = 0;
        loop {
            match self.next()? {
                Token::Open => depth += 1,
                Token::Close => depth -= 1,
                Token::String(_) | Token::Word(_) => {}
            }
            if depth == 0 {
                return Ok(());
            }
            if depth > BRACKETS_MAX {
                return Err(Status::invalid_argument("the request exceeded max depth"));
            }
        }
    }

    /// Reads a JSON object as a message of the type `kind`. `depth` is the number of nesting levels
    /// still allowed.
    fn message(
        &mut self,
        kind: &MessageDescriptor,
        depth: usize,
    ) -> Result<DynamicMessage, Status> {
        if depth == 0 {
            return Err(rejected(&Rejection::TooManyOps));
        }
        self.open('{')?;
        let mut message = DynamicMessage::new(kind.clone());
        let mut seen = BTreeSet::new();
        loop {
            let raw = self.rest();
            let at = self.at;
            let Token::String(name) = self.next()? else { return Ok(message) };
            let field = kind.get_field_by_json_name(&name);
            let Some(field) = field.or_else(|| kind.get_field_by_name(&name)) else {
                self.skip()?;
                continue;
            };

            let is_new = seen.insert(field.number());
            if !is_new {
                return Err(self.error(at, "", &format!("duplicate field {}", first(raw))));
            }
            if self.rest().starts_with("null") {
                self.skip()?;
                continue;
            }
            if let Some(oneof) = field.containing_oneof()
                && oneof.fields().any(|other| message.has_field(&other))
            {
                let raw = first(raw);
                let name = oneof.full_name();
                let reason = format!("error parsing {raw}, oneof {name} is already set");
                return Err(self.error(at, "", &reason));
            }

            let value = if field.is_list() {
                Some(Value::List(self.list(&field, depth)?))
            } else {
                self.value(&field, depth)?
            };
            if let Some(value) = value {
                message.set_field(&field, value);
            }
        }
    }

    fn list(&mut self, field: &FieldDescriptor, depth: usize) -> Result<Vec<Value>, Status> {
        self.open('[')?;
        let mut list = Vec::new();
        while !self.rest().starts_with(']') {
            list.extend(self.value(field, depth)?);
        }
        self.at += 1;
        Ok(list)
    }

    /// Reads one value of a field. Returns `None` for an unknown enum name, which is ignored.
    fn value(&mut self, field: &FieldDescriptor, depth: usize) -> Result<Option<Value>, Status> {
        let kind = field.kind();
        if let Kind::Message(kind) = &kind {
            return Ok(Some(Value::Message(self.message(kind, depth - 1)?)));
        }
        let raw = self.rest();
        let at = self.at;
        let value = match (&kind, self.next()?) {
            (Kind::Bool, Token::Word("true")) => Some(Value::Bool(true)),
            (Kind::Bool, Token::Word("false")) => Some(Value::Bool(false)),
            (Kind::String, Token::String(text)) => Some(Value::String(text.into_owned())),
            (Kind::Bytes, Token::String(text)) => bytes(&text).map(|it| Value::Bytes(it.into())),
            (Kind::Enum(kind), Token::String(name)) => {
                let Some(value) = kind.get_value_by_name(&name) else { return Ok(None) };
                Some(Value::EnumNumber(value.number()))
            }
            (Kind::Enum(_), Token::Word(word)) => {
                integer(word).and_then(|it| it.try_into().ok()).map(Value::EnumNumber)
            }
            (kind, Token::Word(word)) => number(kind, word),
            (kind, Token::String(text)) => number(kind, &text),
            (_, Token::Open | Token::Close) => None,
        };
        let invalid = || {
            let kind = type_name(&kind);
            let name = field.json_name();
            let raw = first(raw);
            self.error(at, "", &format!("invalid value for {kind} field {name}: {raw}"))
        };
        value.ok_or_else(invalid).map(Some)
    }
}

/// Returns the name of a protobuf type, for error messages.
fn type_name(kind: &Kind) -> String {
    match kind {
        Kind::Enum(_) => "enum".to_owned(),
        kind => format!("{kind:?}"),
    }
}

/// Decodes base64 as etcd does: in the standard or the URL-safe alphabet, with full padding or
/// none, and ignoring line breaks.
fn bytes(text: &str) -> Option<Vec<u8>> {
    let is_padded = text.len().is_multiple_of(4);
    let padding = if is_padded {
        DecodePaddingMode::RequireCanonical
    } else {
        DecodePaddingMode::RequireNone
    };
    let alphabet = if text.contains(['-', '_']) { &URL_SAFE } else { &STANDARD };
    let config = GeneralPurposeConfig::new()
        .with_decode_allow_trailing_bits(true)
        .with_decode_padding_mode(padding);
    // NB: Strip line breaks only now. As in etcd, they count towards the length that decides
    // `is_padded`.
    let breaks = ['\r', '\n'];
    let text =
        if text.contains(breaks) { text.replace(breaks, "").into() } else { Cow::from(text) };
    GeneralPurpose::new(alphabet, config).decode(text.as_bytes()).ok()
}

fn number(kind: &Kind, text: &str) -> Option<Value> {
    let number = integer(text)?;
    Some(match kind {
        Kind::Int32 => Value::I32(number.try_into().ok()?),
        Kind::Int64 => Value::I64(number.try_into().ok()?),
        Kind::Uint32 => Value::U32(number.try_into().ok()?),
        Kind::Uint64 => Value::U64(number.try_into().ok()?),
        _ => return None,
    })
}

/// Returns the value of a JSON number if it is an integer.
fn integer(text: &str) -> Option<i128> {
    let are_digits = |text: &str| !text.is_empty() && text.bytes().all(|it| it.is_ascii_digit());
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, "0"));
    let positive = whole.strip_prefix('-').unwrap_or(whole);
    let begins_with_zero = positive.len() > 1 && positive.starts_with('0');
    let exponent_digits = exponent.strip_prefix(['+', '-']).unwrap_or(exponent);
    if begins_with_zero || ![positive, fraction, exponent_digits].into_iter().all(are_digits) {
        return None;
    }
    let fraction = fraction.trim_end_matches('0');
    let digits = [positive, fraction].concat();
    let significant = digits.trim_end_matches('0');
    if significant.is_empty() {
        return Some(0);
    }
    // The value is `significant` padded with zeros up to the decimal point, which the exponent
    // shifts. A negative number of zeros means that the value is not an integer.
    let point = exponent.parse::<i64>().ok()?.checked_add_unsigned(positive.len() as u64)?;
    let zeros = u32::try_from(point.checked_sub_unsigned(significant.len() as u64)?).ok()?;
    let value = significant.parse::<i128>().ok()?.checked_mul(10_i128.checked_pow(zeros)?)?;
    Some(if whole.starts_with('-') { -value } else { value })
}
