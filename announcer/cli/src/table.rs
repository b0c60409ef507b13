//! Formats tables, lists, counts and durations.

use std::fmt::Display;

use super::style::{self, DIM, paint, visible_width, wrap};

/// Number of spaces between two columns.
const GAP: usize = 2;
/// Width below which a name is not shortened.
const MIN_NAME_WIDTH: usize = 30;

/// A table in kubectl's style.
#[derive(Debug, Clone, Default)]
pub struct TextTable {
    /// Each column begins with its title, if the table has a header.
    columns: Vec<Vec<String>>,
    /// The title of the column whose names may be shortened.
    names: Option<&'static str>,
    /// The titles of the columns that may be hidden, least important first.
    optional: &'static [&'static str],
}

/// Creates a table, which [`text`] formats.
pub fn table(header: &[&str]) -> TextTable {
    let mut table = TextTable::default();
    table.add_row(header);
    table
}

/// Formats `table` so that it fits the terminal.
pub fn text(table: &TextTable) -> String {
    table.fit(style::width())
}

impl TextTable {
    /// Appends a row, which must have a cell for each column.
    pub fn add_row(&mut self, cells: impl IntoIterator<Item = impl ToString>) {
        for (index, cell) in cells.into_iter().enumerate() {
            match self.columns.get_mut(index) {
                Some(column) => column.push(cell.to_string()),
                None => self.columns.push(vec![cell.to_string()]),
            }
        }
    }

    /// Appends a column, which must have a cell for each row.
    pub(crate) fn add_column(&mut self, title: &str, cells: impl Iterator<Item = String>) {
        self.columns.push(std::iter::once(title.to_owned()).chain(cells).collect());
    }

    /// Unless `wide` is set, lets a narrow terminal hide the `optional` columns, in that order, and shorten the long
    /// names in the column `names`.
    pub(crate) fn compact_unless(self, wide: bool, names: &'static str, optional: &'static [&'static str]) -> Self {
        if wide { self } else { Self { names: Some(names), optional, ..self } }
    }

    /// Formats the table for a terminal of `width` columns. If hiding columns is not enough, the widest cells are
    /// wrapped at spaces. Words are never broken, so a very narrow terminal can still be exceeded.
    pub(crate) fn fit(&self, width: Option<usize>) -> String {
        let available = width.unwrap_or(usize::MAX);
        let mut columns: Vec<_> = self.columns.iter().map(|cells| Column::new(cells, self.names)).collect();
        let mut hidden: Vec<&str> = Vec::new();
        for title in self.optional {
            if total_width(&columns, |column| column.preferred) > available {
                hidden.extend(columns.extract_if(.., |column| column.cells[0] == *title).map(|_| *title));
            }
        }
        // Shorten names before wrapping any cell.
        while total_width(&columns, |column| column.width) > available {
            let shrinkable = columns.iter_mut().filter(|column| column.width > column.minimum);
            let Some(widest) = shrinkable.max_by_key(|one| (one.width > one.preferred, one.width)) else { break };
            widest.width -= 1;
        }
        let mut text: String = (0..self.columns.first().map_or(0, Vec::len)).map(|at| row(&columns, at)).collect();
        if !hidden.is_empty() {
            text += &style::paragraph(0, &paint(DIM, format!("Use -o wide to see {}.", list(hidden))));
        }
        text
    }
}

/// A column during layout.
struct Column<'t> {
    cells: &'t [String],
    width: usize,
    /// The width for which optional columns are hidden.
    preferred: usize,
    minimum: usize,
    has_names: bool,
}

impl<'t> Column<'t> {
    fn new(cells: &'t [String], names: Option<&str>) -> Self {
        let longest = |separators: &[char]| {
            cells.iter().flat_map(|cell| cell.split(separators)).map(visible_width).max().unwrap_or(0)
        };
        let (width, has_names) = (longest(&['\n']), names == Some(cells[0].as_str()));
        let limit = if has_names { MIN_NAME_WIDTH } else { width };
        Self { cells, width, preferred: width.min(limit), minimum: longest(&['\n', ' ']).min(limit), has_names }
    }

