//! Tables that fit the terminal.

use comfy_table::{Attribute, Cell, ContentArrangement, presets};
use mooncake_proto::text::escape;
use std::fmt::Display;

const GAP: u16 = 2;

/// A cell with escaped content.
pub(crate) fn cell(content: impl Display) -> Cell {
    Cell::new(escape(&content.to_string()))
}

pub(crate) struct Table {
    header: &'static [&'static str],
    optional: &'static [&'static str],
    rows: Vec<Vec<Cell>>,
}

pub(crate) fn table(header: &'static [&'static str]) -> Table {
    Table {
        header,
        optional: &[],
        rows: Vec::new(),
    }
}

/// Piped output always has one line per row.
pub(crate) fn render(table: Table) -> String {
    let terminal = comfy_table::Table::new().width().filter(|width| *width > 0);
    table.fit(terminal.map_or(usize::MAX, usize::from))
}

impl Table {
    /// Shows these columns only if a row has a value in them.
    pub(crate) fn optional(self, optional: &'static [&'static str]) -> Self {
        Self { optional, ..self }
    }

    pub(crate) fn add_row(&mut self, row: Vec<Cell>) {
        self.rows.push(row);
    }

    /// Drops empty columns, and then moves the widest ones to lines below their rows, until the rest fits. Values are
    /// never cut or wrapped, so that paths and ids can be copied.
    fn fit(&self, width: usize) -> String {
        let mut columns: Vec<usize> = (0..self.header.len()).collect();
        let widths = self.layout(&columns).column_max_content_widths();
        let gap = usize::from(GAP);
        let is_empty = |column: usize| self.rows.iter().all(|row| row[column].content() == "-");
        columns.retain(|&c| !(self.optional.contains(&self.header[c]) && is_empty(c)));
        while columns
            .iter()
            .map(|&c| usize::from(widths[c]) + gap)
            .sum::<usize>()
            - gap
            > width
            && let Some(widest) =
                (1..columns.len()).max_by_key(|&at| (is_empty(columns[at]), widths[columns[at]]))
        {
            columns.remove(widest);
        }
        let rows = std::iter::once(&[][..]).chain(self.rows.iter().map(Vec::as_slice));
        let mut text = String::new();
        for (line, row) in self.layout(&columns).lines().zip(rows) {
            text += &format!("{}\n", line.trim_end());
            for (column, cell) in row.iter().enumerate() {
                if !columns.contains(&column) && cell.content() != "-" {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_optional_column_appears_with_its_first_value() {
        let mut pins = table(&["NAME", "STEP", "ERROR"]).optional(&["STEP"]);
        pins.add_row(["a", "-", "-"].map(cell).into());
        assert!(!pins.fit(80).contains("STEP") && pins.fit(80).contains("ERROR"));
        pins.add_row(["b", "7", "-"].map(cell).into());
        assert!(pins.fit(80).contains("STEP"));
    }

    #[test]
    fn empty_columns_go_before_any_value_moves() {
        let mut pins = table(&["NAME", "CURRENT", "PENDING", "ERROR"]);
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
