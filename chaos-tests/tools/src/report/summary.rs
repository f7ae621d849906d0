//! Prints any benchmark's measurements as tables or as JSON lines.

use super::{Measurement, cores, load_average};
use comfy_table::{CellAlignment, Table, presets};
use serde_json::{Map, Value, json};
use std::{collections::BTreeSet, time::Instant};

/// The time and the machine's load at the start of a benchmark.
#[derive(Clone, Copy, Debug)]
pub struct Start {
    at: Instant,
    load_average: f64,
}

impl Start {
    /// Reads the clock and the load average.
    pub fn now() -> Self {
        Self {
            at: Instant::now(),
            load_average: load_average(),
        }
    }
}

/// The measurements of one subject. It becomes one row of a table, or one JSON line.
#[derive(Clone, Debug, Default)]
pub struct Row {
    kind: &'static str,
    labels: Vec<(&'static str, Value)>,
    measurements: Vec<Measurement>,
    json_only: Map<String, Value>,
}

impl Row {
    /// Creates an empty row. Consecutive rows of one `kind` share a table, and must have the same labels.
    pub fn new(kind: &'static str) -> Self {
        Self {
            kind,
            ..Self::default()
        }
    }

    /// Adds a value that identifies the row, such as the tool's name.
    pub fn label(mut self, name: &'static str, value: impl Into<Value>) -> Self {
        self.labels.push((name, value.into()));
        self
    }

    /// Adds measurements.
    pub fn with(mut self, measurements: impl IntoIterator<Item = Measurement>) -> Self {
        self.measurements.extend(measurements);
        self
    }

    /// Adds a field that appears only in the JSON, such as the individual samples.
    pub fn json_only(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.json_only.insert(name.to_owned(), value.into());
        self
    }

    /// Removes all targets unless `is_judged`. The tools that Mooncake is compared with have no targets.
    pub fn judged_if(mut self, is_judged: bool) -> Self {
        for measurement in &mut self.measurements {
            measurement.target = measurement.target.filter(|_| is_judged);
        }
        self
    }

    /// Returns one message for each missed target.
    pub fn missed(&self) -> Vec<String> {
        let labels = self.labels.iter().map(|(name, value)| (*name, value));
        let subject = match describe(labels) {
            labels if labels.is_empty() => self.kind.to_owned(),
            labels => labels,
        };
        let misses = self.measurements.iter().filter_map(Measurement::miss);
        misses.map(|miss| format!("{subject}: {miss}")).collect()
    }

    fn cell(&self, name: &str) -> String {
        let Some(measurement) = self.measurements.iter().find(|m| m.name == name) else {
            return "–".to_owned();
        };
        match measurement.value.and(measurement.target) {
            Some(target) => format!("{measurement} ({target})"),
            None => measurement.to_string(),
        }
    }

    fn json(&self) -> Value {
        let mut line = Value::Object(self.json_only.clone());
        line["kind"] = self.kind.into();
        for (name, value) in &self.labels {
            line[*name] = value.clone();
        }
        for measurement in &self.measurements {
            line[&measurement.name] = measurement.json();
            if let Some(target) = measurement.target {
                line["targets"][&measurement.name] = json!(target);
            }
        }
        line
    }
}

/// Everything that a benchmark prints.
#[derive(Debug)]
pub struct Summary {
    /// The state of the machine when the benchmark began.
    pub start: Start,
    /// The benchmark's parameters, as a JSON object.
    pub setup: Value,
    /// The results so far.
    pub rows: Vec<Row>,
    /// Sentences that explain the tables. They are not part of the JSON.
    pub notes: Vec<String>,
}

impl Summary {
    /// Creates a summary without results. `setup` must be a JSON object.
    pub fn new(start: Start, setup: Value) -> Self {
        Self {
            start,
            setup,
            rows: Vec::new(),
            notes: Vec::new(),
        }
    }

    /// Returns one message for each missed target.
    pub fn missed(&self) -> Vec<String> {
        self.rows.iter().flat_map(Row::missed).collect()
    }

    /// Whether a measured value missed its target. Unlike [`Self::missed`], this ignores required values that are absent.
    pub fn has_bad_value(&self) -> bool {
        let mut measurements = self.rows.iter().flat_map(|row| &row.measurements);
        measurements.any(|m| m.value.is_some() && m.miss().is_some())
    }

    /// Prints the summary, and returns whether all targets were met.
    pub fn print(&self, as_json: bool) -> bool {
        match as_json {
            true => self.json_lines().iter().for_each(|line| println!("{line}")),
            false => print!("{}", self.text()),
        }
        self.missed().is_empty()
    }