    fn lines(&self, row: usize) -> Vec<String> {
        let lines = wrap(&self.cells[row], self.width);
        if self.has_names { lines.iter().map(|name| shorten(name, self.width)).collect() } else { lines }
    }
}

fn total_width(columns: &[Column<'_>], width: fn(&Column<'_>) -> usize) -> usize {
    columns.iter().map(|column| width(column) + GAP).sum::<usize>().saturating_sub(GAP)
}

fn row(columns: &[Column<'_>], row: usize) -> String {
    let cells: Vec<_> = columns.iter().map(|column| column.lines(row)).collect();
    let mut text = String::new();
    for index in 0..cells.iter().map(Vec::len).max().unwrap_or(0) {
        let mut line = String::new();
        for (cell, column) in cells.iter().zip(columns) {
            let part = cell.get(index).map_or("", String::as_str);
            line = line + part + &" ".repeat(column.width.saturating_sub(visible_width(part)) + GAP);
        }
        text = text + line.trim_end() + "\n";
    }
    text
}

/// Removes the middle of a name that is longer than `width`. Generated names differ at their end.
fn shorten(name: &str, width: usize) -> String {
    let characters: Vec<char> = name.chars().collect();
    if characters.len() <= width {
        return name.to_owned();
    }
    let start = width / 4;
    characters[..start].iter().chain(&['…']).chain(&characters[characters.len() + start + 1 - width..]).collect()
}

pub fn list<T: Display>(items: impl IntoIterator<Item = T>) -> String {
    let items: Vec<_> = items.into_iter().map(|item| item.to_string()).collect();
    if items.is_empty() { "-".to_owned() } else { items.join(", ") }
}

/// Lists the first `max` of `items`, followed by the number of the others.
pub fn list_some(items: &[impl Display], max: usize) -> String {
    let shown = list(items.iter().take(max));
    if items.len() > max { format!("{shown} and {} more", items.len() - max) } else { shown }
}

/// Formats a number with the singular or the plural of its unit.
pub fn count(count: usize, one: &str, many: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { many })
}

pub fn with_notes(rows: &str, notes: &str) -> String {
    if notes.is_empty() { rows.to_owned() } else { format!("{rows}\n{notes}") }
}

/// Formats a duration with at most two units, such as `2d 3h` or `5m 7s`.
pub fn duration(seconds: u64) -> String {
    let units = [(seconds / 86_400, "d"), (seconds / 3_600 % 24, "h"), (seconds / 60 % 60, "m"), (seconds % 60, "s")];
    let shown: Vec<_> = units.iter().skip_while(|(value, _)| *value == 0).take(2).collect();
    if shown.is_empty() {
        return "0s".to_owned();
    }
    shown.iter().map(|(value, unit)| format!("{value}{unit}")).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::style::{BAD, plain};

    fn example() -> TextTable {
        let mut rows = table(&["SERVICE", "HEALTH", "REASON"]);
        rows.add_row(["media/jellyfin", &paint(BAD, "not ready"), "the only endpoint is on node worker-1"]);
        rows
    }

    #[test]
    fn narrow_table_wraps_between_words_and_ignores_colour() {
        insta::assert_snapshot!(plain(&example().fit(Some(42))), @r"
        SERVICE         HEALTH     REASON
        media/jellyfin  not ready  the only
                                   endpoint is on
                                   node worker-1
        ");
    }

    #[test]
    fn table_keeps_every_word_whole_at_any_width() {
        let words = |width| {
            let mut words: Vec<_> = plain(&example().fit(width)).split_whitespace().map(str::to_owned).collect();
            words.sort();
            words
        };
        for width in 1..80 {
            assert_eq!(words(Some(width)), words(None));
            assert!(example().fit(Some(width)).lines().all(|line| visible_width(line) <= width.max(32)));
        }
    }

    #[test]
    fn durations_are_formatted_with_at_most_two_units() {
        assert_eq!(duration(0), "0s");
        assert_eq!(duration(61), "1m 1s");
        assert_eq!(duration(3_600), "1h 0m");
        assert_eq!(duration(200_000), "2d 7h");
    }
}
