//! Draws the screen of `lunfs top`, and formats its figures.

use std::time::Duration;

use control::activity::ContendedLock;
use control::usage::Program;
use ratatui::buffer::Buffer;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Style, Stylize};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Paragraph, Row, Table, Widget, Wrap};

use crate::rates::Sample;
use crate::snapshot::{Health, Node, Snapshot};

/// The size of a screen that goes to a file or a pipe.
const TEXT_AREA: Rect = Rect::new(0, 0, 100, 60);
const PROBLEM_LINES_MAX: usize = 4;
/// The kernel keeps this much of a name. Only escapes make it longer.
const PROGRAM_WIDTH_MAX: usize = 15;
/// As in top(1).
const USER_WIDTH_MAX: usize = 8;
/// An older snapshot is marked.
const STALE_AFTER: Duration = Duration::from_secs(3);

/// One screen as plain text, without its last line, which explains the keys.
#[must_use]
pub fn text(snapshot: &Snapshot) -> String {
    let mut buffer = Buffer::empty(TEXT_AREA);
    render(&mut buffer, snapshot, Duration::ZERO, false);
    let mut lines = Vec::new();
    for y in 0..TEXT_AREA.height - 1 {
        let mut line = String::new();
        let mut x = 0;
        while let Some(cell) = buffer.cell((x, y)) {
            line.push_str(cell.symbol());
            // A wide character also occupies the next cell.
            x += if Span::raw(cell.symbol()).width() > 1 { 2 } else { 1 };
        }
        lines.push(line.trim_end().to_owned());
    }
    lines.dedup_by(|line, previous| line.is_empty() && previous.is_empty());
    lines.join("\n").trim_end().to_owned()
}

/// Fills `buffer` with a snapshot that was taken `age` ago.
pub fn render(buffer: &mut Buffer, snapshot: &Snapshot, age: Duration, has_color: bool) {
    let status = &snapshot.status;
    let width = usize::from(buffer.area.width).max(1);
    // Wrapping at words can take one more line.
    let problem_lines: usize = status.problems.iter().map(|problem| problem.len() / width + 2).sum();
    // A table has a header, and an empty line follows it. Neither of these may crowd out the contended files.
    let table_height = |rows: usize| length((rows + 2).min(usize::from(buffer.area.height) / 3));
    let [title, problems, local, nodes, programs, contended, help] = Layout::vertical([
        Length(1),
        length(problem_lines.min(PROBLEM_LINES_MAX)),
        Length(4),
        table_height(status.nodes.len()),
        table_height(snapshot.usage.programs.len()),
        Fill(1),
        Length(1),
    ])
    .areas(buffer.area);

    let color = match status.health {
        _ if !has_color => Color::Reset,
        Health::Healthy => Color::Green,
        Health::Degraded | Health::Frozen => Color::Yellow,
        _ => Color::Red,
    };
    let health = Span::styled(status.health.word().to_uppercase(), Style::new().fg(color).bold());
    let free = snapshot.space.as_ref().map(|space| format!("; {} free", bytes(space.free_bytes as f64)));
    let rest = format!(", {}{}", status.summary, free.unwrap_or_default());
    let stale = if age < STALE_AFTER { String::new() } else { format!("[no reply for {} s] ", age.as_secs()) };
    let place = format!("{stale}{}: ", snapshot.mount_point);
    Line::from(vec![place.bold(), health, rest.into()]).render(title, buffer);
    Paragraph::new(status.problems.join("\n")).wrap(Wrap { trim: true }).render(problems, buffer);
    Paragraph::new(snapshot.history.last().map(local_activity).unwrap_or_default()).render(local, buffer);
    node_table(snapshot, width).render(nodes, buffer);
    let programs = Rect { height: programs.height.saturating_sub(1), ..programs };
    program_table(snapshot, width).render(programs, buffer);
    lock_table(snapshot, width).render(contended, buffer);
    "q: quit   WAIT: share of the last second   WAITING: averaged over 10 s".dim().render(help, buffer);
}

fn length(cells: usize) -> Constraint {
    Length(u16::try_from(cells).unwrap_or(u16::MAX))
}

fn local_activity(now: &Sample) -> String {
    let mut operations: Vec<_> = now.operations.iter().filter(|(_, rate)| **rate > 0.0).collect();
    operations.sort_by(|a, b| b.1.total_cmp(a.1));
    let operations: Vec<_> =
        operations.iter().map(|(name, rate)| format!("{} {rate:.0}", name.to_lowercase())).collect();
    let latency = |mean: Option<f64>| mean.map_or_else(|| "-".to_owned(), duration);
    format!(
        "\nThis node: {:.0} requests/s, mean {}; disk {}; {:.0} lock requests/s\n{}",
        now.requests,
        latency(now.request_seconds),
        latency(now.disk_seconds),
        now.lock_requests,
        operations.join("  ")
    )
}

