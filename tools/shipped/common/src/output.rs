//! Tables, counts and quoting for text output.

use comfy_table::{ContentArrangement, Table, presets};
use std::{fmt::Display, path::Path};

/// A table with a header, without lines between rows.
pub fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED).set_header(header.to_vec());
    table
}

/// Renders a table without borders in at most `width` columns. The widest cells wrap.
pub fn compact_table(width: u16, header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header.to_vec());
    table.set_content_arrangement(ContentArrangement::Dynamic).set_width(width);
    for row in rows {
        table.add_row(row);
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.trim_fmt()
}

/// Formats a count with a regular noun: "1 day", "2 days", "2 copies", "2 batches".
pub fn plural<T: Display + PartialEq + From<u8>>(count: T, noun: &str) -> String {
    match noun.strip_suffix('y') {
        _ if count == T::from(1) => format!("{count} {noun}"),
        Some(stem) if !stem.ends_with(['a', 'e', 'o', 'u']) => format!("{count} {stem}ies"),
        _ if ["s", "x", "ch", "sh"].iter().any(|end| noun.ends_with(end)) => format!("{count} {noun}es"),
        _ => format!("{count} {noun}s"),
    }
}

/// Formats a path for a command that the user pastes into a shell, with quotes if it needs them.
#[must_use]
pub fn shell_word(path: &Path) -> String {
    let quoter = shlex::Quoter::new().allow_nul(true);
    quoter.quote(&path.to_string_lossy()).expect("only a NUL can fail, and it is allowed").into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_count_of_one_is_singular() {
        assert_eq!([0, 1, 2].map(|count| plural(count, "day")), ["0 days", "1 day", "2 days"]);
        assert_eq!(["copy", "batch"].map(|noun| plural(2, noun)), ["2 copies", "2 batches"]);
    }

    #[test]
    fn a_path_is_quoted_if_a_shell_would_change_it() {
        let words = ["/tmp/q-1/cluster.toml", "a b", "$HOME", "it's", ""].map(|it| shell_word(Path::new(it)));
        assert_eq!(words, ["/tmp/q-1/cluster.toml", "'a b'", "'$HOME'", "\"it's\"", "''"]);
    }
}
