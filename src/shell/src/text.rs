//! Text formats that scripts depend on: Go's quotes, hex, sizes and tables.

use base64::prelude::{BASE64_STANDARD, Engine};
use comfy_table::{
    Cell, CellAlignment, ContentArrangement, ContentLineStyle, LineStyle, Table, TableStyle,
};
use mainstay_config::goflag;
pub use mainstay_stats::units::size;
use mainstay_types::text::printable;

/// Quotes bytes like Go's `%q`. Bytes that are not valid UTF-8 become `\x…`.
pub fn quote(bytes: &[u8]) -> String {
    let mut quoted = String::from("\"");
    for chunk in bytes.utf8_chunks() {
        let valid = goflag::quote(chunk.valid());
        quoted.push_str(&valid[1..valid.len() - 1]);
        for byte in chunk.invalid() {
            quoted.push_str(&format!("\\x{byte:02x}"));
        }
    }
    quoted.push('"');
    quoted
}

/// Writes each byte as `\x6b`.
pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect()
}

/// Writes each byte as `6b`.
pub fn hex_digits(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Encodes as standard base64 with padding.
pub fn base64(bytes: &[u8]) -> String {
    BASE64_STANDARD.encode(bytes)
}

/// etcdctl's table style: thin borders, and no separators between the rows.
const LIGHT: TableStyle = TableStyle::new()
    .top_border(LineStyle::new('┌', '─', '┬', '┐'))
    .header_lines(ContentLineStyle::new('│', '│', '│'))
    .header_separator(LineStyle::new('├', '─', '┼', '┤'))
    .content_lines(ContentLineStyle::new('│', '│', '│'))
    .bottom_border(LineStyle::new('└', '─', '┴', '┘'));

/// Draws a table with thin lines. The headers are in capital letters and centred, and the cells are
/// aligned to the right.
pub fn table(heads: &[&str], rows: &[Vec<String>]) -> String {
    let mut table = Table::new();
    table.load_style(LIGHT).set_content_arrangement(ContentArrangement::Disabled);
    let width_of = |text: &str| text.chars().count();
    let heads = heads.iter().enumerate().map(|(column, text)| {
        let text = text.replace('_', " ").to_uppercase();
        let widest_cell = rows.iter().map(|row| width_of(&row[column])).max().unwrap_or(0);
        // Centre the heading by hand, so that the extra space of uneven padding goes on the right.
        let left = widest_cell.saturating_sub(width_of(&text)) / 2;
        Cell::new(format!("{:left$}{text}", "")).set_alignment(CellAlignment::Left)
    });
    table.set_header(heads);
    for row in rows {
        table.add_row(
            row.iter().map(|cell| Cell::new(printable(cell)).set_alignment(CellAlignment::Right)),
        );
    }
    let mut text = table.to_string();
    text.push('\n');
    text
}

/// The longest cell of [`columns`]. One long key would otherwise pad all rows to its length. A
/// Kubernetes name with its namespace has at most 317 characters.
const CELL_CHARS_MAX: usize = 500;

/// Formats rows as a table without borders. `numbers` has the indexes of the numeric columns, which
/// are aligned to the right.
pub fn columns<const N: usize>(
    rows: impl Iterator<Item = [String; N]>,
    numbers: std::ops::Range<usize>,
) -> String {
    let mut table = Table::new();
    table
        .load_style(TableStyle::new())
        .set_content_arrangement(ContentArrangement::Disabled)
        .add_rows(rows.map(|row| row.map(|cell| shortened(printable(&cell)))));
    for (number, column) in table.column_iter_mut().enumerate() {
        column.set_padding((0, 2));
        column.set_cell_alignment(if numbers.contains(&number) {
            CellAlignment::Right
        } else {
            CellAlignment::Left
        });
    }
    table.trim_fmt() + "\n"
}

fn shortened(mut cell: String) -> String {
    if let Some((end, _)) = cell.char_indices().nth(CELL_CHARS_MAX) {
        cell.replace_range(end.., "…");
    }
    cell
}

/// Returns the output of `version` in the format of `tool`, which is etcdctl or etcdutl. Scripts
/// parse it, so Mainstay's own version is omitted if the program was invoked under that name.
pub fn version(tool: &str, args: &[std::ffi::OsString]) -> String {
    let etcd = mainstay_config::ETCD_VERSION;
    let api = etcd.rsplit_once('.').map_or(etcd, |(api, _)| api);
    let mut text = format!("{tool} version: {etcd}\nAPI version: {api}\n");
    if !args.first().is_some_and(|program| std::path::Path::new(program).ends_with(tool)) {
        text += concat!("Mainstay version: ", env!("CARGO_PKG_VERSION"), "\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_quote_as_in_go() {
        assert_eq!(quote(b"a\"b\n\xff\xc3\xa9"), "\"a\\\"b\\n\\xff\u{e9}\"");
        assert_eq!(hex(b"k1"), "\\x6b\\x31");
    }

    #[test]
    fn a_cell_neither_acts_on_a_terminal_nor_widens_all_rows() {
        let rows = ["a\n\u{1b}[2J".to_owned(), "é".repeat(50_000)].map(|it| [it, "x".to_owned()]);
        let text = columns(rows.into_iter(), 0..0);
        assert!(text.starts_with(r"a\n\u{1b}[2J") && text.len() < 2000, "{text}");
    }

    #[test]
    fn base64_pads() {
        let cases =
            [("", ""), ("f", "Zg=="), ("fo", "Zm8="), ("foo", "Zm9v"), ("foob", "Zm9vYg==")];
        for (plain, coded) in cases {
            assert_eq!(base64(plain.as_bytes()), coded);
        }
        assert_eq!(base64(&[0xfb, 0xff]), "+/8=");
    }

    #[test]
    fn sizes_have_two_digits_or_more() {
        let cases = [
            (0, "0 B"),
            (9, "9 B"),
            (10, "10 B"),
            (999, "999 B"),
            (1000, "1.0 kB"),
            (20_480, "20 kB"),
            (25_000, "25 kB"),
            (24_576, "25 kB"),
            (24_500, "24 kB"),
            (25_500, "26 kB"),
            (2_147_483_648, "2.1 GB"),
        ];
        for (bytes, text) in cases {
            assert_eq!(size(bytes), text);
        }
    }

    #[test]
    fn tables_have_light_lines_and_align_right() {
        let text = table(&["ID", "is_learner"], &[vec!["8e9e1".into(), "false".into()]]);
        let drawn = "\
┌───────┬────────────┐
│  ID   │ IS LEARNER │
├───────┼────────────┤
│ 8e9e1 │      false │
└───────┴────────────┘
";
        assert_eq!(text, drawn);
    }
}