    /// Formats the tables, the notes, the parameters, the machine's load and the missed targets.
    pub fn text(&self) -> String {
        let tables = self.rows.chunk_by(|a, b| a.kind == b.kind);
        let mut lines = Vec::from_iter(tables.map(|rows| table(rows).to_string()));
        lines.extend(self.notes.iter().cloned());
        let setup = self.setup.as_object().into_iter().flatten();
        lines.push(describe(setup.map(|(name, value)| (name.as_str(), value))));
        lines.push(format!(
            "{} cores; load average {:.2} before, {:.2} after; the run took {} s.",
            cores(),
            self.start.load_average,
            load_average(),
            self.start.at.elapsed().as_secs()
        ));
        lines.extend(self.missed().iter().map(|miss| format!("DOES NOT HOLD: {miss}")));
        lines.join("\n") + "\n"
    }

    /// Returns one JSON object that describes the run, followed by one for each row.
    pub fn json_lines(&self) -> Vec<Value> {
        let mut run = self.setup.clone();
        run["kind"] = "run".into();
        run["cores"] = cores().into();
        run["load_average_before"] = self.start.load_average.into();
        run["load_average_after"] = load_average().into();
        run["took_s"] = self.start.at.elapsed().as_secs_f64().into();
        run["does_not_hold"] = self.missed().into();
        [run].into_iter().chain(self.rows.iter().map(Row::json)).collect()
    }
}

/// Formats a label or a parameter without JSON's quotes.
fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => "–".to_owned(),
        other => other.to_string(),
    }
}

/// Lists the fields that have a value, as in `tool=aria2, followers=8`.
fn describe<'a>(fields: impl Iterator<Item = (&'a str, &'a Value)>) -> String {
    let present = fields.filter(|(_, value)| !value.is_null());
    Vec::from_iter(present.map(|(name, value)| format!("{name}={}", plain(value)))).join(", ")
}

/// Lays out rows of one kind, and omits the columns that have no value. A single row is listed from top to bottom.
fn table(rows: &[Row]) -> Table {
    let measurements = || rows.iter().flat_map(|row| &row.measurements);
    let mut unplaced = BTreeSet::from_iter(measurements().filter(|m| m.value.is_some()).map(|m| &m.name));
    let columns = measurements().filter(|m| unplaced.remove(&m.name));
    let columns = Vec::from_iter(columns.map(|m| m.name.as_str()));
    let labels = &rows[0].labels;
    let headings = labels
        .iter()
        .map(|(name, _)| *name)
        .chain(columns.iter().copied());
    let cells = |row: &Row| {
        let labels = row
            .labels
            .iter()
            .map(|(_, value)| format!("{:.70}", plain(value)));
        Vec::from_iter(labels.chain(columns.iter().map(|name| row.cell(name))))
    };

    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    let text_columns = if let [row] = rows {
        for (heading, cell) in headings.zip(cells(row)) {
            table.add_row([heading.to_owned(), cell]);
        }
        1
    } else {
        // Each word of a heading gets its own line, which keeps the columns narrow.
        table.set_header(Vec::from_iter(headings.map(|heading| heading.replace('_', "\n"))));
        table.add_rows(rows.iter().map(cells));
        labels.len()
    };
    for column in table.column_iter_mut().skip(text_columns) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Target;

    fn summary(ratios: &[(&str, Option<f64>)]) -> Summary {
        let mut summary = Summary::new(Start::now(), json!({"files": 4}));
        for &(tool, ratio) in ratios {
            let row = Row::new("transfer").label("tool", tool).with([
                Measurement::new("worst_ratio", ratio).require(Target::AtMost(1.1)),
                Measurement::count("runs", 3),
                Measurement::new("absent", None),
            ]);
            summary.rows.push(row.judged_if(tool == "mooncake"));
        }
        summary
    }

    #[test]
    fn text_shows_values_with_their_targets_and_omits_empty_columns() {
        let ratios = [("mooncake", Some(1.2)), ("aria2", Some(1.5))];
        for rows in [&ratios[..1], &ratios[..]] {
            let text = summary(rows).text();
            assert!(
                text.contains("1.200 (≤ 1.1)") && text.contains("files=4"),
                "{text}"
            );
            assert!(!text.contains("absent"), "{text}");
            let last = "DOES NOT HOLD: tool=mooncake: worst_ratio is 1.200, but must be ≤ 1.1\n";
            assert!(text.ends_with(last), "{text}");
        }
    }

    #[test]
    fn json_has_a_line_for_the_run_and_one_for_each_row() {
        let lines = summary(&[("mooncake", Some(1.0))]).json_lines();
        assert_eq!(lines[0]["files"], 4);
        assert_eq!(lines[0]["does_not_hold"], json!([]));
        let row = json!({
            "kind": "transfer",
            "tool": "mooncake",
            "worst_ratio": 1.0,
            "runs": 3,
            "absent": null,
            "targets": {"worst_ratio": {"at_most": 1.1}},
        });
        assert_eq!(lines[1..], [row]);
    }

    #[test]
    fn absent_required_value_misses_its_target_but_is_not_a_bad_value() {
        let absent = summary(&[("mooncake", None)]);
        assert_eq!((absent.missed().len(), absent.has_bad_value()), (1, false));
        assert!(summary(&[("mooncake", Some(1.2))]).has_bad_value());
    }
}
