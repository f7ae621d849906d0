//! Tables that fit the terminal, or 100 columns.

use comfy_table::{Attribute, Cell, ContentArrangement, presets};
use mooncake_proto::text::escape;
use std::fmt::Display;

const GAP: u16 = 2;
/// The width that a table aims at where there is no terminal.
const USUAL_WIDTH: usize = 100;
/// The columns that hold sentences. No other column is dropped to make space for them.
const FREE_TEXT: [&str; 2] = ["ERROR", "WAITING"];

/// A cell with escaped content.
pub(crate) fn cell(content: impl Display) -> Cell {
    Cell::new(escape(&content.to_string()))
}

pub(crate) struct Table {
    header: &'static [&'static str],
    optional: &'static [&'static str],
    wide: &'static [&'static str],
    spare: &'static [&'static str],
    rows: Vec<Vec<Cell>>,
}

pub(crate) fn table(header: &'static [&'static str]) -> Table {
    Table {
        header,
        optional: &[],
        wide: &[],
        spare: &[],
        rows: Vec::new(),
    }
}

/// Renders the table to fit the terminal. Piped output always has one line per row.
pub(crate) fn render(table: Table) -> String {
    table.fit(terminal_width().unwrap_or(usize::MAX))
}

fn terminal_width() -> Option<usize> {
    comfy_table::Table::new()
        .width()
        .filter(|width| *width > 0)
        .map(usize::from)
}

impl Table {
    /// Shows these columns only if a row has a value in them.
    pub(crate) fn optional(self, optional: &'static [&'static str]) -> Self {
        Self { optional, ..self }
    }

    /// Shows these columns only with `-o wide`.
    pub(crate) fn wide(self, wide: &'static [&'static str]) -> Self {
        Self { wide, ..self }
    }

    /// Marks these columns as expendable. Without `-o wide`, they are dropped in this order until the table fits.
    pub(crate) fn spare(self, spare: &'static [&'static str]) -> Self {
        Self { spare, ..self }
    }

    /// Whether the table is too wide even without its spare columns.
    pub(crate) fn overflows(&self) -> bool {
        self.choose_columns().1
    }

    fn is_empty(&self, column: usize) -> bool {
        self.rows.iter().all(|row| row[column].content() == "-")
    }

    fn widths(&self) -> Vec<usize> {
        let all = Vec::from_iter(0..self.header.len());
        self.layout(&all)
            .column_max_content_widths()
            .into_iter()
            .map(usize::from)
            .collect()
    }

    /// The columns to show, and whether they are too wide.
    fn choose_columns(&self) -> (Vec<usize>, bool) {
        let mut columns = Vec::from_iter(0..self.header.len());
        if super::is_wide() {
            return (columns, false);
        }
        let is_among = |names: &[&str], column: usize| names.contains(&self.header[column]);
        let is_optional = |column| is_among(self.optional, column) || is_among(&FREE_TEXT, column);
        columns.retain(|&c| !(is_among(self.wide, c) || (is_optional(c) && self.is_empty(c))));
        let (widths, limit) = (self.widths(), terminal_width().unwrap_or(USUAL_WIDTH));
        let overflows = |columns: &[usize]| {
            total_width(
                columns
                    .iter()
                    .filter(|&&c| !is_among(&FREE_TEXT, c))
                    .map(|&c| widths[c]),
            ) > limit
        };
        for name in self.spare {
            if overflows(&columns) {
                columns.retain(|&c| self.header[c] != *name);
            }
        }
        let overflows = overflows(&columns);
        (columns, overflows)
    }

    pub(crate) fn add_row(&mut self, row: Vec<Cell>) {
        self.rows.push(row);
    }

    /// Drops empty columns, and then moves the widest ones to lines below their rows, until the rest fits. Values are
    /// never cut or wrapped, so that paths and ids can be copied.
    fn fit(&self, width: usize) -> String {
        let ((chosen, _), widths) = (self.choose_columns(), self.widths());
        let mut columns = chosen.clone();
        while total_width(columns.iter().map(|&c| widths[c])) > width
            && let Some(widest) =
                (1..columns.len()).max_by_key(|&at| (self.is_empty(columns[at]), widths[columns[at]]))
        {
            columns.remove(widest);
        }
        let rows = std::iter::once(&[][..]).chain(self.rows.iter().map(Vec::as_slice));
        let mut text = String::new();
        for (line, row) in self.layout(&columns).lines().zip(rows) {
            text += &format!("{}\n", line.trim_end());
            for (column, cell) in row.iter().enumerate() {
                if chosen.contains(&column) && !columns.contains(&column) && cell.content() != "-" {
                    text += &format!("  {}: {}\n", self.header[column].to_lowercase(), cell.content());
                }
            }
        }
        text
    }

    fn layout(&self, columns: &[usize]) -> comfy_table::Table {
        let mut table = comfy_table::Table::new();
        table.load_style(presets::NOTHING);
        table.set_content_arrangement(ContentArrangement::Disabled);
        table.style_text_only();
        if super::no_color() {
            table.force_no_tty();
        }
        table.set_header(
            columns
                .iter()
                .map(|&c| Cell::new(self.header[c]).add_attribute(Attribute::Bold)),
        );
        for row in &self.rows {
            table.add_row(columns.iter().map(|&c| row[c].clone()));
        }
        for column in table.column_iter_mut() {
            column.set_padding((0, GAP));
        }
        table
    }
}

fn total_width(widths: impl Iterator<Item = usize>) -> usize {
    let gap = usize::from(GAP);
    widths.map(|width| width + gap).sum::<usize>().saturating_sub(gap)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_optional_column_appears_with_its_first_value() {
        let mut pins = table(&["NAME", "STEP", "JOBS"]).optional(&["STEP"]);
        pins.add_row(["a", "-", "-"].map(cell).into());
        assert!(!pins.fit(80).contains("STEP") && pins.fit(80).contains("JOBS"));
        pins.add_row(["b", "7", "-"].map(cell).into());
        assert!(pins.fit(80).contains("STEP"));
    }

    #[test]
    fn empty_columns_are_dropped_before_any_value_moves_below_its_row() {
        let mut pins = table(&["NAME", "CURRENT", "PENDING", "JOBS"]);
        pins.add_row(["chat", "org/name@v3 (82748cf)", "-", "-"].map(cell).into());
        let rows = |width| {
            pins.fit(width)
                .lines()
                .skip(1)
                .map(String::from)
                .collect::<Vec<_>>()
        };
        assert_eq!(rows(80), ["chat  org/name@v3 (82748cf)  -        -"]);
        assert_eq!(rows(30), ["chat  org/name@v3 (82748cf)"]);
        assert_eq!(rows(20), ["chat", "  current: org/name@v3 (82748cf)"]);
    }
}
