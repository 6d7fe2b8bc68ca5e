//! Lays the text of `lunfs status` out for a terminal, so that health, remedies, nodes and services fit on one screen.

use monitor::{Health, Part};

use crate::wrapping::{fill, width};

const FIRST_DETAIL: &str = "  fencing:";

/// Breaks the lines of `text` between words. A command gets a line of its own, which is never broken, so that it can be
/// copied. A node keeps one line, and loses the addresses that do not fit.
pub(super) fn wrap(text: &str, columns: usize) -> Vec<String> {
    let mut lines = Vec::new();
    let mut section = "";
    for line in text.lines() {
        let content = line.trim_start();
        let indent = " ".repeat(line.len() - content.len());
        if indent.len() <= 2 {
            section = content;
        }
        match section {
            "problems:" | "warnings:" if indent.len() > 2 => {
                let mut start = "  - ".to_owned();
                for part in Part::all(content) {
                    match part {
                        Part::Command(command) => lines.push(format!("{indent}  {command}")),
                        Part::Prose(prose) => fill(&mut lines, start + &prose, &indent, columns),
                    }
                    start = indent.clone();
                }
            }
            "nodes:" => lines.push(shorten(line, columns)),
            // The last column of a table, or the value of a field.
            _ => {
                let last = content.rfind("  ").and_then(|at| line.get(..indent.len() + at + 2)).map_or(2, width);
                fill(&mut lines, line.to_owned(), &" ".repeat(last.min(columns / 2)), columns);
            }
        }
    }
    lines
}

/// Drops words from the last column of a row until it fits, but keeps the first of them.
fn shorten(row: &str, columns: usize) -> String {
    let mut kept = row;
    while width(kept) + if kept == row { 0 } else { 2 } > columns
        && let Some((start, _)) = kept.rsplit_once(' ').filter(|(start, _)| !start.ends_with(' '))
    {
        kept = start;
    }
    if kept == row { row.to_owned() } else { format!("{kept} …") }
}

/// Drops the details of each volume, which start at its fencing methods, if they would scroll its health off the screen.
pub(super) fn drop_details(lines: &mut Vec<String>, rows: usize) {
    if lines.len() < rows || !lines.iter().any(|line| line == FIRST_DETAIL) {
        return;
    }
    let mut is_detail = false;
    lines.retain(|line| {
        is_detail = line == FIRST_DETAIL || is_detail && line.starts_with(' ');
        !is_detail
    });
    lines.push("For the details that do not fit: lunfs status | less".to_owned());
}

/// Keeps the first lines that fit on a screen with the cursor below them.
pub(super) fn clip(lines: &mut Vec<String>, columns: usize, rows: usize) {
    let mut used = 0;
    lines.retain(|line| {
        used += width(line).div_ceil(columns).max(1);
        used < rows
    });
}

/// Colours the health in the first line of a volume.
pub(super) fn colour(line: String) -> String {
    let paint = |health: Health| {
        let word = health.word().to_uppercase();
        let code = match health {
            Health::Healthy => 32,
            Health::Degraded | Health::Frozen => 33,
            _ => 31,
        };
        let (location, summary) = line.split_once(&format!(": {word},")).filter(|_| !line.starts_with(' '))?;
        Some(format!("{location}: \x1b[1;{code}m{word}\x1b[0m,{summary}"))
    };
    Health::ALL.into_iter().find_map(paint).unwrap_or(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_and_commands_stay_whole_and_a_node_keeps_one_line() {
        let report = [
            "/m: BLOCKED, node b failed and cannot be fenced",
            "  problems:",
            "    Node b failed. Power it off and run: lunfs evict /m b --confirm-dead",
            "  nodes:",
            "    a  member  10.0.0.1:1 10.0.0.2:1 10.0.0.3:1",
            "  fencing:",
            "    agent  no  could not fence node b",
        ];
        let wrapped = [
            "/m: BLOCKED, node b failed and",
            "  cannot be fenced",
            "  problems:",
            "  - Node b failed. Power it off",
            "    and run:",
            "      lunfs evict /m b --confirm-dead",
            "  nodes:",
            "    a  member  10.0.0.1:1 …",
            "  fencing:",
            "    agent  no  could not fence",
            "               node b",
        ];
        assert_eq!(wrap(&report.join("\n"), 32), wrapped);
        for columns in 1..32 {
            assert!(wrap(&report.join("\n"), columns).iter().any(|line| line.ends_with("evict /m b --confirm-dead")));
        }
    }

    #[test]
    fn a_long_report_keeps_its_first_lines_on_the_screen() {
        let kept = [2, 4, 5, 9].map(|rows| {
            let mut lines = ["ab", "", "12345", "z"].map(String::from).to_vec();
            clip(&mut lines, 4, rows);
            lines.len()
        });
        assert_eq!(kept, [1, 2, 3, 4]);
    }

    #[test]
    fn details_give_way_only_on_a_screen_that_is_too_short() {
        let report = ["/a: HEALTHY", "  nodes:", "  fencing:", "  device", "/b: HEALTHY", "  fencing:"];
        let [short, tall] = [6, 7].map(|rows| {
            let mut lines = report.map(String::from).to_vec();
            drop_details(&mut lines, rows);
            lines
        });
        assert_eq!(tall, report);
        assert!(short.len() == 4 && short[..3] == ["/a: HEALTHY", "  nodes:", "/b: HEALTHY"], "{short:?}");
    }

    #[test]
    fn only_the_first_line_of_a_volume_is_coloured() {
        assert_eq!(colour("/m: HEALTHY, 2 nodes".to_owned()), "/m: \x1b[1;32mHEALTHY\x1b[0m, 2 nodes");
        assert!(!colour("  x: HEALTHY, 2 nodes".to_owned()).contains('\x1b'));
    }
}
