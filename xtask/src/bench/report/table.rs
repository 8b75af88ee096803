//! The result of one benchmark: a column for each side or variant, and a row for each figure.

use std::collections::BTreeSet;
use std::fmt::Write;

use serde_json::{Value, json};

use crate::bench::figures::Figure;
use crate::bench::median_of;

pub struct Table {
    /// The page has a block of this name.
    pub name: String,
    columns: Vec<Column>,
    /// In these rows a larger value is better.
    rising: BTreeSet<String>,
}

#[derive(Clone)]
pub struct Column {
    pub head: String,
    /// Each row's label and its samples, one for each round. A sample is a number or a text.
    cells: Vec<(String, Vec<Value>)>,
}

impl Table {
    pub fn new(name: &str) -> Table {
        Table::of(name, Vec::new())
    }

    pub fn of(name: &str, columns: Vec<Column>) -> Table {
        Table { name: name.to_owned(), columns, rising: BTreeSet::new() }
    }

    pub fn columns(&self) -> &[Column] {
        &self.columns
    }

    /// Adds one round's figures to a column.
    pub fn add(&mut self, head: &str, figures: impl IntoIterator<Item = Figure>) {
        for figure in figures {
            let label = if figure.unit.is_empty() { figure.name } else { format!("{}, {}", figure.name, figure.unit) };
            self.samples_mut(head, &label).push(super::rounded(figure.value));
            self.rising.extend(figure.is_more_better.then_some(label));
        }
    }

    /// Adds one round's result that is not a number.
    pub fn add_text(&mut self, head: &str, label: &str, text: &str) {
        self.samples_mut(head, label).push(json!(text));
    }

    fn samples_mut(&mut self, head: &str, label: &str) -> &mut Vec<Value> {
        let at = self.columns.iter().position(|column| column.head == head).unwrap_or_else(|| {
            self.columns.push(Column { head: head.to_owned(), cells: Vec::new() });
            self.columns.len() - 1
        });
        let cells = &mut self.columns[at].cells;
        let at = cells.iter().position(|(known, _)| known == label).unwrap_or_else(|| {
            cells.push((label.to_owned(), Vec::new()));
            cells.len() - 1
        });
        &mut cells[at].1
    }

    /// Returns the rows' labels. A row that only a later column has follows the row that it follows there.
    fn labels(&self) -> Vec<&str> {
        let mut labels: Vec<&str> = Vec::new();
        for column in &self.columns {
            let mut next = labels.len();
            for (label, _) in &column.cells {
                match labels.iter().position(|known| known == label) {
                    Some(at) => next = at + 1,
                    None => {
                        labels.insert(next, label);
                        next += 1;
                    }
                }
            }
        }
        labels
    }

    /// Returns the head, and then each row with its label.
    fn rows(&self) -> Vec<Vec<String>> {
        let row = |first: &str, cell: &dyn Fn(&Column) -> String| {
            [first.to_owned()].into_iter().chain(self.columns.iter().map(cell)).collect()
        };
        let body = self.labels().into_iter().map(|label| row(label, &|column| column.text(label)));
        [row("", &|column| column.head.clone())].into_iter().chain(body).collect()
    }

    pub fn to_markdown(&self) -> String {
        let mut lines: Vec<String> = self.rows().iter().map(|row| format!("| {} |\n", row.join(" | "))).collect();
        let rules = self.columns.iter().map(|column| if column.has_numbers() { "--:|" } else { "---|" });
        lines.insert(1, format!("|---|{}\n", rules.collect::<String>()));
        lines.concat()
    }

    /// Aligns the table for a terminal, and adds how many times better Zwirn is than Apache Kafka.
    pub fn to_text(&self) -> String {
        let (rows, mut out) = (self.rows(), String::new());
        let width = |at: usize| rows.iter().map(|row| row[at].chars().count()).max().unwrap_or(0);
        for row in &rows {
            let _ = write!(out, "{:<1$}", row[0], width(0));
            for (at, cell) in row.iter().enumerate().skip(1) {
                let _ = write!(out, "   {cell:>0$}", width(at));
            }
            let _ = match self.lead(&row[0]) {
                Some(lead) => writeln!(out, " {lead:>8.1}x"),
                None => writeln!(out),
            };
        }
        out
    }

    fn lead(&self, label: &str) -> Option<f64> {
        let median = |head: &str| median_of(self.columns.iter().find(|column| column.head == head)?.numbers(label));
        let (kafka, zwirn) = (median("kafka")?, median("zwirn")?);
        // A time that is too short to measure has no ratio.
        Some(if self.rising.contains(label) { zwirn / kafka } else { kafka / zwirn }).filter(|lead| lead.is_finite())
    }
}

impl Column {
    pub fn to_json(&self) -> Value {
        json!({ "head": self.head, "cells": self.cells })
    }

    pub fn from_json(column: &Value) -> Option<Column> {
        let cells = serde_json::from_value(column["cells"].clone()).ok()?;
        Some(Column { head: column["head"].as_str()?.to_owned(), cells })
    }

    fn samples(&self, label: &str) -> &[Value] {
        self.cells.iter().find(|(known, _)| known == label).map_or(&[], |(_, samples)| samples)
    }

    fn numbers(&self, label: &str) -> Vec<f64> {
        self.samples(label).iter().filter_map(Value::as_f64).collect()
    }

    fn has_numbers(&self) -> bool {
        self.cells.iter().any(|(_, samples)| samples.iter().any(Value::is_number))
    }

    /// Several numbers become their median and their range.
    fn text(&self, label: &str) -> String {
        let numbers = self.numbers(label);
        let Some(median) = median_of(numbers.clone()) else {
            return self.samples(label).iter().filter_map(Value::as_str).collect::<Vec<_>>().join("<br>");
        };
        let (min, max) = numbers.iter().fold((median, median), |(min, max), value| (value.min(min), value.max(max)));
        match [median, min, max].map(super::number) {
            [median, min, max] if min == max => median,
            [median, min, max] => format!("{median} ({min} to {max})"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_become_a_median_and_a_range_and_a_short_leg_leaves_empty_cells() {
        let mut table = Table::new("test");
        table.add("kafka", [Figure::more("rate", "MB/s", 50.0), Figure::less("restart", "s", 9.5)]);
        for wait in [3.0, 120.0, 1.25] {
            let figures = [("rate", "MB/s", 200.0), ("wait", "ms", wait), ("restart", "s", 0.5)];
            table.add("zwirn", figures.map(|(name, unit, value)| Figure::less(name, unit, value)));
        }
        assert_eq!(
            table.to_markdown(),
            "|  | kafka | zwirn |\n|---|--:|--:|\n| rate, MB/s | 50 | 200 |\n| wait, ms |  | 3 (1.25 to 120) |\n\
             | restart, s | 9.50 | 0.50 |\n"
        );
        let leads = ["rate, MB/s", "wait, ms", "restart, s"].map(|label| table.lead(label));
        assert_eq!(leads, [Some(4.0), None, Some(19.0)]);
    }
}
