//! Prints a long result while it is made, so that the memory holds only a part of it.

use mainstay_shell::failure::{Outcome, failed};
use mainstay_shell::print;

/// How much is collected for one write.
const WRITE_BYTES: usize = 64 << 10;

/// One entry of a result, as text or as JSON.
pub(super) struct Item {
    pub text: String,
    /// Whether the entry only says that its value or its changes exceed a limit.
    pub is_refusal: bool,
}

/// Prints `items` one after the other, or with `is_json` as one list. A refusal makes the command
/// fail only at the end, so that one object cannot hide the others.
pub(super) fn print_items(items: impl Iterator<Item = Item>, is_json: bool) -> Outcome {
    let mut pending = String::from(if is_json { "[" } else { "" });
    let mut refusals = 0;
    for (number, item) in items.enumerate() {
        if is_json && number > 0 {
            pending.push(',');
        }
        pending += &item.text;
        refusals += usize::from(item.is_refusal);
        if pending.len() >= WRITE_BYTES {
            print(pending.as_bytes())?;
            pending.clear();
        }
    }
    if is_json {
        pending += "]\n";
    }
    print(pending.as_bytes())?;
    if refusals > 0 {
        return Err(failed(format!(
            "--decode has left out what is too large, in {refusals} of the entries. Without it, \
             `get` prints the stored bytes"
        )));
    }
    Ok(())
}