fn table<'a, const N: usize>(
    columns: [(&'a str, Constraint); N],
    rows: impl Iterator<Item = [String; N]>,
) -> Table<'a> {
    let header = Row::new(columns.map(|(title, _)| title)).reversed();
    Table::new(rows.map(Row::new), columns.map(|(_, width)| width)).header(header)
}

/// Shortens a node's name. The names of a cluster usually differ only at the end of their first label.
fn short_name(name: &str, nodes: &[Node], width: usize) -> String {
    let is_shared = |domain: &str| nodes.iter().all(|node| node.name.split_once('.').is_some_and(|it| it.1 == domain));
    let host = name.split_once('.').filter(|(_, domain)| name.len() > width && is_shared(domain));
    tail(host.map_or(name, |(host, _)| host), width)
}

fn node_table<'a>(snapshot: &Snapshot, width: usize) -> Table<'a> {
    // The other columns with their gaps, and the mark of this node.
    let name_width = width.saturating_sub(67);
    let rows = snapshot.status.nodes.iter().map(|node| {
        let rates = snapshot.node_rates.iter().find(|rates| rates.id == node.id);
        let disk = snapshot.usage.disks.iter().find(|disk| disk.id == node.id);
        let mark = if node.local { " *" } else { "" };
        [
            Some(short_name(&node.name, &snapshot.status.nodes, name_width) + mark),
            Some(node.state.to_owned()),
            rates.map(|rates| bytes(rates.read_bytes)),
            rates.map(|rates| bytes(rates.written_bytes)),
            disk.map(|disk| format!("{:.0}", disk.requests)),
            disk.and_then(|disk| disk.seconds).map(duration),
            rates.map(|rates| percent(rates.lock_wait)),
            rates.map(|rates| format!("{:.0}", rates.demote_requests)),
        ]
        .map(or_dash)
    });
    let columns = [
        ("NODE", Fill(1)),
        ("STATE", Length(10)),
        ("READ/s", Length(9)),
        ("WRITE/s", Length(9)),
        ("DISK/s", Length(6)),
        ("LATENCY", Length(8)),
        ("LOCK WAIT", Length(9)),
        ("ASKED/s", Length(7)),
    ];
    table(columns, rows)
}

fn program_table<'a>(snapshot: &Snapshot, width: usize) -> Table<'a> {
    let node = |program: &Program| short_name(&program.node, &snapshot.status.nodes, width / 8);
    let name = |program: &Program| tail(program.name.as_deref().unwrap_or("-"), PROGRAM_WIDTH_MAX);
    let user = |program: &Program| tail(program.user.as_deref().unwrap_or("-"), USER_WIDTH_MAX);
    // The path gets the width that these three columns do not need.
    let widest = |title: &str, cell: &dyn Fn(&Program) -> String| {
        snapshot.usage.programs.iter().map(|program| Span::raw(cell(program)).width()).fold(title.len(), usize::max)
    };
    let node_width = widest("NODE", &node);
    let name_width = widest("PROGRAM", &name);
    let user_width = widest("USER", &user);
    // The four columns of figures, and the gaps.
    let subject_width = width.saturating_sub(node_width + user_width + name_width + 34);
    let rows = snapshot.usage.programs.iter().map(|program| {
        let file = program.path.clone().unwrap_or_else(|| format!("inode {}", program.inode));
        [
            node(program),
            user(program),
            name(program),
            or_dash(program.process.map(|pid| pid.to_string())),
            format!("{:.0}", program.requests),
            bytes(program.bytes),
            percent(program.wait),
            format!("{} {}", program.call, tail(&file, subject_width.saturating_sub(program.call.len() + 1))),
        ]
    });
    let columns = [
        ("NODE", length(node_width)),
        ("USER", length(user_width)),
        ("PROGRAM", length(name_width)),
        ("PID", Length(7)),
        ("REQ/s", Length(6)),
        ("DATA/s", Length(9)),
        ("WAIT", Length(5)),
        ("MOSTLY FOR", Fill(1)),
    ];
    table(columns, rows)
}

fn or_dash(text: Option<String>) -> String {
    text.unwrap_or_else(|| "-".to_owned())
}

fn lock_table(snapshot: &Snapshot, width: usize) -> Table<'_> {
    let holder_width = width / 6;
    let waiter_width = width / 3;
    let path_width = width.saturating_sub(holder_width + waiter_width + 11);
    let rows = snapshot.locks.iter().cloned().map(|mut lock| {
        let names =
            lock.holders.iter_mut().map(|it| &mut it.node).chain(lock.waiters.iter_mut().map(|it| &mut it.node));
        // Two waiters fit into their column.
        for name in names {
            *name = short_name(name, &snapshot.status.nodes, (waiter_width / 2).saturating_sub(6));
        }
        [tail(&subject(&lock), path_width), holders(&lock), waiters(&lock), format!("{:.1}", lock.demote_rate)]
    });
    let columns = [
        ("CONTENDED", Fill(1)),
        ("HELD BY", length(holder_width)),
        ("WAITING", length(waiter_width)),
        ("ASKED/s", Length(8)),
    ];
    table(columns, rows)
}

/// Shortens a text from the left to `width` terminal columns.
fn tail(text: &str, width: usize) -> String {
    if Span::raw(text).width() <= width {
        return text.to_owned();
    }
    let ends = text.char_indices().rev().filter_map(|(at, _)| text.get(at..));
    format!("…{}", ends.take_while(|end| Span::raw(*end).width() < width).last().unwrap_or_default())
}

/// The path of a glock, or else its kind and number.
#[must_use]
pub fn subject(lock: &ContendedLock) -> String {
    match &lock.path {
        Some(path) if lock.kind == "inode" => path.clone(),
        Some(path) => format!("{path} ({})", lock.kind),
        None => format!("{} {}", lock.kind, lock.number),
    }
}

/// The nodes that hold a glock.
#[must_use]
pub fn holders(lock: &ContendedLock) -> String {
    list(lock.holders.iter().map(|holder| match &holder.mode {
        Some(mode) => format!("{} ({})", holder.node, if mode == "EX" { "write" } else { "read" }),
        None => holder.node.clone(),
    }))
}

/// The nodes that wait for a glock, with the age of a request that has lasted a noticeable time.
#[must_use]
pub fn waiters(lock: &ContendedLock) -> String {
    list(lock.waiters.iter().map(|waiter| {
        let now = waiter.waiting_ms.filter(|ms| *ms >= 100).map(|ms| format!(" (for {})", duration(ms as f64 / 1e3)));
        format!("{} {}{}", waiter.node, percent(waiter.share), now.unwrap_or_default())
    }))
}

fn list(items: impl Iterator<Item = String>) -> String {
    let items: Vec<String> = items.collect();
    if items.is_empty() { "-".to_owned() } else { items.join(", ") }
}

fn percent(share: f64) -> String {
    format!("{:.0}%", share * 100.0)
}

fn duration(seconds: f64) -> String {
    match seconds {
        ..1e-3 => format!("{:.0} µs", seconds * 1e6),
        ..1.0 => format!("{:.1} ms", seconds * 1e3),
        _ => format!("{seconds:.1} s"),
    }
}

fn bytes(mut amount: f64) -> String {
    for unit in ["B", "KiB", "MiB", "GiB", "TiB"] {
        if amount < 1000.0 {
            return format!("{amount:.*} {unit}", usize::from(unit != "B"));
        }
        amount /= 1024.0;
    }
    format!("{amount:.1} PiB")
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    use super::*;
    use crate::collector::Collector;
    use crate::snapshot::Source;
    use crate::test_source::TestSource;

    #[test]
    fn any_terminal_size_works_and_a_long_path_keeps_its_end() {
        let mut snapshot = Collector::start(TestSource::default()).unwrap().snapshot();
        snapshot.usage.programs[0].path = Some(format!("{}/日本語", "/directory".repeat(20)));
        assert!(text(&snapshot).contains("directory/日本語\n"));
        snapshot.usage.programs[0].path = Some(format!("{}/busy", "/directory".repeat(20)));
        snapshot.locks[0].path = Some(format!("{}/hot", "/directory".repeat(20)));
        let screen = |width, height| {
            let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
            terminal.draw(|frame| render(frame.buffer_mut(), &snapshot, STALE_AFTER, false)).unwrap();
            terminal.backend().to_string()
        };
        let text = screen(80, 24);
        for part in [
            "[no reply for 3 s] /m: UNKNOWN, 1 node; 50 B free",
            "directory/hot",
            "secret-u secret-program 41",
            "directory/busy",
            "a (write)",
            "b 50% (for 2.5 s)",
            "12.0",
        ] {
            assert!(text.contains(part), "{part} is not in\n{text}");
        }
        for (width, height) in [(1, 1), (10, 3), (300, 2), (2, 100)] {
            assert_eq!(screen(width, height).lines().count(), usize::from(height));
        }
    }

    #[test]
    fn shortened_names_keep_the_part_that_differs() {
        let node = TestSource::default().status().nodes.remove(0);
        let short = |names: [&str; 2]| {
            let nodes = names.map(|name| Node { name: name.to_owned(), ..node.clone() });
            names.map(|name| short_name(name, &nodes, 7))
        };
        assert_eq!(short(["frontend-01.example.com", "db.example.com"]), ["…end-01", "db"]);
        assert_eq!(short(["192.0.2.11", "192.0.2.12"]), ["…0.2.11", "…0.2.12"]);
        assert_eq!(tail("/日本語.exe", 8), "…語.exe");
    }
}
